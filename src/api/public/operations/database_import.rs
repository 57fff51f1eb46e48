//! Starts and finishes an import that replaces a database. `operations::database::import` has its steps.

use crate::public::databases::find;
use crate::public::databases::sql::Session;
use crate::{Api, Fault, StoreError, tenant};
use nodectl_base::clock;
use nodectl_controller::store::holds;
use nodectl_model::command::{Action, Rejection};
use nodectl_model::operation::{Aspect, DatabaseImport, DatabaseReplacement, Plan, Step};
use nodectl_operations::database::swap;
use nodectl_proto::v1;

/// The leader writes the same record now and then.
const ATTEMPTS_MAX: u32 = 5;

impl Api {
    pub(crate) async fn start_database_import(
        &self,
        request: v1::StartDatabaseImportRequest,
    ) -> Result<v1::Operation, Fault> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let database = find(&state, &tenant, &request.name)?;
        holds::check(&state, &database.key, Aspect::Database)?;
        swap::check(&state, database)?;
        Session::await_primary(self, database).await?;

        let previous = swap::previous_name(&state, &database.key, "")?;
        let id = format!("{:032x}", clock::random_u128());
        let plan = Plan::DatabaseReplacement(DatabaseReplacement {
            keeps_name: true,
            import: Some(DatabaseImport::default()),
            ..DatabaseReplacement::new(database, previous, id, String::new())
        });
        self.start_operation(Some(&tenant), plan, &[]).await
    }

    pub(crate) async fn finish_database_import(
        &self,
        request: v1::OperationRequest,
    ) -> Result<v1::Operation, Fault> {
        let mut attempt = 1;
        loop {
            let (state, mut operation) = self.operation_to_change(&request.tenant, &request.id).await?;
            let takes_dump = operation.step() == Some(Step::RestoreData);
            match &mut operation.plan {
                Plan::DatabaseReplacement(DatabaseReplacement { import: Some(import), .. })
                    if takes_dump || import.is_loaded =>
                {
                    import.is_loaded = true;
                }
                _ => {
                    return Err(Fault::Conflict(format!(
                        "operation {} is not waiting for a dump",
                        request.id
                    )));
                }
            }

            match self.store.propose(&self.by(), Action::ChangeSettings(operation.write(&state))).await {
                Ok(_) => return Ok(self.operation_to_wire(&state, &operation)),
                Err(StoreError::Rejected(Rejection::Conflict(_))) if attempt < ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }
}
