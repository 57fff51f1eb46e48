//! Cluster events, kept in a bounded ring buffer next to the state so that watchers can resume.

use super::command::Action;
use super::ids::{AppKey, InstanceId, NodeId, TenantName};
use super::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Clone, Debug, Eq)]
pub struct Event {
    /// The command's log index and the position among its events. Together they form the resume cursor.
    pub index: u64,
    pub sub: u32,
    pub at: Timestamp,
    pub kind: EventKind,
    pub app: Option<AppKey>,
    pub instance: Option<InstanceId>,
    /// `shop/web.3`, kept since the instance may be gone when the event is read.
    pub target: String,
    pub node: Option<NodeId>,
    pub message: String,
    /// The tenant of an image, secret or config set, unless it is the default one.
    pub tenant: Option<TenantName>,
    /// `None` for an event that was stored or sent only as text.
    pub fact: Option<Fact>,
}

/// The content of an event as data, for rules that would otherwise read its message. It is stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum Fact {
    DeployBegan {
        release: u64,
    },
    /// A revert is a failure, and a cancellation is not.
    DeployEnded {
        has_failed: bool,
    },
    VariablesChanged,
    Renamed,
    /// An operator set the counts of these processes.
    Scaled {
        counts: BTreeMap<String, u32>,
    },
    RemovalBegan,

    InstanceReady,
    /// The instance runs, but fails its health check.
    InstanceUnready {
        is_port_closed: bool,
    },
    /// The process exited or got a signal, rather than being restarted for its health.
    InstanceDied,
    InstancePreempted,

    VolumeCreated,
    /// A backup, or other work on backups that leaves the volume as it is.
    VolumeBackedUp,

    NodeJoined,
    NodeUp {
        is_draining: bool,
    },
    NodeDown,
    NodeStopping,
    /// `name` is that of a [`Kind`](crate::cluster::condition::Kind).
    ConditionBegan {
        name: String,
    },
    ConditionEnded {
        name: String,
    },

    RunBegan {
        number: u64,
    },
    RunEnded {
        number: u64,
        has_failed: bool,
    },

    /// Rules give `incident` its meaning. For `certificate-expiry`, 1 stands for a certificate that has expired.
    AlertFiring {
        rule: String,
        incident: u64,
    },
    AlertResolved {
        rule: String,
    },

    SwitchoverBegan,
    SwitchoverAbandoned,
    FailoverBegan,
    DatabaseDown,
    PrimaryChosen,
    StandbyAdded,
    MemberDiskFull {
        slot: u32,
    },
    MemberDiskFreed {
        slot: u32,
    },

    /// Nothing that a rule needs, or a fact of a later version.
    #[serde(other)]
    Other,
}

/// Ignores the fact, which restates the message and which snapshots do not keep.
impl PartialEq for Event {
    fn eq(&self, other: &Self) -> bool {
        let Self { index, sub, at, kind, app, instance, target, node, message, tenant, fact: _ } = self;
        (index, sub, at, kind, app) == (&other.index, &other.sub, &other.at, &other.kind, &other.app)
            && (instance, target, node) == (&other.instance, &other.target, &other.node)
            && (message, tenant) == (&other.message, &other.tenant)
    }
}

impl Event {
    /// Adds the fact that the message describes.
    pub(crate) fn stating(&mut self, fact: Fact) -> &mut Self {
        self.fact = Some(fact);
        self
    }

    /// `None` for an event of the whole cluster.
    pub fn owning_tenant(&self) -> Option<TenantName> {
        let is_of_tenant = matches!(
            self.kind,
            EventKind::ImageChanged | EventKind::SecretChanged | EventKind::ConfigChanged
        );
        let named = self.app.as_ref().map(|app| &app.tenant).or(self.tenant.as_ref());
        named.cloned().or_else(|| is_of_tenant.then(TenantName::default_tenant))
    }
}

/// The value of [`Event::tenant`] for the events of `action`.
pub(super) fn shared_tenant(action: &Action) -> Option<TenantName> {
    let tenant = match action {
        Action::SetImage { tenant, .. }
        | Action::RemoveImage { tenant, .. }
        | Action::GiveSetSecret { tenant, .. }
        | Action::RemoveConfigSet { tenant, .. } => tenant,
        Action::SetConfig { key, .. } => &key.tenant,
        Action::SetSecret { id, .. } | Action::RemoveSecret { id } => &id.tenant,
        Action::Record { changes, .. } => {
            return crate::stack::changed_tenant(changes).filter(|tenant| !tenant.is_default());
        }
        _ => return None,
    };
    (!tenant.is_default()).then(|| tenant.clone())
}

/// An event that a command asks for; `apply` gives it a position and a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub kind: EventKind,
    /// The scheduler plans this app again.
    pub app: Option<AppKey>,
    pub target: String,
    pub node: Option<NodeId>,
    pub message: String,
    /// `None` if no rule needs one. Since level 7.
    pub fact: Option<Fact>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    Deployed,
    /// A new stage, a canary verdict or an operator's action.
    DeploymentAdvanced,
    DeploymentEnded,
    /// The traffic split between releases changed.
    TrafficChanged,
    Scaled,
    Restarted,
    Stopped,
    Started,
    Removed,
    InstancePlaced,
    InstanceStopping,
    InstancePhase,
    InstanceGone,
    NodeChanged,
    ImageChanged,
    VolumeChanged,
    AccessChanged,
    ConfigChanged,
    SecretChanged,
    Job,
    Uptest,
    Alert,
    /// A change of a database's members or their roles.
    Database,
}

impl EventKind {
    pub const ALL: [EventKind; 23] = [
        EventKind::Deployed,
        EventKind::DeploymentAdvanced,
        EventKind::DeploymentEnded,
        EventKind::TrafficChanged,
        EventKind::Scaled,
        EventKind::Restarted,
        EventKind::Stopped,
        EventKind::Started,
        EventKind::Removed,
        EventKind::InstancePlaced,
        EventKind::InstanceStopping,
        EventKind::InstancePhase,
        EventKind::InstanceGone,
        EventKind::NodeChanged,
        EventKind::ImageChanged,
        EventKind::VolumeChanged,
        EventKind::AccessChanged,
        EventKind::ConfigChanged,
        EventKind::SecretChanged,
        EventKind::Job,
        EventKind::Uptest,
        EventKind::Alert,
        EventKind::Database,
    ];

    /// The inverse of `as_str`; `None` for a name that this version doesn't know.
    pub fn from_name(name: &str) -> Option<EventKind> {
        EventKind::ALL.into_iter().find(|kind| kind.as_str() == name)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            EventKind::Deployed => "deployed",
            EventKind::DeploymentAdvanced => "deployment-advanced",
            EventKind::DeploymentEnded => "deployment-ended",
            EventKind::TrafficChanged => "traffic-changed",
            EventKind::Scaled => "scaled",
            EventKind::Restarted => "restarted",
            EventKind::Stopped => "stopped",
            EventKind::Started => "started",
            EventKind::Removed => "removed",
            EventKind::InstancePlaced => "instance-placed",
            EventKind::InstanceStopping => "instance-stopping",
            EventKind::InstancePhase => "instance-phase",
            EventKind::InstanceGone => "instance-gone",
            EventKind::NodeChanged => "node-changed",
            EventKind::ImageChanged => "image-changed",
            EventKind::VolumeChanged => "volume-changed",
            EventKind::AccessChanged => "access-changed",
            EventKind::ConfigChanged => "config-changed",
            EventKind::SecretChanged => "secret-changed",
            EventKind::Job => "job",
            EventKind::Uptest => "uptest",
            EventKind::Alert => "alert",
            EventKind::Database => "database",
        }
    }
}

/// The last events, oldest first.
#[derive(Clone, Debug, Default)]
pub struct EventRing {
    events: imbl::Vector<Arc<Event>>,
}

/// A few hours of a busy cluster; about a megabyte at 300 bytes per event.
const KEPT: usize = 4096;

impl EventRing {
    pub fn push(&mut self, event: Event) {
        if self.events.len() >= KEPT {
            self.events.pop_front();
        }
        self.events.push_back(Arc::new(event));
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Event>> {
        self.events.iter()
    }

    /// Events after (index, sub), oldest first.
    pub fn after(&self, index: u64, sub: u32) -> impl Iterator<Item = &Arc<Event>> {
        let start = self.events.iter().rposition(|e| (e.index, e.sub) <= (index, sub)).map_or(0, |p| p + 1);
        self.events.iter().skip(start)
    }

    /// Whether events after (index, sub) may have been evicted, so that resuming there leaves a gap. A ring
    /// that is not full has evicted none. For the last evicted event this is a false positive.
    pub fn forgot_after(&self, index: u64, sub: u32) -> bool {
        self.events.len() >= KEPT && self.events.front().is_some_and(|e| (index, sub) < (e.index, e.sub))
    }
}
