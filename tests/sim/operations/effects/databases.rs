//! Postgres servers with one member: their logins, and whether they are closed. Their tables are their volume's data.

use super::reach;
use crate::operations::apps::{self, Draft, SHOP};
use crate::operations::{Cluster, Operations, Proposer};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::trash::VolumeChange;
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::database::manifest::Size;
use nodectl_model::database::protocol::Member;
use nodectl_model::database::roles::{Phase, Roles};
use nodectl_model::database::{Change, Credential, Database};
use nodectl_model::ids::{AppKey, InstanceId};
use nodectl_model::operation::Operation;
use nodectl_operations::database::password::secret_id;
use nodectl_operations::database::primary_of;
use nodectl_operations::effect::{DatabaseEffect, DatabaseStatus, Login, Sql, TemporaryRoles};
use nodectl_operations::{Error, Reply};
use nodectl_scheduler::testing::key;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const SIZE: Size = Size { memory_bytes: 128_000_000, cpu_milli: 100 };

#[derive(Clone, Default)]
pub struct Databases {
    /// By the database's id.
    pub servers: BTreeMap<String, Server>,
    /// The database and the login that each instance of the shop got at its start.
    urls: BTreeMap<InstanceId, (AppKey, String)>,
}

#[derive(Clone, Debug, Default)]
pub struct Server {
    pub is_closed: bool,
    /// After a change, the id of its operation.
    pub password: String,
    pub temporary_logins: BTreeSet<String>,
}

impl Databases {
    pub fn connect(&mut self, state: &ClusterState, instance: InstanceId) {
        if let Some(database) = attached_database(state) {
            self.urls.insert(instance, (database.key.clone(), stored_login(state, database)));
        }
    }

    /// Whether it accepts an instance of the shop.
    pub fn is_in_use(&self, state: &ClusterState, database: &Database) -> bool {
        let server = &self.servers[&database.id];
        let accepts = |login: &String| *login == server.password || server.temporary_logins.contains(login);
        let shop = key(SHOP);
        let mut urls = state.instances_of(&shop).filter_map(|instance| self.urls.get(&instance.id));
        !server.is_closed && urls.any(|(name, login)| *name == database.key && accepts(login))
    }
}

/// The shop's database.
pub fn attached_database(state: &ClusterState) -> Option<&Arc<Database>> {
    state.databases.values().find(|database| database.attachments.keys().any(|app| app.as_str() == SHOP))
}

impl Operations {
    pub(super) fn perform_on_database(
        &mut self,
        cluster: &mut dyn Cluster,
        operation: &Operation,
        database: &Database,
        effect: DatabaseEffect,
    ) -> Result<Reply, Error> {
        let by = Proposer::Operation(operation.id.clone());
        let state = cluster.state();
        let action = match effect {
            DatabaseEffect::Sql(sql) => return self.run_sql(cluster, operation, database, sql),
            DatabaseEffect::Status => return Ok(Reply::DatabaseStatus(status(state, database))),
            DatabaseEffect::Flush => return Ok(Reply::Problem(None)),
            DatabaseEffect::PlanSwap(other) => {
                return Ok(Reply::Action(Box::new(swap(state, database, &other)?)));
            }
            DatabaseEffect::Configure(_) | DatabaseEffect::SwitchOver { .. } => {
                unreachable!("these databases have one member and no settings")
            }
            DatabaseEffect::CreateReplacement { new, id, shares_passwords } => {
                let password = if shares_passwords { stored_login(state, database) } else { id.clone() };
                let new = Database::new(new.key, id, new.engine, database.major, 1, new.origin);
                return self.create_database(cluster, &by, &new, &password).map(|()| Reply::Done);
            }
            DatabaseEffect::Remove if state.app(&database.key).is_none_or(|app| app.removing) => {
                return Ok(Reply::Done);
            }
            DatabaseEffect::Remove => {
                let purge = Maintenance::ChangeVolumes(VolumeChange::PurgeApp(database.key.clone()));
                Change::Remove.of(&database.key, vec![Action::Maintain(purge)])
            }
            DatabaseEffect::StoreLogin(login) => {
                let login = match login {
                    Login::Previous => self.databases.servers[&database.id].password.clone(),
                    Login::Temporary => temporary_login(operation),
                    Login::New => operation.id.clone(),
                };
                Change::Steps.of(
                    &database.key,
                    vec![apps::set_secret(state, secret_id(database, Credential::Url), &login)],
                )
            }
        };
        self.commit(cluster, &by, action).map(|_| Reply::Done)
    }

    fn run_sql(
        &mut self,
        cluster: &dyn Cluster,
        operation: &Operation,
        database: &Database,
        sql: Sql,
    ) -> Result<Reply, Error> {
        let volume = Self::primary_volume(cluster, database)?;
        let server = self.databases.servers.get_mut(&database.id).unwrap();
        match sql {
            Sql::HasRunningImport => return Ok(Reply::Flag(false)),
            Sql::ListSubscriptions => return Ok(Reply::Text(String::new())),
            Sql::EndSessions { .. } => return Ok(Reply::Lines(Vec::new())),
            Sql::ListDatabases => {
                let limit = if server.is_closed { 0 } else { -1 };
                let list = json!([{ "name": "app", "identifier": "app", "connection_limit": limit }]);
                return Ok(Reply::Databases(serde_json::from_value(list).unwrap()));
            }
            Sql::SetNewPassword => {
                server.password.clone_from(&operation.id);
                return Ok(Reply::Text("now".into()));
            }
            Sql::Close(databases) => server.is_closed |= !databases.is_empty(),
            Sql::Open(databases) => server.is_closed &= databases.is_empty(),
            Sql::CreateTemporaryRole => server.temporary_logins.extend([temporary_login(operation)]),
            Sql::DropRoles(TemporaryRoles::All) => server.temporary_logins.clear(),
            Sql::DropRoles(TemporaryRoles::Own) => {
                server.temporary_logins.retain(|it| *it != temporary_login(operation))
            }
            Sql::CopyDatabase { to, .. } => {
                let copy = Self::primary_volume(cluster, &to)?;
                self.reach_for_copy(cluster, copy.node)?;
                self.overwrite(cluster, &copy, self.disks.read(&volume));
            }
            Sql::Ping
            | Sql::CopyRoles { .. }
            | Sql::CopyRoleSettings { .. }
            | Sql::CopyAppSettings { .. } => {}
        }
        Ok(Reply::Done)
    }

    pub fn primary_volume(cluster: &dyn Cluster, database: &Database) -> Result<Arc<VolumeRecord>, Error> {
        reach(cluster, primary_of(cluster.state(), database)?.node)?;
        Ok(cluster.state().volumes_of(&database.key).next().expect("a member has a volume").clone())
    }

    pub fn create_database(
        &mut self,
        cluster: &mut dyn Cluster,
        by: &Proposer,
        database: &Database,
        password: &str,
    ) -> Result<(), Error> {
        let mut draft = Draft::new(cluster.state());
        for credential in database.engine.credentials() {
            draft.add(apps::set_secret(&draft.state, secret_id(database, *credential), password))?;
        }
        let spec = draft.state.database_spec(database, SIZE, None)?;
        draft.steps.push(apps::deploy(&database.key, apps::image(self.new_id()), spec));
        let counts = [(database.engine.process(), u32::from(database.pending_source().is_none()))].into();
        draft.steps.push(Action::Scale { app: database.key.clone(), counts });

        let roles =
            Roles { phase: Phase::Serving, primary: Some(Member { slot: 1, disk: 1 }), ..Roles::default() };
        let create = Change::Create(Box::new(Database { roles, ..database.clone() }));
        self.databases
            .servers
            .insert(database.id.clone(), Server { password: password.into(), ..Server::default() });
        self.commit(cluster, by, create.of(&database.key, draft.steps)).map(drop)
    }

    /// Gives each restored database its data. The archive has every commit.
    pub fn supervise_databases(&mut self, cluster: &mut dyn Cluster) {
        for database in cluster.state().databases.clone().values() {
            let Some(source) = database.pending_source().filter(|it| it.problem.is_none()) else { continue };
            let state = cluster.state();
            let Some(original) = state.volumes_of(&key(source.database.as_str())).next().cloned() else {
                continue;
            };

            let volume = database.first_volume(original.node, cluster.time());
            self.disks.replace(&volume, self.disks.read(&original));
            if let Err(error) = self.commit(cluster, &Proposer::Cluster, database.start_on(volume)) {
                let failure = Change::Fill { id: database.id.clone(), problem: Some(error.to_string()) };
                self.commit(cluster, &Proposer::Cluster, failure.of(&database.key, Vec::new())).unwrap();
            }
        }
    }
}

fn temporary_login(operation: &Operation) -> String {
    format!("temporary-{}", operation.id)
}

fn stored_login(state: &ClusterState, database: &Database) -> String {
    let secret = state.secret(&secret_id(database, Credential::Url)).unwrap();
    String::from_utf8(secret.versions[&secret.newest()].sealed.text.bytes.to_vec()).unwrap()
}

fn status(state: &ClusterState, database: &Database) -> DatabaseStatus {
    let name = match state.app(&database.key).filter(|app| !app.removing) {
        None => "removing",
        Some(app) if app.stopped => "stopped",
        Some(app) if app.target.is_none() => "failed",
        Some(app) if app.deployment.is_none() && primary_of(state, database).is_ok() => "ready",
        Some(_) => "starting",
    };
    DatabaseStatus {
        state: name.into(),
        reason: format!("{} is {name}", database.key),
        ..DatabaseStatus::default()
    }
}

fn swap(state: &ClusterState, old: &Database, new: &Database) -> Result<Action, Error> {
    let mut steps = Vec::new();
    for (name, data) in [(old, new), (new, old)] {
        let image = apps::image_of(state, &data.key).expect("a held database exists");
        steps.push(apps::deploy_without_start(
            state,
            &name.key,
            image,
            state.database_spec(name, SIZE, None)?,
        ));
    }
    Ok(Change::Swap { other: new.key.app.clone(), other_id: new.id.clone() }.of(&old.key, steps))
}
