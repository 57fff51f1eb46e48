//! Creates a database: its record, its passwords and its app, in one command.

use super::release::{self, EngineImage};
use super::{database_name, own, parse_engine};
use crate::public::workloads::rollout::refusals::capacity;
use crate::{Api, Fault, StoreError, tenant};
use futures_util::future::BoxFuture;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::secret::{SecretId, SecretValue};
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_model::command::{Action, Rejection};
use nodectl_model::database::manifest::Size;
use nodectl_model::database::origin::Purpose;
use nodectl_model::database::own::OwnDatabases;
use nodectl_model::database::{Change, Credential, Database, Engine, Origin};
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::sync::Arc;
use zeroize::Zeroizing;

/// An attempt fails if the key that encrypts secrets changes meanwhile, as with the cluster's first secret.
const ATTEMPTS_MAX: u32 = 4;

/// The choices for a new database. `None` selects a default.
pub(crate) struct NewDatabase {
    pub key: AppKey,
    pub engine: Engine,
    pub members: Option<u32>,
    pub image: Option<String>,
    pub memory_bytes: Option<u64>,
    pub cpu_milli: Option<u64>,
    pub origin: Origin,
    /// The release of another database, which supplies the default image and size.
    pub like: Option<Arc<Release>>,
    /// The release of a database that this one takes the place of. It supplies the limits if `like` is unset.
    pub predecessor: Option<Arc<Release>>,
}

impl Api {
    /// Does not authorize.
    pub(crate) fn create_database(
        &self,
        new: NewDatabase,
    ) -> BoxFuture<'_, Result<v1::DatabaseChangeReply, Fault>> {
        self.create_database_with_id(new, format!("{:032x}", clock::random_u128()), None)
    }

    /// For an operation, which stores the id first so that it can recognize its own database. The new database gets
    /// the passwords of the database that it `replaces`.
    pub(crate) fn create_database_with_id(
        &self,
        new: NewDatabase,
        id: String,
        replaces: Option<Arc<Database>>,
    ) -> BoxFuture<'_, Result<v1::DatabaseChangeReply, Fault>> {
        Box::pin(async move {
            // As in a deploy, this keeps a newly pulled image from being collected.
            let _naming = self.naming.read().await;

            // A mistake is reported before the image is pulled.
            new.check(&self.view(false).await?.state)?;
            let (image, _pins) = Box::pin(self.image_for_data(&new)).await?;

            let mut attempt = 1;
            loop {
                let state = self.view(false).await?.state;
                let members = new.check(&state)?;
                let mut database = Database::new(
                    new.key.clone(),
                    id.clone(),
                    new.engine,
                    image.version.major,
                    members,
                    new.origin.clone(),
                );
                database.skipped_slots = new.skipped_slots(&state);
                database.masks.refreshes = database.source().and_then(|source| source.mask.clone());
                // A replacement gets those of the name that it takes.
                if replaces.is_none() {
                    database.own = new.own_databases(&state);
                }
                let mut action =
                    self.creation(&state, &database, &new, members, &image, replaces.as_deref())?;
                let hint = "choose less with --memory, or see the free capacity in `nodectl node ls`";
                capacity::check_capacity(&state, &new.key, &action, hint).await?;
                if matches!(&new.origin, Origin::Copy(source) if !source.is_filled) {
                    // A copy gets its members together with its data, but they must fit into the quota now.
                    self.apply_to_copy(&mut state.clone(), action)?;
                    action = self.creation(&state, &database, &new, 0, &image, replaces.as_deref())?;
                }

                match self.store.propose(&self.by(), action).await {
                    Ok(reply) => {
                        return self
                            .database_change_reply(&new.key, &reply, new.notes(&state, members))
                            .await;
                    }
                    Err(StoreError::Rejected(Rejection::Conflict(_))) if attempt < ATTEMPTS_MAX => {
                        attempt += 1
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        })
    }

    /// The command that would create the database, for a simulation. It pulls the image, and does not authorize.
    pub(crate) async fn plan_creation(
        &self,
        state: &ClusterState,
        new: &NewDatabase,
    ) -> Result<Action, Fault> {
        let members = new.check(state)?;
        let (image, _pins) = Box::pin(self.image_for_data(new)).await?;
        let id = format!("{:032x}", clock::random_u128());
        let database =
            Database::new(new.key.clone(), id, new.engine, image.version.major, members, new.origin.clone());

        let action = self.creation(state, &database, new, members, &image, None)?;
        capacity::check_capacity(state, &new.key, &action, "`nodectl node ls` shows the free capacity")
            .await?;
        Ok(action)
    }

    fn creation(
        &self,
        state: &ClusterState,
        database: &Database,
        new: &NewDatabase,
        instances: u32,
        image: &EngineImage,
        replaces: Option<&Database>,
    ) -> Result<Action, Fault> {
        let password = match replaces {
            Some(old) => Zeroizing::new(self.database_login(state, old)?.password),
            None => random_password(),
        };

        // Each secret is encrypted for the state that the steps before it produce.
        let mut after = state.clone();
        let mut steps = Vec::new();
        for &credential in database.engine.credentials() {
            let value = match (credential, replaces) {
                (Credential::Superuser | Credential::Replication, Some(old)) => {
                    self.open_credential(state, old, credential)?
                }
                _ => secret_value(database, credential, &password),
            };
            let id = SecretId { tenant: database.key.tenant.clone(), name: database.secret(credential) };
            for action in self.actions_to_set(&after, &id, &value)? {
                self.apply_to_copy(&mut after, action.clone())?;
                steps.push(action);
            }
        }

        for name in database.own.databases.keys() {
            for action in self.own_url_steps(&after, database, name, &own::new_login(name.as_str()))? {
                self.apply_to_copy(&mut after, action.clone())?;
                steps.push(action);
            }
        }

        let original = new.like.as_ref().or(new.predecessor.as_ref()).map(|release| &*release.spec);
        let spec = image.spec(&after, database, new.size(), original)?;
        steps.push(image.deploy(&after, database, spec));
        steps.push(release::scale(database, instances));
        Ok(Change::Create(Box::new(database.clone())).of(&database.key, steps))
    }
}

impl NewDatabase {
    pub(crate) fn of_request(request: v1::CreateDatabaseRequest) -> Result<Self, Fault> {
        Ok(Self {
            key: AppKey { tenant: tenant(&request.tenant)?, app: database_name(&request.name)? },
            engine: parse_engine(&request.engine)?,
            members: request.members,
            image: Some(request.image).filter(|image| !image.is_empty()),
            memory_bytes: request.memory_bytes,
            cpu_milli: request.cpu_milli,
            origin: if request.reuse_volumes { Origin::Volumes } else { Origin::Empty },
            like: None,
            predecessor: None,
        })
    }

    /// Returns the number of members.
    fn check(&self, state: &ClusterState) -> Result<u32, Fault> {
        state.refuse_in_trial("databases")?;
        state.check_new_database(&self.key, &self.origin)?;
        self.size().check(self.engine)?;

        let last_slot = state.volumes_of(&self.key).map(|record| record.key.slot).max();
        let last_slot = last_slot.map(|slot| slot - self.skipped_slots(state));
        let members = match (self.members, last_slot) {
            (Some(members), Some(slot)) if members < slot => {
                return Err(Fault::Invalid(format!(
                    "the volumes of {} are those of 3 members: leave out --members",
                    self.key
                )));
            }
            (Some(members), _) => members,
            (None, Some(1)) => 1,
            (None, Some(_)) => 3,
            (None, None) if self.can_replicate(state) && release::usable_nodes(state).len() >= 3 => 3,
            (None, None) => 1,
        };

        self.engine.check_members(members)?;
        release::check_nodes(state, members)?;
        Ok(members)
    }

    /// A copy that apps can use has the own databases of its original, with new passwords.
    fn own_databases(&self, state: &ClusterState) -> OwnDatabases {
        let Origin::Copy(source) = &self.origin else { return OwnDatabases::default() };
        match state.database(&AppKey { tenant: self.key.tenant.clone(), app: source.database.clone() }) {
            Some(original) if !matches!(source.purpose, Purpose::Drill | Purpose::Masking) => {
                OwnDatabases::of_copy(&original.own)
            }
            _ => OwnDatabases::default(),
        }
    }

    fn can_replicate(&self, state: &ClusterState) -> bool {
        self.engine == Engine::Postgres || state.feature_level >= LEVEL_9
    }

    /// The reused volume of a single member can be in any slot.
    fn skipped_slots(&self, state: &ClusterState) -> u32 {
        let slots: Vec<u32> = state.volumes_of(&self.key).map(|record| record.key.slot).collect();
        match slots[..] {
            [slot] if self.members.unwrap_or(1) == 1 => slot.saturating_sub(1),
            _ => 0,
        }
    }

    fn size(&self) -> Size {
        let like = self.like.as_ref().and_then(|release| Size::of(&release.spec));
        let default = like.unwrap_or_else(|| Size::default_of(self.engine));
        Size {
            memory_bytes: self.memory_bytes.unwrap_or(default.memory_bytes),
            cpu_milli: self.cpu_milli.unwrap_or(default.cpu_milli),
        }
    }

    fn notes(&self, state: &ClusterState, members: u32) -> Vec<String> {
        let (key, mut notes) = (&self.key, Vec::new());
        if self.can_replicate(state) && members == 1 && self.members.is_none() {
            notes.push(format!(
                "one member, so no failover; with three nodes, `nodectl db resize {key} --members 3` adds it"
            ));
        }

        let zones: BTreeSet<_> = release::usable_nodes(state).into_iter().map(|node| &node.zone).collect();
        if members == 3 && zones.len() == 2 {
            notes
                .push("warning: two members share a zone, so losing that zone stops the database".to_owned());
        }
        if state.backup_store().is_some_and(|store| !store.is_on) {
            notes.push(
                "warning: backups are off; an administrator turns them on with `nodectl backups set`".into(),
            );
        }
        notes
    }
}

/// 128 bits, in characters that need no escaping in a URL or a configuration file.
fn random_password() -> Zeroizing<String> {
    Zeroizing::new(hex::encode(clock::random_bytes::<16>()))
}

/// `password` is the one that apps use.
fn secret_value(database: &Database, credential: Credential, password: &str) -> SecretValue {
    let text = match credential {
        Credential::Superuser | Credential::Replication => random_password().as_str().to_owned(),
        Credential::Password => password.to_owned(),
        Credential::Url => database.engine.url(&database.host(), password),
        Credential::ReplicaUrl => database.engine.url(&database.replica_host(), password),
        Credential::ConfigFile => format!("requirepass {password}\n"),
    };
    SecretValue::new(text.into_bytes())
}
