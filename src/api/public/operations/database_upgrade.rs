//! Starts the upgrade of a Postgres database. `operations::database::replacement` has its steps.

use super::start::check_size;
use crate::public::databases::sql::Session;
use crate::public::databases::{database_name, find};
use crate::{Api, Fault, tenant};
use nodectl_base::clock;
use nodectl_model::database::{Engine, Origin, admin};
use nodectl_model::ids::AppKey;
use nodectl_model::operation::{DatabaseReplacement, Plan};
use nodectl_operations::database::replacement::check_movable;
use nodectl_operations::database::swap;
use nodectl_proto::v1;
use tonic::Status;

impl Api {
    pub(crate) async fn start_database_upgrade(
        &self,
        request: v1::UpgradeDatabaseRequest,
    ) -> Result<v1::Operation, Status> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let source = find(&state, &tenant, &request.name)?;
        if !request.keep_name {
            crate::auth::check_whole_tenant(&tenant)?;
        }
        if request.image.is_empty() {
            return Err(
                Fault::Invalid("name the image of the new database, such as postgres:19".into()).into()
            );
        }
        let target = match request.new_name.as_str() {
            name if request.keep_name => {
                swap::previous_name(&state, &source.key, name).map_err(Fault::from)?
            }
            "" => {
                database_name(&admin::default_name(&request.name, &source.major.to_string(), &request.image))?
            }
            name => database_name(name)?,
        };

        let id = format!("{:032x}", clock::random_u128());
        let plan = Plan::DatabaseReplacement(DatabaseReplacement {
            keeps_name: request.keep_name,
            ..DatabaseReplacement::new(source, target.clone(), id, request.image)
        });
        if let Some(active) = self.join_operation(&state, Some(&tenant), &plan).await? {
            return Ok(active);
        }

        if source.engine != Engine::Postgres {
            let name = &source.key;
            return Err(
                Fault::Invalid(format!("{name} is a Valkey database, which is upgraded in place")).into()
            );
        }
        if request.keep_name {
            swap::check(&state, source).map_err(Fault::from)?;
        } else {
            check_movable(&state, source).map_err(Fault::from)?;
            check_size(&state, &plan, state.users_of_database(source).len())?;
        }
        let target = AppKey { tenant: tenant.clone(), app: target };
        state.check_new_database(&target, &Origin::Empty).map_err(Fault::from)?;
        Session::await_primary(self, source).await?;
        Ok(self.start_operation(Some(&tenant), plan, &[]).await?)
    }
}
