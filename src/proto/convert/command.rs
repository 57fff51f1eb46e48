//! Protobuf conversions for log commands.

use super::cluster::members::hash;
use super::config::{reads_from_wire, reads_to_wire, set_config_to_wire, set_config_values};
use super::secret::{items_from_wire, items_to_wire};
use super::spec::autoscale::{resume_from_wire, resume_to_wire};
use super::trial::{weights_from_wire, weights_to_wire};
use super::{
    Error, Within, counts_from_wire, counts_to_wire, digest, hex_u128, known, list, ms, name, node_id,
    required, timestamp,
};
use crate::v1;
use nodectl_model::command::{Action, Command, HolderChange, Report};
use nodectl_model::ids::{ConfigSetName, InstanceId, ProcessName, ReleaseNumber, TenantName};
use nodectl_model::operation::Actor;
use std::sync::Arc;
use v1::command::Action as Wire;

impl From<&Command> for v1::Command {
    fn from(command: &Command) -> Self {
        v1::Command {
            at_ms: ms(command.at),
            by: command.by.clone(),
            call: command.call.as_ref().map(Into::into),
            action: Some(action_to_wire(&command.action)),
            audit_entries: command.audit.as_ref().map(Into::into),
            request_key: command.request_key.clone(),
            actor: command.actor.clone().map(|Actor { operation }| v1::CommandActor { operation }),
        }
    }
}

impl TryFrom<v1::Command> for Command {
    type Error = Error;
    fn try_from(command: v1::Command) -> Result<Self, Error> {
        let action = command.action.ok_or_else(|| Error::unknown("action", "is of an unknown kind"))?;
        Ok(Command {
            at: timestamp(command.at_ms),
            by: command.by,
            call: command.call.map(Into::into),
            action: action_from_wire(action)?,
            audit: command.audit_entries.map(TryInto::try_into).transpose().within("audit_entries")?,
            request_key: command.request_key,
            actor: command.actor.map(|v1::CommandActor { operation }| Actor { operation }),
        })
    }
}

pub(super) fn steps_to_wire(steps: &[Action]) -> Vec<v1::Command> {
    let step =
        |action: &Action| v1::Command { action: Some(action_to_wire(action)), ..v1::Command::default() };
    steps.iter().map(step).collect()
}

pub(super) fn steps_from_wire(steps: Vec<v1::Command>) -> Result<Vec<Action>, Error> {
    let unknown = || Error::unknown("steps", "has an action of an unknown kind");
    steps.into_iter().map(|step| action_from_wire(step.action.ok_or_else(unknown)?)).collect()
}

pub(super) fn action_to_wire(action: &Action) -> Wire {
    match action {
        Action::InitCluster { cluster_id, timing } => Wire::InitCluster(v1::InitCluster {
            cluster_id: format!("{cluster_id:032x}"),
            timing: v1::Timing::from(*timing).into(),
        }),
        Action::RaiseFeatureLevel { level } => Wire::RaiseFeatureLevel(*level),
        Action::Maintain(action) => Wire::Maintain(action.into()),
        Action::CreateToken(token) => Wire::CreateToken(token.into()),
        Action::RevokeToken { id } => Wire::RevokeToken(v1::RevokeToken { id: id.clone() }),
        Action::Join { token, secret_hash, wish: requested_role, facts, may_rename } => {
            Wire::Join(v1::JoinNode {
                token_id: token.clone(),
                secret_hash: bytes::Bytes::copy_from_slice(secret_hash),
                wish: v1::Wish::from(*requested_role).into(),
                facts: Some(facts.into()),
                may_rename: *may_rename,
            })
        }
        Action::Login { token, secret_hash, operator, name } => Wire::Login(v1::Login {
            token_id: token.clone(),
            secret_hash: bytes::Bytes::copy_from_slice(secret_hash),
            operator_id: format!("{operator:032x}"),
            name: name.clone(),
        }),
        Action::NewIncarnation { node } => {
            Wire::NewIncarnation(v1::NewIncarnation { node_id: node.to_string() })
        }
        Action::RemoveNode { node, leaving } => {
            Wire::RemoveNode(v1::RemoveNode { node_id: node.to_string(), leaving: *leaving })
        }
        Action::SetRecoveryKey { key } => {
            Wire::SetRecoveryKey(v1::SetRecoveryKey { key: bytes::Bytes::copy_from_slice(key) })
        }
        Action::Reincarnate { survivor } => {
            Wire::Reincarnate(v1::Reincarnate { survivor_node_id: survivor.map(|id| id.to_string()) })
        }
        Action::RegisterNode(facts) => Wire::RegisterNode(facts.into()),
        Action::SetNodeMode { node, cordoned, draining, drain_deadline, drain_parallel } => {
            Wire::SetNodeMode(v1::SetNodeMode {
                node_id: node.to_string(),
                cordoned: *cordoned,
                draining: *draining,
                drain_deadline_ms: drain_deadline.map(ms),
                drain_parallel: *drain_parallel,
            })
        }
        Action::SetNodeStatus { node, status } => Wire::SetNodeStatus(v1::SetNodeStatus {
            node_id: node.to_string(),
            status: v1::NodeStatus::from(*status).into(),
        }),
        Action::LabelNode { node, set, remove } => Wire::LabelNode(v1::LabelNode {
            node_id: node.to_string(),
            set: set.clone(),
            remove: remove.clone(),
        }),
        Action::Deploy { app, image, image_name, spec, hash, force, reset_scale, reads } => {
            // Where none of it was ever set, a server that knows nothing of configs decides the same.
            let has_read = reads.values().any(|modified| *modified != 0);
            let is_merged = spec.config.is_some() || has_read || !spec.all_secrets().is_empty();
            let kind = if is_merged { Wire::DeployMerged } else { Wire::Deploy };
            kind(v1::Deploy {
                app: Some(app.into()),
                image_digest: image.to_string(),
                image_name: image_name.clone(),
                spec: Some((&**spec).into()),
                hash: hash.clone(),
                force: *force,
                reset_scale: *reset_scale,
                reads: reads_to_wire(reads),
            })
        }
        Action::Rollback { app, release, force } => {
            Wire::Rollback(v1::Rollback { app: Some(app.into()), release: release.0, force: *force })
        }
        Action::Scale { app, counts } => {
            Wire::Scale(v1::Scale { app: Some(app.into()), counts: counts_to_wire(counts) })
        }
        Action::Restart { app, process, slot } => Wire::Restart(v1::Restart {
            app: Some(app.into()),
            process: process.as_ref().map(ToString::to_string),
            slot: *slot,
        }),
        Action::SetSuspended { app, operation, suspended } => Wire::SetSuspended(v1::SetSuspended {
            app: Some(app.into()),
            operation: operation.clone(),
            suspended: *suspended,
        }),
        Action::SetStopped { app, stopped } => {
            Wire::SetStopped(v1::SetStopped { app: Some(app.into()), stopped: *stopped })
        }
        Action::RemoveApp { app, volumes } => {
            Wire::RemoveApp(v1::RemoveApp { app: Some(app.into()), volumes: *volumes })
        }
        Action::CancelDeployment { app } => {
            Wire::CancelDeployment(v1::CancelDeployment { app: Some(app.into()) })
        }
        Action::ChangeTenant(change) => Wire::ChangeTenant(change.into()),
        Action::Audit(batch) => Wire::Audit(batch.into()),
        Action::Autoscale(decisions) => {
            Wire::Autoscale(v1::ScalingDecisions { decisions: decisions.iter().map(Into::into).collect() })
        }
        Action::ResumeAutoscaling { app, processes } => {
            Wire::ResumeAutoscaling(resume_to_wire(app, processes))
        }
        Action::Promote { app } => Wire::Promote(v1::Promote { app: Some(app.into()) }),
        Action::SetPaused { app, paused } => {
            Wire::SetPaused(v1::SetPaused { app: Some(app.into()), paused: *paused })
        }
        Action::SetTraffic { app, weights } => {
            Wire::SetTraffic(v1::SetTraffic { app: Some(app.into()), weights: weights_to_wire(weights) })
        }
        Action::SetConfig { key, values } => Wire::SetConfig(set_config_to_wire(key, values)),
        Action::RenameApp { app, name, settings } => Wire::RenameApp(v1::RenameApp {
            app: Some(app.into()),
            name: name.to_string(),
            settings: settings.iter().map(Into::into).collect(),
        }),
        Action::GiveSecret { app, variable, secret } => Wire::GiveSecret(v1::GiveSecret {
            app: Some(app.into()),
            variable: variable.clone(),
            secret: Some(secret.into()),
        }),
        Action::GiveSetSecret { tenant, set, variable, secret } => Wire::GiveSetSecret(v1::GiveSetSecret {
            tenant: tenant.to_string(),
            set: set.to_string(),
            variable: variable.clone(),
            secret: Some(secret.into()),
        }),
        Action::RemoveConfigSet { tenant, set } => {
            Wire::RemoveConfigSet(v1::RemoveConfigSet { tenant: tenant.to_string(), set: set.to_string() })
        }
        Action::AddDataKey { key, replaces } => {
            Wire::AddDataKey(v1::AddDataKey { key: Some(key.into()), replaces: *replaces })
        }
        Action::SetSecret { id, version, sealed } => Wire::SetSecret(v1::SetSecret {
            id: Some(id.into()),
            version: *version,
            sealed: Some(sealed.into()),
        }),
        Action::RemoveSecret { id } => Wire::RemoveSecret(v1::RemoveSecret { id: Some(id.into()) }),
        Action::Reseal { items } => Wire::Reseal(v1::Reseal { items: items_to_wire(items) }),
        Action::ChangeDependency { change, values } => Wire::ChangeDependency(v1::ChangeDependency {
            change_json: serde_json::to_string(change).expect("a change serializes to JSON"),
            values: items_to_wire(values),
        }),
        Action::Record { changes, notices } => Wire::Record(v1::RecordDecision {
            changes: changes.iter().map(Into::into).collect(),
            notices: notices.iter().map(Into::into).collect(),
        }),
        Action::ChangeSettings(changes) => {
            Wire::ChangeSettings(v1::ChangeSettings { changes: changes.iter().map(Into::into).collect() })
        }
        Action::SetImage { tenant, name, image } => Wire::SetImage(v1::SetImage {
            tenant: tenant.to_string(),
            name: name.clone(),
            image: Some(image.into()),
        }),
        Action::RemoveImage { tenant, name } => {
            Wire::RemoveImage(v1::RemoveImage { tenant: tenant.to_string(), name: name.clone() })
        }
        Action::SetHolders { changes } => {
            Wire::SetHolders(v1::SetHolders { changes: changes.iter().map(Into::into).collect() })
        }
        Action::RemoveVolume { app, name, slot } => {
            Wire::RemoveVolume(v1::RemoveVolume { app: Some(app.into()), name: name.clone(), slot: *slot })
        }
        Action::Transaction { reads, steps } => {
            Wire::Transaction(v1::Transaction { reads: reads_to_wire(reads), steps: steps_to_wire(steps) })
        }
        Action::ChangeDatabase { app, change, steps } => {
            Wire::ChangeDatabase(super::database::change_to_wire(app, change, steps))
        }
        Action::Apply { term, changes } => {
            Wire::Apply(v1::ApplyChanges { term: *term, changes: changes.iter().map(Into::into).collect() })
        }
        Action::Observe { node, reports } => Wire::Observe(v1::Observe {
            node_id: node.to_string(),
            reports: reports.iter().map(Into::into).collect(),
        }),
    }
}

pub(super) fn action_from_wire(action: Wire) -> Result<Action, Error> {
    Ok(match action {
        Wire::InitCluster(a) => Action::InitCluster {
            cluster_id: hex_u128(&a.cluster_id, "init_cluster.cluster_id")?,
            timing: known::<v1::Timing>(a.timing, "init_cluster.timing")?.into(),
        },
        Wire::RaiseFeatureLevel(level) if level > nodectl_model::cluster::features::NEWEST => {
            return Err(Error::unknown("raise_feature_level", "is higher than this version supports"));
        }
        Wire::RaiseFeatureLevel(level) => Action::RaiseFeatureLevel { level },
        Wire::Maintain(action) => Action::Maintain(action.try_into().within("maintain")?),
        Wire::CreateToken(token) => Action::CreateToken(token.try_into().within("create_token")?),
        Wire::RevokeToken(a) => Action::RevokeToken { id: a.id },
        Wire::Join(a) => Action::Join {
            token: a.token_id,
            secret_hash: hash(&a.secret_hash, "join.secret_hash")?,
            wish: known::<v1::Wish>(a.wish, "join.wish")?.into(),
            facts: required(a.facts, "join.facts")?,
            may_rename: a.may_rename,
        },
        Wire::Login(a) => Action::Login {
            token: a.token_id,
            secret_hash: hash(&a.secret_hash, "login.secret_hash")?,
            operator: hex_u128(&a.operator_id, "login.operator_id")?,
            name: a.name,
        },
        Wire::SetRecoveryKey(a) => Action::SetRecoveryKey { key: hash(&a.key, "set_recovery_key.key")? },
        Wire::Reincarnate(a) => {
            let survivor = a.survivor_node_id.as_deref();
            let survivor = survivor.map(|id| node_id(id, "reincarnate.survivor_node_id")).transpose()?;
            Action::Reincarnate { survivor }
        }
        Wire::NewIncarnation(a) => {
            Action::NewIncarnation { node: node_id(&a.node_id, "new_incarnation.node_id")? }
        }
        Wire::RemoveNode(a) => {
            Action::RemoveNode { node: node_id(&a.node_id, "remove_node.node_id")?, leaving: a.leaving }
        }
        Wire::RegisterNode(facts) => Action::RegisterNode(facts.try_into().within("register_node")?),
        Wire::SetNodeMode(a) => Action::SetNodeMode {
            node: node_id(&a.node_id, "set_node_mode.node_id")?,
            cordoned: a.cordoned,
            draining: a.draining,
            drain_deadline: a.drain_deadline_ms.map(timestamp),
            drain_parallel: a.drain_parallel,
        },
        Wire::SetNodeStatus(a) => Action::SetNodeStatus {
            node: node_id(&a.node_id, "set_node_status.node_id")?,
            status: known::<v1::NodeStatus>(a.status, "set_node_status.status")?.into(),
        },
        Wire::LabelNode(a) => Action::LabelNode {
            node: node_id(&a.node_id, "label_node.node_id")?,
            set: a.set,
            remove: a.remove,
        },
        Wire::Deploy(a) => deploy(a).within("deploy")?,
        Wire::DeployMerged(a) => deploy(a).within("deploy_merged")?,
        Wire::SetConfig(a) => Action::SetConfig {
            key: required(a.key, "set_config.key")?,
            values: set_config_values(a.set, a.unset),
        },
        Wire::AddDataKey(a) => {
            Action::AddDataKey { key: required(a.key, "add_data_key.key")?, replaces: a.replaces }
        }
        Wire::SetSecret(a) => Action::SetSecret {
            id: required(a.id, "set_secret.id")?,
            version: a.version,
            sealed: required(a.sealed, "set_secret.sealed")?,
        },
        Wire::RemoveSecret(a) => Action::RemoveSecret { id: required(a.id, "remove_secret.id")? },
        Wire::Reseal(a) => Action::Reseal { items: items_from_wire(a.items).within("reseal")? },
        Wire::ChangeDependency(a) => Action::ChangeDependency {
            change: serde_json::from_str(&a.change_json)
                .map_err(|error| Error::unknown("change_dependency.change_json", error.to_string()))?,
            values: items_from_wire(a.values).within("change_dependency")?,
        },
        Wire::Record(a) => Action::Record {
            changes: list(a.changes, "record.changes")?,
            notices: list(a.notices, "record.notices")?,
        },
        Wire::ChangeSettings(a) => Action::ChangeSettings(list(a.changes, "change_settings.changes")?),
        Wire::RenameApp(a) => Action::RenameApp {
            app: required(a.app, "rename_app.app")?,
            name: name(nodectl_model::ids::AppName::new(&a.name), "rename_app.name")?,
            settings: list(a.settings, "rename_app.settings")?,
        },
        Wire::GiveSecret(a) => Action::GiveSecret {
            app: required(a.app, "give_secret.app")?,
            variable: a.variable,
            secret: required(a.secret, "give_secret.secret")?,
        },
        Wire::GiveSetSecret(a) => Action::GiveSetSecret {
            tenant: name(TenantName::new(&a.tenant), "give_set_secret.tenant")?,
            set: name(ConfigSetName::new(&a.set), "give_set_secret.set")?,
            variable: a.variable,
            secret: required(a.secret, "give_set_secret.secret")?,
        },
        Wire::RemoveConfigSet(a) => Action::RemoveConfigSet {
            tenant: name(TenantName::new(&a.tenant), "remove_config_set.tenant")?,
            set: name(ConfigSetName::new(&a.set), "remove_config_set.set")?,
        },
        Wire::Rollback(a) => Action::Rollback {
            app: required(a.app, "rollback.app")?,
            release: ReleaseNumber(a.release),
            force: a.force,
        },
        Wire::Scale(a) => Action::Scale {
            app: required(a.app, "scale.app")?,
            counts: counts_from_wire(a.counts, "scale.counts")?,
        },
        Wire::Restart(a) => Action::Restart {
            app: required(a.app, "restart.app")?,
            process: a.process.map(|p| name(ProcessName::new(&p), "restart.process")).transpose()?,
            slot: a.slot,
        },
        Wire::SetSuspended(a) => Action::SetSuspended {
            app: required(a.app, "set_suspended.app")?,
            operation: a.operation,
            suspended: a.suspended,
        },
        Wire::SetStopped(a) => {
            Action::SetStopped { app: required(a.app, "set_stopped.app")?, stopped: a.stopped }
        }
        Wire::RemoveApp(a) => {
            Action::RemoveApp { app: required(a.app, "remove_app.app")?, volumes: a.volumes }
        }
        Wire::RemoveVolume(a) => {
            Action::RemoveVolume { app: required(a.app, "remove_volume.app")?, name: a.name, slot: a.slot }
        }
        Wire::CancelDeployment(a) => {
            Action::CancelDeployment { app: required(a.app, "cancel_deployment.app")? }
        }
        Wire::ChangeTenant(a) => Action::ChangeTenant(a.try_into().within("change_tenant")?),
        Wire::Audit(a) => Action::Audit(a.try_into().within("audit")?),
        Wire::Autoscale(a) => Action::Autoscale(list(a.decisions, "autoscale.decisions")?),
        Wire::ResumeAutoscaling(a) => resume_from_wire(a).within("resume_autoscaling")?,
        Wire::Promote(a) => Action::Promote { app: required(a.app, "promote.app")? },
        Wire::SetPaused(a) => Action::SetPaused { app: required(a.app, "set_paused.app")?, paused: a.paused },
        Wire::SetTraffic(a) => Action::SetTraffic {
            app: required(a.app, "set_traffic.app")?,
            weights: weights_from_wire(a.weights),
        },
        Wire::SetImage(a) => Action::SetImage {
            tenant: name(TenantName::new(&a.tenant), "set_image.tenant")?,
            name: a.name,
            image: required(a.image, "set_image.image")?,
        },
        Wire::RemoveImage(a) => Action::RemoveImage {
            tenant: name(TenantName::new(&a.tenant), "remove_image.tenant")?,
            name: a.name,
        },
        Wire::SetHolders(a) => Action::SetHolders { changes: list(a.changes, "set_holders.changes")? },
        Wire::Transaction(a) => Action::Transaction {
            reads: reads_from_wire(a.reads).within("transaction")?,
            steps: steps_from_wire(a.steps).within("transaction")?,
        },
        Wire::ChangeDatabase(a) => super::database::change_from_wire(a).within("change_database")?,
        Wire::Apply(a) => Action::Apply { term: a.term, changes: list(a.changes, "apply.changes")? },
        Wire::Observe(a) => Action::Observe {
            node: node_id(&a.node_id, "observe.node_id")?,
            reports: list(a.reports, "observe.reports")?,
        },
    })
}

fn deploy(a: v1::Deploy) -> Result<Action, Error> {
    Ok(Action::Deploy {
        app: required(a.app, "app")?,
        image: digest(&a.image_digest, "image_digest")?,
        image_name: a.image_name,
        spec: Arc::new(required(a.spec, "spec")?),
        hash: a.hash,
        force: a.force,
        reset_scale: a.reset_scale,
        reads: reads_from_wire(a.reads)?,
    })
}

impl From<&HolderChange> for v1::HolderChange {
    fn from(change: &HolderChange) -> Self {
        v1::HolderChange {
            image_digest: change.image.to_string(),
            add_node_ids: change.add.iter().map(ToString::to_string).collect(),
            remove_node_ids: change.remove.iter().map(ToString::to_string).collect(),
        }
    }
}

impl TryFrom<v1::HolderChange> for HolderChange {
    type Error = Error;
    fn try_from(change: v1::HolderChange) -> Result<Self, Error> {
        let ids =
            |ids: Vec<String>, field: &str| ids.iter().map(|id| node_id(id, field)).collect::<Result<_, _>>();
        Ok(HolderChange {
            image: digest(&change.image_digest, "image_digest")?,
            add: ids(change.add_node_ids, "add_node_ids")?,
            remove: ids(change.remove_node_ids, "remove_node_ids")?,
        })
    }
}

impl From<&Report> for v1::Report {
    fn from(report: &Report) -> Self {
        v1::Report { instance: report.instance.0, observed: Some((&report.observed).into()) }
    }
}

impl TryFrom<v1::Report> for Report {
    type Error = Error;
    fn try_from(report: v1::Report) -> Result<Self, Error> {
        Ok(Report { instance: InstanceId(report.instance), observed: required(report.observed, "observed")? })
    }
}
