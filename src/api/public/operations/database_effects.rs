//! The effects of operations on databases and their apps.

use super::database_password::{read_login, read_own_logins};
use crate::public::databases::sql::Session;
use crate::public::databases::{NewDatabase, own_sql};
use crate::public::workloads::rollout::redeploy::Roll;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::database::admin::{self, COUNT_ROWS, LogicalDatabase, MAINTENANCE};
use nodectl_model::database::users::login::{self, TEMPORARY_USER_PREFIX};
use nodectl_model::database::{APP_DATABASE, APP_USER, Database};
use nodectl_model::ids::AppKey;
use nodectl_model::operation::{Operation, Rollout};
use nodectl_operations::Reply;
use nodectl_operations::effect::{
    self, DatabaseEffect, DatabaseStatus, Login, Member, Rolled, Sql, TemporaryRoles,
};
use nodectl_proto::v1::database_roles_server::DatabaseRoles;
use nodectl_proto::v1::{self, rolled_app::What};
use std::sync::Arc;
use tonic::Request;

pub(super) async fn perform(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    database: Arc<Database>,
    effect: DatabaseEffect,
) -> Result<Reply, Fault> {
    let name = database.key.app.to_string();
    match effect {
        DatabaseEffect::Sql(sql) => return run_sql(api, state, operation, &database, sql).await,
        DatabaseEffect::Status => return Ok(status_reply(api.database_status(state, &database).await)),
        DatabaseEffect::Flush => return Ok(Reply::Problem(api.flush_before_removal(state, &database).await)),
        DatabaseEffect::PlanSwap(other) => {
            return Ok(Reply::Action(Box::new(api.database_swap(state, &database, &other).await?)));
        }
        DatabaseEffect::CreateReplacement { new, id, shares_passwords } => {
            let effect::NewDatabase { key, engine, members, image, memory_bytes, cpu_milli, origin, like } =
                *new;
            let predecessor = state.app(&database.key).and_then(|app| state.base_release(app)).cloned();
            let new = NewDatabase {
                key,
                engine,
                members,
                image,
                memory_bytes,
                cpu_milli,
                origin,
                like,
                predecessor,
            };
            api.create_database_with_id(new, id, shares_passwords.then_some(database)).await?;
        }
        DatabaseEffect::Remove => {
            api.remove_database(&database.key, true).await?;
        }
        DatabaseEffect::Configure(set) => {
            let present = state.database_parameters(&database).unwrap_or_default().current.values;
            let unset = present.into_keys().filter(|key| !set.contains_key(key)).collect();
            api.configure_database(v1::ConfigureDatabaseRequest { name, set, unset, ..Default::default() })
                .await?;
        }
        DatabaseEffect::SwitchOver { slot } => {
            let request =
                v1::SwitchoverRequest { tenant: database.key.tenant.to_string(), name, to: slot.to_string() };
            api.switchover(Request::new(request))
                .await
                .map_err(|status| Fault::Conflict(status.message().to_owned()))?;
        }
        DatabaseEffect::StoreLogin(which) => {
            let login = read_login(api, state, operation, which)?;
            let own = read_own_logins(api, state, operation, which)?;
            api.store_database_login(state, &database, &login.user, &login.password, &own).await?;
        }
    }
    Ok(Reply::Done)
}

pub(super) async fn roll(api: &Api, state: &ClusterState, key: AppKey, force: bool) -> Result<Reply, Fault> {
    let apps = std::slice::from_ref(&key);
    let roll = Roll::new(Some(v1::RollRequest { deploy: true, force, ..Default::default() }), "", apps)?;
    let rolled = match api.roll(&roll, state, apps).await?.pop().and_then(|rolled| rolled.what) {
        Some(What::Started(v1::RollStarted { release, deployment, reused, .. })) => {
            Rolled::Started(Rollout { app: key.app.clone(), release, deployment, reused, may_retry: false })
        }
        Some(What::Refused(reason)) => Rolled::Refused(reason),
        _ => Rolled::Skipped,
    };
    Ok(Reply::Rolled(rolled))
}

fn status_reply(status: v1::DatabaseStatus) -> Reply {
    let v1::DatabaseStatus { state, reason, last_failure, members, .. } = status;
    let member =
        |it: v1::DatabaseMember| Member { slot: it.slot, is_primary: it.role == "primary", node: it.node };
    let members = members.into_iter().map(member).collect();
    Reply::DatabaseStatus(DatabaseStatus { state, reason, last_failure, members })
}

async fn run_sql(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    server: &Database,
    sql: Sql,
) -> Result<Reply, Fault> {
    let mut session = Session::on_primary(api, state, server)?;
    let prefix_of = |roles: TemporaryRoles| match roles {
        TemporaryRoles::All => Ok(TEMPORARY_USER_PREFIX.to_owned()),
        TemporaryRoles::Own => read_login(api, state, operation, Login::Temporary).map(|login| login.user),
    };

    let (database, script) = match sql {
        Sql::Ping => (MAINTENANCE, "SELECT;".to_owned()),
        Sql::ListSubscriptions => (MAINTENANCE, admin::SUBSCRIPTIONS.to_owned()),
        Sql::Close(databases) => (MAINTENANCE, admin::close(&databases)),
        Sql::Open(databases) => (MAINTENANCE, admin::open(&databases)),
        Sql::DropRoles(roles) => {
            let prefix = prefix_of(roles)?;
            for (name, _) in
                server.own.databases.iter().filter(|(_, own)| own.was_provided && own.problem.is_none())
            {
                session.script(name.as_str(), &own_sql::take_objects(name, &prefix)).await?;
            }
            (APP_DATABASE, admin::drop_roles(&prefix))
        }
        Sql::CreateTemporaryRole => {
            let temporary = read_login(api, state, operation, Login::Temporary)?;
            let mut script = admin::create_temporary_role(&temporary.user, &temporary.password);
            for (name, login) in read_own_logins(api, state, operation, Login::Temporary)? {
                script += &own_sql::create_temporary_role(&name, &login.user, &login.password);
            }
            (APP_DATABASE, script)
        }
        Sql::SetNewPassword => {
            let new = read_login(api, state, operation, Login::New)?;
            let mut script = login::apply(APP_USER, &new.password);
            for (name, login) in read_own_logins(api, state, operation, Login::New)? {
                script += &own_sql::change_password(&name, &login.password);
            }
            (APP_DATABASE, format!("{script} SELECT now();"))
        }
        Sql::CopyRoles { to } => {
            let roles = session.output(admin::dump_roles_command(), String::new()).await?;
            session = Session::on_primary(api, state, &to)?;
            let known = session.script(MAINTENANCE, admin::ROLES).await?;
            (MAINTENANCE, admin::adapt_roles(&roles, &known.lines().collect()))
        }
        Sql::CopyRoleSettings { to } => {
            let settings = session.script(MAINTENANCE, admin::OTHER_SETTINGS).await?;
            session = Session::on_primary(api, state, &to)?;
            (MAINTENANCE, settings)
        }
        Sql::CopyAppSettings { to } => {
            let settings = session.script(MAINTENANCE, admin::APP_SETTINGS).await?;
            session = Session::on_primary(api, state, &to)?;
            (MAINTENANCE, settings)
        }
        Sql::CopyDatabase { to, database, existing } => {
            copy_database(&session, &Session::on_primary(api, state, &to)?, &database, &existing).await?;
            return Ok(Reply::Done);
        }
        Sql::ListDatabases => return session.query(admin::DATABASES).await.map(Reply::Databases),
        Sql::HasRunningImport => {
            let imports = session.script(MAINTENANCE, &admin::running_imports()).await?;
            return Ok(Reply::Flag(!imports.is_empty()));
        }
        Sql::EndSessions { of, opened_before } => {
            let mut condition = opened_before.as_deref().map_or("false".to_owned(), admin::opened_before);
            if let Some(roles) = of {
                condition = format!("usename ~ '^{}' OR {condition}", prefix_of(roles)?);
            }
            return session.end_sessions(&condition).await.map(Reply::Lines);
        }
    };
    session.script(database, &script).await.map(Reply::Text)
}

async fn copy_database(
    old: &Session,
    new: &Session,
    database: &LogicalDatabase,
    existing: &[LogicalDatabase],
) -> Result<(), Fault> {
    if let Some(script) = database.drop_from(existing) {
        new.script(MAINTENANCE, &script).await?;
    }

    let name = &database.name;
    old.pipe(database.dump_command(), new, database.load_command()).await?;
    let copied = new.script(name, &format!("ANALYZE; {COUNT_ROWS}")).await?;
    admin::compare(name, &old.script(name, COUNT_ROWS).await?, &copied).map_err(Fault::Conflict)
}
