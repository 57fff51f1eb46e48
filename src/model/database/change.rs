//! Applies `Action::ChangeDatabase`: a change to the record, then ordinary commands on the database's app,
//! secrets and volumes. Either all of them take effect or none.

use super::mask::{Mask, MaskUse};
use super::own::OwnName;
use super::{Database, Engine, Origin};
use crate::apply::Effects;
use crate::command::{Action, Rejection, Reply, Touched};
use crate::ids::{AppKey, AppName, SecretName};
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A change to a database's record. The log stores it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// The steps store the secrets and deploy the app.
    Create(Box<Database>),
    /// The steps deploy and scale the app.
    Update {
        members: u32,
        major: u32,
    },
    Attach {
        app: AppName,
        variable: String,
        /// The app gets this database in place of the shared one. Since level 9.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        own: Option<OwnName>,
    },
    Detach {
        app: AppName,
    },
    /// Refused unless `modified` is that of the record, so that a decision applies only to the state that it saw.
    SetRoles {
        roles: Box<super::roles::Roles>,
        modified: u64,
        event: Option<String>,
    },
    /// Moves a member's volume to the trash, so that its slot is placed again. Refused like `SetRoles`.
    ReplaceMember {
        slot: u32,
        modified: u64,
        reason: String,
        /// It may have acknowledged writes that the primary lacks, so disk pressure spares it. Since level 9.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_own_writes: bool,
    },
    /// Adds a second member, which will take over from the single one. Refused like `SetRoles`. Since level 5.
    BeginMove {
        modified: u64,
    },
    /// Removes all members but the primary. Refused like `SetRoles`. Since level 5.
    KeepPrimary {
        modified: u64,
    },
    /// The copy with this id has its data, and the steps start it; or it could not get them.
    Fill {
        id: String,
        problem: Option<String>,
    },
    /// Exchanges the data with that of another database, and the steps their images. Since level 5.
    Swap {
        other: AppName,
        other_id: String,
    },
    /// The steps store its URL. Since level 9.
    AddOwn {
        name: OwnName,
    },
    /// The steps remove its URL. Since level 9.
    RemoveOwn {
        name: OwnName,
    },
    /// The data with this id has the own databases of this revision, except those with a problem. Since level 9.
    ProvideOwn {
        id: String,
        revision: u64,
        problems: BTreeMap<OwnName, String>,
    },
    /// Since level 9.
    SetMask {
        used_for: MaskUse,
        mask: Option<Mask>,
    },
    /// The steps remove the app, and the record goes with it.
    Remove,
    /// Leaves the record as it is.
    Steps,
}

impl Change {
    /// The command for this change to `database`. The `steps` follow it, and no guard refuses them.
    pub fn of(self, database: &AppKey, steps: Vec<Action>) -> Action {
        Action::ChangeDatabase { app: database.clone(), change: Box::new(self), steps }
    }
}

impl ClusterState {
    /// Returns the reply of the step that deployed, if one did.
    pub(crate) fn change_database(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        change: &Change,
        steps: &[Action],
    ) -> Result<Reply, Rejection> {
        let before = self.clone();
        let changed = self.change_database_record(fx, key, change);
        let result = changed.and_then(|reply| self.run_steps(fx, steps, reply));

        if result.is_err() {
            *self = before;
            fx.touched = Touched::default();
        } else if matches!(change, Change::Attach { .. } | Change::Detach { .. } | Change::Steps) {
            // Assignments have the present attachments and passwords.
            let instances = self.instances().filter(|instance| instance.app.tenant == key.tenant);
            fx.touched.nodes.extend(instances.map(|instance| instance.node));
        }
        result
    }

    fn change_database_record(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        change: &Change,
    ) -> Result<Reply, Rejection> {
        match change {
            Change::Create(database) => self.create_database(fx, key, database),
            Change::Update { members, major } => self.update_database(fx, key, *members, *major),
            Change::Attach { app, variable, own } => {
                self.attach_database(fx, key, app, variable, own.as_ref())
            }
            Change::Detach { app } => self.detach_database(fx, key, app),
            Change::SetRoles { roles, modified, event } => {
                self.set_roles(fx, key, roles, *modified, event.as_deref())
            }
            Change::ReplaceMember { slot, modified, reason, has_own_writes } => {
                self.replace_member(fx, key, *slot, *modified, reason, *has_own_writes)
            }
            Change::BeginMove { modified } => self.begin_member_move(fx, key, *modified),
            Change::KeepPrimary { modified } => self.keep_only_primary(fx, key, *modified),
            Change::Fill { id, problem } => self.fill_database(fx, key, id, problem.as_deref()),
            Change::Swap { other, other_id } => self.swap_databases(fx, key, other, other_id),
            Change::AddOwn { name } => self.add_own_database(fx, key, name),
            Change::RemoveOwn { name } => self.remove_own_database(fx, key, name),
            Change::ProvideOwn { id, revision, problems } => {
                self.note_own_databases(fx, key, id, *revision, problems)
            }
            Change::SetMask { used_for, mask } => self.set_mask(fx, key, *used_for, mask.as_ref()),
            Change::Remove => self.check_unattached(&self.cloned_database(key)?).map(|()| Reply::Done),
            Change::Steps => self.cloned_database(key).map(|_| Reply::Unchanged),
        }
    }

    fn create_database(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        database: &Database,
    ) -> Result<Reply, Rejection> {
        self.check_new_database(key, &database.origin)?;
        database.origin.check_major(database.major)?;
        database.engine.check_members(database.members)?;

        let database = Database { key: key.clone(), created_at: fx.command.at, ..database.clone() };
        let database = self.with_first_roles(database)?;
        self.put_database(fx, database);
        Ok(Reply::Done)
    }

    /// Checks that a database with this origin can take the name.
    pub fn check_new_database(&self, key: &AppKey, origin: &Origin) -> Result<(), Rejection> {
        let has_volumes = self.volumes_of(key).next().is_some();
        let problem = match self.app(key) {
            Some(app) if app.removing => format!("{key} is being removed: try again in a moment"),
            Some(_) if self.databases.contains_key(key) => {
                format!("database {key} exists already: see `nodectl db show {key}`")
            }
            Some(_) => {
                format!("an app is named {key}, and apps and databases share their names: choose another")
            }
            None if *origin == Origin::Volumes && !has_volumes => format!(
                "there are no volumes of {key} to reuse: `nodectl volume undelete {key}/data` brings back those \
                 of a removed database"
            ),
            None if *origin != Origin::Volumes && has_volumes => format!(
                "volumes of an earlier {key} still exist (see `nodectl volume ls`): remove them, choose another \
                 name, or add --reuse-volumes if they are a database's"
            ),
            None => return Ok(()),
        };
        Err(Rejection::Conflict(problem))
    }

    fn update_database(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        members: u32,
        major: u32,
    ) -> Result<Reply, Rejection> {
        let database = self.cloned_database(key)?;
        self.living_app(key)?;
        database.engine.check_members(members)?;
        if let Some(status) = database.copy_status() {
            return Err(Rejection::Conflict(format!("database {key} cannot be changed yet: {status}")));
        }
        if members < database.members {
            return Err(Rejection::Invalid(format!(
                "database {key} cannot shrink from {} members: make a smaller copy with \
                 `nodectl db fork {key} NEW --members {members}`",
                database.members
            )));
        }
        if (members, major) == (database.members, database.major) {
            return Ok(Reply::Unchanged);
        }

        let had_roles = database.has_roles();
        let grown = Database { major, ..database.grown_to(members) };
        let grown = if had_roles { grown } else { self.with_first_roles(grown)? };
        self.put_database(fx, grown);
        Ok(Reply::Done)
    }

    pub(crate) fn cloned_database(&self, key: &AppKey) -> Result<Database, Rejection> {
        let database = self.database(key).map(|database| Database::clone(database));
        database
            .ok_or_else(|| Rejection::NotFound(format!("there is no database {key}: see `nodectl db ls`")))
    }

    pub(crate) fn put_database(&mut self, fx: &mut Effects<'_>, mut database: Database) {
        database.modified = fx.index;
        fx.touch(&database.key);
        self.databases.insert(database.key.clone(), Arc::new(database));
    }

    /// Deletes a removed app's attachments and, if it is a database, its record. Returns the secrets to delete.
    pub(crate) fn forget_database(&mut self, fx: &mut Effects<'_>, key: &AppKey) -> BTreeSet<SecretName> {
        let attached = self.databases_of(&key.tenant).filter(|it| it.attachments.contains_key(&key.app));
        let attached: Vec<Database> = attached.map(|database| Database::clone(database)).collect();
        for mut database in attached {
            database.attachments.remove(&key.app);
            database.own.attached.remove(&key.app);
            self.put_database(fx, database);
        }

        match self.databases.remove(key) {
            Some(database) => database.secrets().collect(),
            None => BTreeSet::new(),
        }
    }
}

impl Engine {
    /// # Errors
    /// The engine cannot run with this many members.
    pub fn check_members(self, members: u32) -> Result<(), Rejection> {
        let name = match self {
            Engine::Postgres => "Postgres",
            Engine::Valkey => "Valkey",
        };
        let problem = match members {
            1 | 3 => return Ok(()),
            2 => format!("{name} runs with 1 or 3 members: with 2, losing either would stop commits"),
            _ => format!("{name} runs with 1 or 3 members"),
        };
        Err(Rejection::Invalid(problem))
    }
}
