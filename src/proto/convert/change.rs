//! Protobuf conversions for the scheduler's changes, and for the versions that they expect.

use super::reason::{message_from_wire, reasons_to_wire};
use super::scheduling::{preempt_from_wire, preempt_to_wire};
use super::{Error, Within, known, list, name, narrow, node_id, required};
use crate::v1;
use nodectl_model::command::{Change, ChangeKind, Expect};
use nodectl_model::ids::{AppKey, DeploymentId, InstanceId, ProcessName, ReleaseNumber};
use nodectl_model::reason::{Message, Topic};

impl From<&Change> for v1::Change {
    fn from(change: &Change) -> Self {
        v1::Change {
            expects: change.expects.iter().map(Into::into).collect(),
            kind: Some(change_kind_to_wire(&change.kind)),
        }
    }
}

impl TryFrom<v1::Change> for Change {
    type Error = Error;
    fn try_from(change: v1::Change) -> Result<Self, Error> {
        let kind = change.kind.ok_or_else(|| Error::unknown("kind", "is of an unknown kind"))?;
        Ok(Change { expects: list(change.expects, "expects")?, kind: change_kind_from_wire(kind)? })
    }
}

fn change_kind_to_wire(kind: &ChangeKind) -> v1::change::Kind {
    use v1::change::Kind;

    let stop = |instance: &InstanceId, reason: &Message| v1::StopInstance {
        instance: instance.0,
        reason: reason.to_string(),
        stated_reasons: reasons_to_wire(Topic::Cause, reason),
    };
    match kind {
        ChangeKind::Place { app, process, slot, release, generation, node, reason } => {
            Kind::Place(v1::Place {
                app: Some(app.into()),
                process: process.to_string(),
                slot: *slot,
                release: release.0,
                generation: *generation,
                node_id: node.to_string(),
                reason: reason.to_string(),
                stated_reasons: reasons_to_wire(Topic::Cause, reason),
            })
        }
        ChangeKind::Stop { instance, reason } => Kind::Stop(stop(instance, reason)),
        ChangeKind::Evict { instance, reason } => Kind::Evict(stop(instance, reason)),
        ChangeKind::Preempt { instance, by } => Kind::Preempt(preempt_to_wire(*instance, by)),
        ChangeKind::OpenPeriods { app, open } => {
            Kind::OpenPeriods(v1::OpenPeriods { app: Some(app.into()), open: open.iter().cloned().collect() })
        }
        ChangeKind::Forget { instance, reason } => {
            Kind::Forget(v1::ForgetInstance { instance: instance.0, reason: reason.clone() })
        }
        ChangeKind::EndDeployment { app, deployment, status, message } => {
            Kind::EndDeployment(v1::EndDeployment {
                app: Some(app.into()),
                deployment: deployment.0,
                status: v1::DeploymentStatus::from(*status).into(),
                message: message.to_string(),
                stated_reasons: reasons_to_wire(Topic::Deployment, message),
            })
        }
        ChangeKind::ForgetApp { app } => Kind::ForgetApp(v1::ForgetApp { app: Some(app.into()) }),
        ChangeKind::Advance { app, deployment, stage } => Kind::Advance(v1::Advance {
            app: Some(app.into()),
            deployment: deployment.0,
            stage: v1::Stage::from(*stage).into(),
        }),
        ChangeKind::Judged { app, deployment, judgement } => Kind::Judged(v1::Judged {
            app: Some(app.into()),
            deployment: deployment.0,
            judgement: Some(judgement.as_ref().into()),
        }),
        ChangeKind::Warn { app, deployment, warning, waived } => Kind::Warn(v1::DeploymentWarning {
            app: Some(app.into()),
            deployment: deployment.0,
            warning: warning.to_string(),
            stated_reasons: reasons_to_wire(Topic::Deployment, warning),
            waived: waived.as_ref().map(ToString::to_string),
        }),
        ChangeKind::AdoptPort { app, process, port, hash } => Kind::AdoptPort(v1::AdoptPort {
            app: Some(app.into()),
            process: process.to_string(),
            port: u32::from(*port),
            hash: hash.clone(),
        }),
        ChangeKind::ExtendWatch { app } => Kind::ExtendWatch(v1::ExtendWatch { app: Some(app.into()) }),
        ChangeKind::ShareRequests { app } => Kind::ShareRequests(v1::ShareRequests { app: Some(app.into()) }),
    }
}

fn change_kind_from_wire(kind: v1::change::Kind) -> Result<ChangeKind, Error> {
    use v1::change::Kind;

    Ok(match kind {
        Kind::Place(p) => ChangeKind::Place {
            app: required(p.app, "place.app")?,
            process: name(ProcessName::new(&p.process), "place.process")?,
            slot: p.slot,
            release: ReleaseNumber(p.release),
            generation: p.generation,
            node: node_id(&p.node_id, "place.node_id")?,
            reason: message_from_wire(Topic::Cause, p.reason, p.stated_reasons),
        },
        Kind::Stop(s) => ChangeKind::Stop {
            instance: InstanceId(s.instance),
            reason: message_from_wire(Topic::Cause, s.reason, s.stated_reasons),
        },
        Kind::Evict(s) => ChangeKind::Evict {
            instance: InstanceId(s.instance),
            reason: message_from_wire(Topic::Cause, s.reason, s.stated_reasons),
        },
        Kind::Preempt(p) => preempt_from_wire(p)?,
        Kind::OpenPeriods(p) => ChangeKind::OpenPeriods {
            app: required(p.app, "open_periods.app")?,
            open: p.open.into_iter().collect(),
        },
        Kind::Forget(f) => ChangeKind::Forget { instance: InstanceId(f.instance), reason: f.reason },
        Kind::EndDeployment(e) => ChangeKind::EndDeployment {
            app: required(e.app, "end_deployment.app")?,
            deployment: DeploymentId(e.deployment),
            status: known::<v1::DeploymentStatus>(e.status, "end_deployment.status")?.into(),
            message: message_from_wire(Topic::Deployment, e.message, e.stated_reasons),
        },
        Kind::ForgetApp(f) => ChangeKind::ForgetApp { app: required(f.app, "forget_app.app")? },
        Kind::Advance(a) => ChangeKind::Advance {
            app: required(a.app, "advance.app")?,
            deployment: DeploymentId(a.deployment),
            stage: known::<v1::Stage>(a.stage, "advance.stage")?.into(),
        },
        Kind::Judged(j) => ChangeKind::Judged {
            app: required(j.app, "judged.app")?,
            deployment: DeploymentId(j.deployment),
            judgement: Box::new(required(j.judgement, "judged.judgement")?),
        },
        Kind::Warn(w) => ChangeKind::Warn {
            app: required(w.app, "warn.app")?,
            deployment: DeploymentId(w.deployment),
            warning: message_from_wire(Topic::Deployment, w.warning, w.stated_reasons),
            waived: w.waived.map(|process| name(ProcessName::new(&process), "warn.waived")).transpose()?,
        },
        Kind::AdoptPort(a) => ChangeKind::AdoptPort {
            app: required(a.app, "adopt_port.app")?,
            process: name(ProcessName::new(&a.process), "adopt_port.process")?,
            port: narrow(a.port, "adopt_port.port")?,
            hash: a.hash,
        },
        Kind::ExtendWatch(e) => ChangeKind::ExtendWatch { app: required(e.app, "extend_watch.app")? },
        Kind::ShareRequests(s) => ChangeKind::ShareRequests { app: required(s.app, "share_requests.app")? },
    })
}

impl From<&Expect> for v1::Expect {
    fn from(expect: &Expect) -> Self {
        use v1::expect::Object;

        let (object, version) = match expect {
            Expect::App(key, version) => (Object::App(key.into()), version),
            Expect::Instance(id, version) => (Object::Instance(id.0), version),
            Expect::Node(id, version) => (Object::NodeId(id.to_string()), version),
            Expect::Deployment(key, id, version) => {
                (Object::Deployment(v1::DeploymentKey { app: Some(key.into()), id: id.0 }), version)
            }
        };
        v1::Expect { version: *version, object: Some(object) }
    }
}

impl TryFrom<v1::Expect> for Expect {
    type Error = Error;
    fn try_from(expect: v1::Expect) -> Result<Self, Error> {
        use v1::expect::Object;

        let version = expect.version;
        Ok(match expect.object.ok_or_else(|| Error::unknown("object", "is of an unknown kind"))? {
            Object::App(key) => Expect::App(AppKey::try_from(key).within("app")?, version),
            Object::Instance(id) => Expect::Instance(InstanceId(id), version),
            Object::NodeId(id) => Expect::Node(node_id(&id, "node_id")?, version),
            Object::Deployment(d) => {
                Expect::Deployment(required(d.app, "deployment.app")?, DeploymentId(d.id), version)
            }
        })
    }
}
