//! Stores a new operation and its encrypted input.

use crate::public::dry_runs::{forecast, stored_work};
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
use zeroize::Zeroizing;

/// Other operations may start at the same moment.
const ATTEMPTS_MAX: u32 = 20;

/// The input that fits into one log entry beside the largest record. More is stored with commands of its own.
const INPUT_BYTES_MAX: usize = 6 * VALUE_BYTES_MAX;

/// Refuses a plan whose record could become too large.
pub(super) fn check_size(state: &ClusterState, plan: &Plan, apps: usize) -> Result<(), Fault> {
    Ok(start::check_size(state, plan, apps)?)
}

/// Adds to the reply that starts an operation, and to its dry run.
pub(super) fn with_warnings(mut started: v1::Operation, warnings: Vec<String>) -> v1::Operation {
    forecast::add_warnings(warnings.clone());
    started.warnings.extend(warnings);
    started
}

impl Api {
    /// The active operation that `plan` repeats, which is resumed if it was blocked. Refuses a conflicting one.
    pub(super) async fn join_operation(
        &self,
        state: &ClusterState,
        tenant: Option<&TenantName>,
        plan: &Plan,
    ) -> Result<Option<v1::Operation>, Fault> {
        let new = self.new_operation(state, new_id(), &caller()?, tenant, plan);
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
        let id = new_id();
        let mut is_staged = false;
        let mut warnings = Vec::new();
        let mut attempt = 1;
        loop {
            let state = self.view(false).await?.state;
            let operation = self.new_operation(&state, id.clone(), author, tenant, &plan);
            if let Some(active) = start::repeated(&state, &operation)? {
                return self.resume_operation(&state, active).await;
            }

            let mut writes: Vec<SettingWrite> = start::admit(&state, &operation)?;
            if attempt == 1 {
                warnings = self.lost_file_warnings(&state, &operation).await;
            }
            is_staged = is_staged || self.stage_large_input(&operation, input).await?;
            if !is_staged {
                writes.extend(input_writes(&operation, input));
            }

            match self.write_settings(writes).await {
                Err(Fault::Conflict(_)) if attempt < ATTEMPTS_MAX => attempt += 1,
                Err(fault) => return Err(fault),
                Ok(()) => {
                    if self.is_dry_run {
                        forecast::add_effects(stored_work::of_operation(&state, &operation));
                        forecast::depend_on(operation.apps());
                    }
                    return Ok(with_warnings(self.operation_to_wire(&state, &operation), warnings));
                }
            }
        }
    }

    /// Stores an input that does not fit into the operation's first command. Returns false for any other.
    async fn stage_large_input(&self, operation: &Operation, input: &[u8]) -> Result<bool, Fault> {
        if input.len() <= INPUT_BYTES_MAX {
            return Ok(false);
        }

        for batch in input_writes(operation, input).chunks(INPUT_BYTES_MAX / VALUE_BYTES_MAX) {
            self.write_settings(batch.to_vec()).await?;
        }
        Ok(true)
    }

    pub(super) async fn resume_operation(
        &self,
        state: &ClusterState,
        mut operation: Operation,
    ) -> Result<v1::Operation, Fault> {
        let Operation { id, plan, .. } = &operation;
        forecast::add_effects([format!("Operation {id} ({} of {}) continues.", plan.kind(), plan.subject())]);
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
        id: String,
        author: &Author,
        tenant: Option<&TenantName>,
        plan: &Plan,
    ) -> Operation {
        start::new_operation(state, id, tenant.cloned(), plan.clone(), author.clone(), self.store.now())
    }
}

fn new_id() -> String {
    hex::encode(clock::random_bytes::<6>())
}

fn input_writes(operation: &Operation, input: &[u8]) -> Vec<SettingWrite> {
    let write = |(index, part): (usize, &[u8])| {
        let key = format!("{}{index:04}", operation.input_prefix());
        SettingWrite::set(key, "").with_secret(SecretValue::new(part.to_vec()))
    };
    input.chunks(VALUE_BYTES_MAX).enumerate().map(write).collect()
}

fn caller() -> Result<Author, Fault> {
    let call =
        auth::current().ok_or_else(|| Fault::Internal("the caller of this request is unknown".into()))?;
    Ok(Author { name: call.name.clone(), credential: call.credential.clone(), rights: call.rights.clone() })
}
