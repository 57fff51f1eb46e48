//! Stores a new operation and its encrypted input.

use crate::{Api, Fault, auth};
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::{SecretValue, VALUE_BYTES_MAX};
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::command::Action;
use nodectl_model::ids::TenantName;
use nodectl_model::operation::{Author, Operation, Plan};
use nodectl_operations::start;
use nodectl_proto::v1;
use tonic::Status;
use zeroize::Zeroizing;

/// Other operations may start at the same moment.
const ATTEMPTS_MAX: u32 = 20;

/// Refuses a plan whose record could outgrow a setting. With this code, the CLI takes the steps itself.
pub(super) fn check_size(plan: &Plan, apps: usize) -> Result<(), Status> {
    if !start::fits_record(plan, apps) {
        return Err(Status::unimplemented("this change has too many apps or nodes for one operation"));
    }
    Ok(())
}

impl Api {
    /// The active operation that `plan` repeats, which is resumed if it was blocked. Refuses a conflicting one.
    pub(super) async fn join_operation(
        &self,
        state: &ClusterState,
        tenant: Option<&TenantName>,
        plan: &Plan,
    ) -> Result<Option<v1::Operation>, Fault> {
        let new = self.new_operation(state, &caller()?, tenant, plan);
        let Some(active) = start::repeated(state, &new)? else { return Ok(None) };
        self.resume_operation(state, active).await.map(Some)
    }

    /// Starts an operation, or joins the same one. The steps read `input` with [`Api::operation_input`].
    pub(super) async fn start_operation(
        &self,
        tenant: Option<&TenantName>,
        plan: Plan,
        input: &[u8],
    ) -> Result<v1::Operation, Fault> {
        self.start_operation_as(&caller()?, tenant, plan, input).await
    }

    /// Like [`Api::start_operation`], for a request that has no user.
    pub(crate) async fn start_operation_as(
        &self,
        author: &Author,
        tenant: Option<&TenantName>,
        plan: Plan,
        input: &[u8],
    ) -> Result<v1::Operation, Fault> {
        let mut attempt = 1;
        loop {
            let state = self.view(false).await?.state;
            let operation = self.new_operation(&state, author, tenant, &plan);
            if let Some(active) = start::repeated(&state, &operation)? {
                return self.resume_operation(&state, active).await;
            }

            let mut writes: Vec<SettingWrite> = start::admit(&state, &operation)?;
            for (index, part) in input.chunks(VALUE_BYTES_MAX).enumerate() {
                let key = format!("{}{index:04}", operation.input_prefix());
                writes.push(SettingWrite::set(key, "").with_secret(SecretValue::new(part.to_vec())));
            }

            match self.write_settings(writes).await {
                Err(Fault::Conflict(_)) if attempt < ATTEMPTS_MAX => attempt += 1,
                written => return written.map(|()| self.operation_to_wire(&state, &operation)),
            }
        }
    }

    pub(super) async fn resume_operation(
        &self,
        state: &ClusterState,
        mut operation: Operation,
    ) -> Result<v1::Operation, Fault> {
        if operation.blocked.is_some() {
            operation.resume();
            self.store.propose(&self.by(), Action::ChangeSettings(operation.write(state))).await?;
        }
        Ok(self.operation_to_wire(state, &operation))
    }

    pub(super) fn operation_input(
        &self,
        state: &ClusterState,
        operation: &Operation,
    ) -> Result<Zeroizing<Vec<u8>>, Fault> {
        let prefix = operation.input_prefix();
        let mut input = Zeroizing::new(Vec::new());
        for (index, _) in state.settings_under(&prefix) {
            let part = self.vault()?.open_setting(state, &format!("{prefix}{index}"));
            input.extend_from_slice(part.map_err(|error| Fault::Internal(error.to_string()))?.expose());
        }
        Ok(input)
    }

    fn new_operation(
        &self,
        state: &ClusterState,
        author: &Author,
        tenant: Option<&TenantName>,
        plan: &Plan,
    ) -> Operation {
        let id = hex::encode(clock::random_bytes::<6>());
        start::new_operation(state, id, tenant.cloned(), plan.clone(), author.clone(), self.store.now())
    }
}

fn caller() -> Result<Author, Fault> {
    let call =
        auth::current().ok_or_else(|| Fault::Internal("the caller of this request is unknown".into()))?;
    Ok(Author { name: call.name.clone(), credential: call.credential.clone(), rights: call.rights.clone() })
}
