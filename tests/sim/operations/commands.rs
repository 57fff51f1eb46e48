//! The commands that users send while operations run. Together they use every kind of [`Action`].

use super::apps;
use super::plans::require;
use super::promises::Promise;
use super::{Cluster, Operations, Proposer};
use crate::operator::process;
use nodectl_model::ClusterState;
use nodectl_model::app::autoscale::ScalingDecision;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::secret::{DataKey, SecretId, SecretRef};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::audit::AuditBatch;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::members::{Token, TokenKind};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::{Action, ImageRecord, NodeFacts};
use nodectl_model::database::Change;
use nodectl_model::dependencies::change;
use nodectl_model::dependencies::requests::RequestKey;
use nodectl_model::ids::{AppKey, ConfigSetName, NodeId, ProcessKey, ReleaseNumber, SecretName, TenantName};
use nodectl_model::operation::{Actor, Aspect, Cancellation, Subject};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::quota::Quota;
use nodectl_operations::{Error, transitions};
use nodectl_scheduler::testing::key;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Hotfix,
    Rollback,
    SetConfig,
    SetSecret,
    Scale,
    Restart,
    Stop,
    Start,
    Remove,
    Rename,
    CancelDeployment,
    SteerDeployment,
    /// Into the app's volume, or as SQL if it is a database.
    Import,
    RemoveVolume,
    Detach,

    Cordon,
    Drain,
    Uncordon,
    LowerQuota,
    LiftQuota,
    FillDisks,
    Cancel,
    LoseNode,
    RecoverCluster,
    /// The actions that concern none of the apps.
    Housekeeping,
}

impl Operations {
    /// Returns whether the cluster has accepted any part of the command.
    pub fn send(&mut self, cluster: &mut dyn Cluster, command: Command, app: &AppKey, node: NodeId) -> bool {
        match command {
            Command::Import => return self.import(cluster, app).is_ok(),
            Command::FillDisks => {
                self.disks.full.extend(cluster.state().nodes.keys());
                return true;
            }
            _ => {}
        }

        let mut is_accepted = false;
        for action in actions(cluster.state(), command, app, node, self.new_id()) {
            is_accepted |= self.commit(cluster, &Proposer::User, action).is_ok();
        }
        if is_accepted
            && command == Command::SetConfig
            && let Some(action) = apps::redeploy(cluster.state(), app)
        {
            // The variable is saved even if its rollout is refused.
            let _ = self.commit(cluster, &Proposer::User, action);
        }
        is_accepted
    }

    fn import(&mut self, cluster: &mut dyn Cluster, app: &AppKey) -> Result<(), Error> {
        let state = cluster.state();
        let promise = if let Some(database) = state.database(app) {
            state.check_subjects(&[Subject::App(app.clone(), Aspect::Contents)], &Actor::default())?;
            let volume = Self::primary_volume(cluster, database)?;
            Promise::Rows(self.disks.write(&volume))
        } else {
            let old = require(state.volume(app, "data", 1), "the volume")?;
            let created_at = cluster.time().max(old.created_at).saturating_add(Duration::from_millis(1));
            let record = VolumeRecord { created_at, ..VolumeRecord::clone(old) };
            let bind = Maintenance::BindVolume {
                record: record.clone(),
                app_modified: state.users_modified(&old.key),
            };
            self.commit(cluster, &Proposer::User, Action::Maintain(bind))?;
            Promise::Files(record.key.clone(), self.disks.write(&record))
        };
        self.promise(cluster.state(), promise);
        Ok(())
    }
}

/// `unique` makes the values differ from all earlier ones.
pub fn actions(
    state: &ClusterState,
    command: Command,
    app: &AppKey,
    node: NodeId,
    unique: u64,
) -> Vec<Action> {
    let app = app.clone();
    let set_mode = |cordoned, draining| Action::SetNodeMode {
        node,
        cordoned: Some(cordoned),
        draining,
        drain_deadline: None,
        drain_parallel: None,
    };
    let set_quota = |instances| {
        let quota = Quota { instances, ..Quota::default() };
        Action::ChangeTenant(TenantChange::SetQuota { tenant: TenantName::default_tenant(), quota })
    };

    match command {
        Command::Hotfix => vec![apps::deploy_manifest(state, &app, apps::image(unique))],
        Command::Rollback => vec![Action::Rollback { app, release: ReleaseNumber(1), force: true }],
        Command::SetConfig => {
            let values = [("TITLE".to_owned(), Some(unique.to_string()))].into();
            vec![Action::SetConfig { key: ConfigKey::of_app(&app), values }]
        }
        Command::SetSecret => {
            let id = SecretId { tenant: app.tenant.clone(), name: SecretName::of_variable(&app.app, "KEY") };
            let secret = SecretRef { name: id.name.clone(), version: state.next_version(&id) };
            let give = Action::GiveSecret { app, variable: "KEY".into(), secret };
            vec![apps::set_secret(state, id, "key").followed_by(Some(give))]
        }
        Command::Scale => {
            let main = ProcessKey { app: app.clone(), process: process("main") };
            vec![
                Action::ResumeAutoscaling { app: app.clone(), processes: Vec::new() },
                Action::Autoscale(vec![ScalingDecision {
                    process: main,
                    from: 1,
                    to: 2,
                    reason: "load".into(),
                }]),
                Action::Scale { app, counts: [(process("main"), 2)].into() },
            ]
        }
        Command::Restart => vec![Action::Restart { app, process: None, slot: None }],
        Command::Stop => vec![Action::SetStopped { app, stopped: true }],
        Command::Start => vec![
            Action::SetStopped { app: app.clone(), stopped: false },
            Action::SetSuspended { app, operation: "earlier".into(), suspended: false },
        ],
        Command::Remove => {
            let remove = Action::RemoveApp { app: app.clone(), volumes: false };
            vec![if state.database(&app).is_some() { Change::Remove.of(&app, vec![remove]) } else { remove }]
        }
        Command::Rename => vec![Action::RenameApp { app, name: key("renamed").app, settings: Vec::new() }],
        Command::CancelDeployment => vec![Action::CancelDeployment { app }],
        Command::SteerDeployment => vec![
            Action::SetPaused { app: app.clone(), paused: true },
            Action::SetPaused { app: app.clone(), paused: false },
            Action::Promote { app: app.clone() },
            Action::SetTraffic { app, weights: [(ReleaseNumber(1), 1)].into() },
        ],
        Command::RemoveVolume => vec![Action::RemoveVolume { app, name: "data".into(), slot: None }],
        Command::Detach => vec![Change::Detach { app: key(apps::SHOP).app }.of(&app, Vec::new())],
        Command::Cordon => vec![set_mode(true, None)],
        Command::Drain => vec![set_mode(true, Some(true))],
        Command::Uncordon => vec![set_mode(false, Some(false))],
        Command::LowerQuota => vec![set_quota(Some(1))],
        Command::LiftQuota => vec![set_quota(None)],
        Command::Cancel => cancellations(state),
        Command::LoseNode => vec![
            Action::SetNodeStatus { node, status: NodeStatus::Down },
            Action::RemoveNode { node, leaving: false },
        ],
        Command::RecoverCluster => {
            vec![Action::Reincarnate { survivor: state.servers().next().map(|it| it.id) }]
        }
        Command::Housekeeping => housekeeping(state, node),
        Command::Import | Command::FillDisks => Vec::new(),
    }
}

/// Cancels the operations that can still be undone.
fn cancellations(state: &ClusterState) -> Vec<Action> {
    let request = Cancellation { by: "bob".into(), abandons: false };
    let cancellable = state.active_operations().filter(|it| it.is_advancing() && it.can_undo());
    let changes =
        cancellable.map(|mut it| transitions::cancel(state, &mut it, request.clone(), state.now).unwrap());
    changes.map(Action::ChangeSettings).collect()
}

fn housekeeping(state: &ClusterState, node: NodeId) -> Vec<Action> {
    let tenant = TenantName::default_tenant();
    let facts =
        NodeFacts { version: env!("CARGO_PKG_VERSION").into(), ..NodeFacts::plain(NodeId(99), "new") };
    let secret = SecretId { tenant: tenant.clone(), name: SecretName::new("other").unwrap() };
    let secret_hash = [1; 32];
    let token = |id: &str, kind| Token {
        id: id.into(),
        kind,
        secret_hash,
        created_at: state.now,
        created_by: "bob".into(),
        expires_at: None,
        uses_left: None,
        used: 0,
        grant: None,
        login_lifetime: None,
        sponsor: None,
        owners: Vec::new(),
        ended_sessions: Vec::new(),
        is_personal: false,
        ends_logins: false,
        trust: None,
        more_grants: Vec::new(),
    };
    let image = ImageRecord {
        digest: apps::image(0),
        size_bytes: 1,
        platform: "linux/amd64".into(),
        loaded_at: state.now,
        variants: Default::default(),
        provenance: None,
    };
    let request = RequestKey { consumer: key(apps::SHOP), provider: key(apps::WIKI), environment: None };
    let data_key = DataKey { id: state.data_key + 1, wrapped: apps::ciphertext(""), made_at: state.now };

    vec![
        Action::InitCluster { cluster_id: 1, timing: Default::default() },
        Action::RaiseFeatureLevel { level: state.feature_level },
        Action::CreateToken(token("join", TokenKind::Worker)),
        Action::CreateToken(token("login", TokenKind::Operator)),
        Action::Join {
            token: "join".into(),
            secret_hash,
            wish: Default::default(),
            facts: facts.clone(),
            may_rename: false,
        },
        Action::Login { token: "login".into(), secret_hash, operator: 1, name: "bob".into() },
        Action::RevokeToken { id: "login".into() },
        Action::NewIncarnation { node: facts.id },
        Action::RegisterNode(facts),
        Action::LabelNode { node, set: [("disk".into(), "ssd".into())].into(), remove: Vec::new() },
        Action::Maintain(Maintenance::SetKeysWrapped { node, is_wrapped: true }),
        Action::SetRecoveryKey { key: [2; 32] },
        apps::set_secret(state, secret.clone(), "other"),
        Action::RemoveSecret { id: secret.clone() },
        Action::GiveSetSecret {
            tenant: tenant.clone(),
            set: ConfigSetName::new("other").unwrap(),
            variable: "KEY".into(),
            secret: SecretRef::newest(secret.name),
        },
        Action::AddDataKey { key: data_key, replaces: state.data_key },
        Action::Reseal { items: Vec::new() },
        Action::RemoveConfigSet { tenant: tenant.clone(), set: ConfigSetName::new("other").unwrap() },
        Action::ChangeDependency {
            change: Box::new(change::Change::Withdraw { key: request }),
            values: Vec::new(),
        },
        Action::Audit(AuditBatch { entries: Vec::new() }),
        Action::ChangeSettings(state.expired_operations(state.now)),
        Action::Record { changes: vec![SettingChange::set("other", "")], notices: Vec::new() },
        Action::SetImage { tenant: tenant.clone(), name: "image".into(), image },
        Action::RemoveImage { tenant, name: "image".into() },
        Action::SetHolders { changes: Vec::new() },
        Action::Apply { term: 1, changes: Vec::new() },
        Action::Observe { node, reports: Vec::new() },
    ]
}
