//! The subjects that each action changes. `holds.rs` compares them with the active operations.
//!
//! The matches have no wildcard, so that a new action must decide. The scheduler's changes, reports and failovers
//! have no subjects, and are never held up.

use crate::ClusterState;
use crate::app::secret::SecretId;
use crate::app::volume::trash::VolumeChange;
use crate::cluster::Maintenance;
use crate::cluster::settings::{SettingChange, SettingOp};
use crate::command::Action;
use crate::database::{Change, parameters};
use crate::ids::{AppKey, NodeName};
use crate::task::{self, State, Task};

/// A thing that a command changes, and that an operation may hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// One aspect of an app or a database.
    App(AppKey, Aspect),
    Secret(SecretId),
    /// The backup of a volume, by its id.
    Backup(String),
    /// The cordon or drain of a node, which the command ends.
    Cordon(NodeName),
    /// The cordon or drain of a node, which the command asks for.
    Mode(NodeName, NodeMode),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeMode {
    Cordoned,
    Draining,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aspect {
    Name,
    /// Its image, its manifest or its existence.
    Code,
    /// Its config, edits and counts, which the next deploy keeps.
    Settings,
    Start,
    Stop,
    /// Its volumes, which the command replaces or deletes.
    Volumes,
    /// The data in its volumes or tables, which a one-off command or an import writes.
    Contents,
    /// A database's existence, size, settings, logins and attachments.
    Database,
}

impl Action {
    /// The subjects that the action would change in `state`.
    pub(super) fn subjects(&self, state: &ClusterState) -> Vec<Subject> {
        match self {
            Action::Deploy { app, image, spec, .. } => {
                let base = state.app(app).and_then(|app| state.base_release(app));
                let is_edit = base
                    .is_some_and(|base| base.spec.source_image(&base.image) == spec.source_image(image))
                    && spec.basis.as_ref().is_some_and(|it| !it.is_manifest && it.rollback_to.is_none());
                let is_amendment = spec.basis.as_ref().is_some_and(|it| it.amended_hash.is_some());
                of_app(app, if is_edit || is_amendment { Aspect::Settings } else { Aspect::Code })
            }
            Action::Rollback { app, .. } | Action::RemoveApp { app, .. } | Action::SetTraffic { app, .. } => {
                of_app(app, Aspect::Code)
            }
            Action::Scale { app, .. }
            | Action::ResumeAutoscaling { app, .. }
            | Action::GiveSecret { app, .. } => of_app(app, Aspect::Settings),
            Action::SetConfig { key, .. } => {
                key.app().map_or_else(Vec::new, |app| of_app(&app, Aspect::Settings))
            }
            Action::SetStopped { app, stopped } | Action::SetSuspended { app, suspended: stopped, .. } => {
                of_app(app, if *stopped { Aspect::Stop } else { Aspect::Start })
            }
            Action::RenameApp { app, name, .. } => {
                let new = AppKey { tenant: app.tenant.clone(), app: name.clone() };
                vec![Subject::App(app.clone(), Aspect::Name), Subject::App(new, Aspect::Name)]
            }
            Action::RemoveVolume { app, .. } => of_app(app, Aspect::Volumes),
            Action::SetSecret { id, .. } | Action::RemoveSecret { id } => vec![Subject::Secret(id.clone())],
            Action::SetNodeMode { node, cordoned, draining, .. } => {
                let Some(node) = state.nodes.get(node) else { return Vec::new() };
                let subject = |is_set: Option<bool>, mode| {
                    let name = node.name.clone();
                    is_set
                        .map(|is_set| if is_set { Subject::Mode(name, mode) } else { Subject::Cordon(name) })
                };
                subject(*cordoned, NodeMode::Cordoned)
                    .into_iter()
                    .chain(subject(*draining, NodeMode::Draining))
                    .collect()
            }
            Action::Maintain(maintenance) => of_maintenance(maintenance),
            Action::ChangeDatabase { app, change, steps } => of_database_change(state, app, change, steps),
            Action::ChangeSettings(changes) | Action::Record { changes, .. } => {
                changes.iter().flat_map(|change| of_setting(state, change)).collect()
            }
            Action::Transaction { steps, .. } => steps.iter().flat_map(|step| step.subjects(state)).collect(),

            Action::InitCluster { .. }
            | Action::RaiseFeatureLevel { .. }
            | Action::CreateToken(_)
            | Action::RevokeToken { .. }
            | Action::Join { .. }
            | Action::Login { .. }
            | Action::NewIncarnation { .. }
            | Action::RemoveNode { .. }
            | Action::SetRecoveryKey { .. }
            | Action::Reincarnate { .. }
            | Action::RegisterNode(_)
            | Action::SetNodeStatus { .. }
            | Action::LabelNode { .. }
            | Action::Autoscale(_)
            | Action::Restart { .. }
            | Action::CancelDeployment { .. }
            | Action::Promote { .. }
            | Action::SetPaused { .. }
            | Action::GiveSetSecret { .. }
            | Action::RemoveConfigSet { .. }
            | Action::AddDataKey { .. }
            | Action::Reseal { .. }
            | Action::ChangeDependency { .. }
            | Action::ChangeTenant(_)
            | Action::Audit(_)
            | Action::SetImage { .. }
            | Action::RemoveImage { .. }
            | Action::SetHolders { .. }
            | Action::Apply { .. }
            | Action::Observe { .. } => Vec::new(),
        }
    }
}

fn of_app(app: &AppKey, aspect: Aspect) -> Vec<Subject> {
    vec![Subject::App(app.clone(), aspect)]
}

fn of_maintenance(maintenance: &Maintenance) -> Vec<Subject> {
    match maintenance {
        Maintenance::BindVolume { record, .. } => of_app(&record.key.app, Aspect::Volumes),
        Maintenance::ChangeVolumes(change) => of_volume_change(change),
        Maintenance::ClaimIdentity { .. }
        | Maintenance::RefuseDuplicate { .. }
        | Maintenance::RecordStop { .. }
        | Maintenance::DeclareGone(_)
        | Maintenance::SetHandover { .. }
        | Maintenance::DisposeOf { .. }
        | Maintenance::SetFindings { .. }
        | Maintenance::SetEndpoints { .. }
        | Maintenance::SetDiskCapacity { .. }
        | Maintenance::SetSubnetPools { .. }
        | Maintenance::ForgetImages(_)
        | Maintenance::ForgetReleases(_)
        | Maintenance::SetKeysWrapped { .. }
        | Maintenance::PromoteStandby { .. }
        | Maintenance::ChangeKeys(_)
        | Maintenance::MoveInstance { .. }
        | Maintenance::RewindTime { .. } => Vec::new(),
    }
}

fn of_volume_change(change: &VolumeChange) -> Vec<Subject> {
    match change {
        VolumeChange::PurgeApp(app) => of_app(app, Aspect::Code),
        VolumeChange::Purge(selection)
        | VolumeChange::Reset(selection)
        | VolumeChange::Undelete { selection, .. } => of_app(&selection.app, Aspect::Volumes),
        VolumeChange::Overwrite { record, .. } => of_app(&record.key.app, Aspect::Volumes),
        VolumeChange::Move(copies) => {
            copies.iter().flat_map(|copy| of_app(&copy.record.key.app, Aspect::Volumes)).collect()
        }
        // A restore names its subjects when its job is queued.
        VolumeChange::Restore(_) | VolumeChange::Promote { .. } => Vec::new(),
        VolumeChange::PurgeDeleted(_) | VolumeChange::MoveDeleted { .. } | VolumeChange::Evict(_) => {
            Vec::new()
        }
    }
}

fn of_database_change(state: &ClusterState, key: &AppKey, change: &Change, steps: &[Action]) -> Vec<Subject> {
    let is_upkeep = match change {
        Change::Create(_)
        | Change::Update { .. }
        | Change::Attach { .. }
        | Change::Detach { .. }
        | Change::BeginMove { .. }
        | Change::Swap { .. }
        | Change::AddOwn { .. }
        | Change::RemoveOwn { .. }
        | Change::SetMask { .. }
        | Change::Remove => false,
        Change::SetRoles { .. }
        | Change::ReplaceMember { .. }
        | Change::Fill { .. }
        | Change::ProvideOwn { .. } => true,
        // The end of a move, as opposed to a resize.
        Change::KeepPrimary { .. } => state.database(key).is_some_and(|database| database.is_moving()),
        // A new login is the only such change that a client requests.
        Change::Steps => !steps.iter().any(|step| matches!(step, Action::SetSecret { .. })),
    };
    if is_upkeep { Vec::new() } else { of_app(key, Aspect::Database) }
}

fn of_setting(state: &ClusterState, change: &SettingChange) -> Vec<Subject> {
    let SettingOp::Set { value, .. } = &change.op else { return Vec::new() };

    if let Some(id) = change.key.strip_prefix(parameters::PREFIX)
        && let Some(database) = state.databases.values().find(|database| database.id == id)
    {
        return of_app(&database.key, Aspect::Database);
    }

    if change.key.starts_with(task::KEY_PREFIX)
        && state.setting(&change.key).is_none()
        && let Ok(task) = serde_json::from_str::<Task>(value)
        && task.state == State::Running
    {
        return task.volume_owners().map(|app| Subject::App(app, Aspect::Contents)).collect();
    }
    Vec::new()
}
