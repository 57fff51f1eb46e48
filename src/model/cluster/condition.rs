//! Conditions: the one list of cluster problems that `cluster show`, `why`, metrics and alerts show.
//!
//! Some are findings, which a node or the leader observes and stores in the node's record; each
//! change of those is an event. The rest are derived from the state by [`ClusterState::conditions`].
//! A lost quorum cannot be stored, so the server that notices it adds [`Condition::quorum_lost`].

use super::node_event;
use crate::app::volume::copies::program;
use crate::app::volume::{VolumeKey, start_failure};
use crate::apply::Effects;
use crate::cluster::node::{Node, NodeStatus};
use crate::command::{Rejection, Reply};
use crate::event::Fact;
use crate::finding::{Finding, Level, Means};
use crate::ids::{AppKey, Digest, NodeId, NodeName, RaftId};
use crate::instance::Phase;
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Stored observations about a node. Each text continues the sentence "node NAME ...". It must not
/// contain changing measurements, because every change is a log entry.
pub type Findings = BTreeMap<Kind, String>;

/// Precedes the names of volumes at the end of a finding of disk pressure. They may be of any tenant.
pub const LARGEST_VOLUMES: &str = "; its largest volumes: ";
/// Precedes the names of instances with large writable layers, in the same finding.
pub const LARGEST_LAYERS: &str = "; its largest writable layers: ";
/// Precedes the instances that a node has stopped at its disk floor.
pub const WRITERS: &str = "; the cause: ";

/// The position from which a message about a disk names the apps of any tenant.
pub fn disk_users_start(message: &str) -> Option<usize> {
    [LARGEST_VOLUMES, LARGEST_LAYERS, WRITERS].iter().filter_map(|separator| message.find(separator)).min()
}

/// The source of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observer {
    Node,
    Leader,
}

/// In order of severity, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    QuorumLost,
    NodeDown,
    NodeUnreachable,
    ImageUnavailable,
    VolumeStranded,
    VolumeMissing,
    AddressUnavailable,
    DiskFull,
    DiskFloor,
    LinkBlocked,
    NodeFlapping,
    ServerBehind,
    AddressChanged,
    PortUnavailable,
    ContainerNetwork,
    NoUserNamespaces,
    OutsideServiceFailing,
    DnsFailing,
    NotifyFailing,
    BackupStoreFailing,
    AcmeFailing,
    SignInFailing,
    ReceiverFailing,
    LogSinkFailing,
    RepositoryFailing,
    CommitStatusFailing,
    BuildFailed,
    DiskPressure,
    MemoryPressure,
    DuplicateIdentity,
    KeysNotWrapped,
    ClockSkew,
    Rehearsal,
}

impl Kind {
    pub const ALL: [Kind; 33] = [
        Kind::QuorumLost,
        Kind::NodeDown,
        Kind::NodeUnreachable,
        Kind::ImageUnavailable,
        Kind::VolumeStranded,
        Kind::LinkBlocked,
        Kind::NoUserNamespaces,
        Kind::DiskPressure,
        Kind::DuplicateIdentity,
        Kind::ClockSkew,
        Kind::VolumeMissing,
        Kind::OutsideServiceFailing,
        Kind::DnsFailing,
        Kind::NotifyFailing,
        Kind::BackupStoreFailing,
        Kind::AcmeFailing,
        Kind::SignInFailing,
        Kind::ReceiverFailing,
        Kind::LogSinkFailing,
        Kind::RepositoryFailing,
        Kind::CommitStatusFailing,
        Kind::BuildFailed,
        Kind::AddressUnavailable,
        Kind::NodeFlapping,
        Kind::AddressChanged,
        Kind::PortUnavailable,
        Kind::MemoryPressure,
        Kind::DiskFull,
        Kind::DiskFloor,
        Kind::ServerBehind,
        Kind::ContainerNetwork,
        Kind::KeysNotWrapped,
        Kind::Rehearsal,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Kind::QuorumLost => "quorum-lost",
            Kind::NodeDown => "node-down",
            Kind::NodeUnreachable => "node-unreachable",
            Kind::ImageUnavailable => "image-unavailable",
            Kind::VolumeStranded => "volume-stranded",
            Kind::VolumeMissing => "volume-missing",
            Kind::AddressUnavailable => "address-unavailable",
            Kind::LinkBlocked => "link-blocked",
            Kind::NodeFlapping => "node-flapping",
            Kind::AddressChanged => "address-changed",
            Kind::PortUnavailable => "port-unavailable",
            Kind::ContainerNetwork => "container-network",
            Kind::NoUserNamespaces => "no-user-namespaces",
            Kind::OutsideServiceFailing => "outside-service-failing",
            Kind::DnsFailing => "dns-failing",
            Kind::NotifyFailing => "notify-failing",
            Kind::BackupStoreFailing => "backup-store-failing",
            Kind::AcmeFailing => "acme-failing",
            Kind::SignInFailing => "sign-in-failing",
            Kind::ReceiverFailing => "receiver-failing",
            Kind::LogSinkFailing => "log-sink-failing",
            Kind::RepositoryFailing => "repository-failing",
            Kind::CommitStatusFailing => "commit-status-failing",
            Kind::BuildFailed => "build-failed",
            Kind::DiskPressure => "disk-pressure",
            Kind::DiskFull => "disk-full",
            Kind::DiskFloor => "disk-floor",
            Kind::ServerBehind => "server-behind",
            Kind::MemoryPressure => "memory-pressure",
            Kind::DuplicateIdentity => "duplicate-identity",
            Kind::KeysNotWrapped => "keys-not-wrapped",
            Kind::ClockSkew => "clock-skew",
            Kind::Rehearsal => "rehearsal",
        }
    }

    pub fn from_name(name: &str) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| kind.as_str() == name)
    }

    pub fn level(self) -> Level {
        if self <= Kind::LinkBlocked { Level::Problem } else { Level::Warning }
    }

    pub fn severity(self) -> &'static str {
        if self.level() == Level::Problem { "critical" } else { "warning" }
    }

    /// The operator's next step, for a condition of the node or app `subject`.
    pub fn fix_for(self, subject: &str) -> String {
        self.fix().replace("NODE", subject)
    }

    /// The operator's next step. `NODE` stands for the node's name.
    pub fn fix(self) -> &'static str {
        match self {
            Kind::QuorumLost => {
                "bring the missing servers back; only if they are gone for good, stop a surviving server and run `nodectl cluster recover` on it"
            }
            Kind::NodeDown => {
                "start it again, or remove it with `nodectl node rm NODE` if it is gone for good"
            }
            Kind::NodeUnreachable => {
                "allow that TCP port between all nodes, or correct the address with `nodectl node address --advertise`; no new instances are placed there until then"
            }
            Kind::ImageUnavailable => "start a node that holds the image, or load or deploy it again",
            Kind::VolumeStranded => {
                "restore the copy that `nodectl why APP` names, reattach its data with `nodectl volume adopt` or `nodectl volume import`, or start empty with `nodectl volume rm`"
            }
            Kind::VolumeMissing => {
                "mount its disk or put its directory back, then run `nodectl restart`; or restore the copy that `nodectl why APP` names; or stop the app and use `nodectl volume import`; or start empty with `nodectl volume reset`"
            }
            Kind::AddressUnavailable => {
                "start or repair a node on that network, or remove the address with `nodectl ingress address rm`"
            }
            Kind::LinkBlocked => "allow that TCP port between the two nodes",
            Kind::NodeFlapping => {
                "check its network link and its load; `nodectl node drain` moves its instances away meanwhile"
            }
            Kind::AddressChanged => {
                "stop the node, run `nodectl node address --advertise NEW_IP` on it, start it, and update your DNS records"
            }
            Kind::PortUnavailable => "stop the program that uses the port, and the node takes it over",
            Kind::ContainerNetwork => {
                "correct the host's firewall or forwarding; `nodectl node doctor` on that node checks them"
            }
            Kind::NoUserNamespaces => {
                "use Linux 5.19 or later with the data directory on ext4, xfs or btrfs, \
                 then restart the node; only processes with userns = \"host\" are placed there until then"
            }
            Kind::OutsideServiceFailing => {
                "see `nodectl ingress outside ls`, then restore the server or correct it with `nodectl ingress outside set`"
            }
            Kind::DnsFailing => {
                "see `nodectl ingress dns show`, then restore the provider or correct its settings with `nodectl ingress dns set`"
            }
            Kind::NotifyFailing => "restore the webhook, or correct it with `nodectl ingress dns notify set`",
            Kind::BackupStoreFailing => {
                "restore the store, or correct it with `nodectl backups set`, then run `nodectl backups run`"
            }
            Kind::AcmeFailing => {
                "let the servers reach the CA, or choose another with `nodectl ingress set --acme-directory`"
            }
            Kind::SignInFailing => {
                "restore the identity provider, or correct it with `nodectl user oidc set`, then sign in once"
            }
            Kind::ReceiverFailing => "restore the receiver, or add it again, then run `nodectl alert test`",
            Kind::LogSinkFailing => {
                "see `nodectl cluster log-sink ls`, then restore the receiver or correct it with `nodectl cluster log-sink add`"
            }
            Kind::RepositoryFailing => {
                "restore the forge, or correct the token or the branch with `nodectl git repo add`"
            }
            Kind::CommitStatusFailing => "give `nodectl git repo add` a token that may write commit statuses",
            Kind::BuildFailed => {
                "see `nodectl git repo ls` or `nodectl image build logs`, correct the cause, then push or deploy again"
            }
            Kind::DiskPressure => {
                "delete files of its largest users (see `nodectl node show`), or enlarge the disk; unneeded images are deleted automatically"
            }
            Kind::DiskFull => {
                "delete files on that machine (see `nodectl node show`), or enlarge the disk; its instances are not replaced until then"
            }
            Kind::DiskFloor => {
                "free some space (see `nodectl node show`), make the app write less, or enlarge the disk"
            }
            Kind::ServerBehind => {
                "free space on its disk (see `nodectl node show`); if it has enough, its log names the cause"
            }
            Kind::MemoryPressure => {
                "stop the programs that use its memory (`nodectl app top` lists the apps), or add memory"
            }
            Kind::DuplicateIdentity => {
                "on the cloned machine, stop the node, move its data directory away and run `nodectl join`"
            }
            Kind::KeysNotWrapped => "stop the node, run `nodectl node keys wrap` on it, and start it again",
            Kind::ClockSkew => "synchronize its clock with NTP",
            Kind::Rehearsal => "only if it is to replace the original, run `nodectl backups set --take-over`",
        }
    }

    /// Whether the kind reports a lack of disk space.
    pub fn is_about_disk(self) -> bool {
        matches!(self, Kind::DiskPressure | Kind::DiskFull | Kind::DiskFloor)
    }

    /// `None` for kinds that are derived and never stored.
    fn observer(self) -> Option<Observer> {
        match self {
            Kind::NodeUnreachable | Kind::LinkBlocked | Kind::ClockSkew => Some(Observer::Leader),
            Kind::ServerBehind => Some(Observer::Leader),
            Kind::DiskFull | Kind::DiskFloor => Some(Observer::Node),
            Kind::AddressChanged | Kind::PortUnavailable => Some(Observer::Node),
            Kind::ContainerNetwork | Kind::NoUserNamespaces | Kind::DiskPressure | Kind::MemoryPressure => {
                Some(Observer::Node)
            }
            _ => None,
        }
    }
}

/// A current problem of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Condition {
    pub kind: Kind,
    pub node: Option<NodeName>,
    pub app: Option<AppKey>,
    pub message: String,
    /// Replaces `message` in an alert, if its advice would do harm once the condition has ended.
    pub alert_message: Option<String>,
}

impl Condition {
    pub fn quorum_lost(state: &ClusterState, missing: &[RaftId], voters: usize) -> Self {
        let name = |id: &RaftId| {
            let node = state.servers().find(|node| node.raft_id == Some(*id));
            node.map_or_else(|| format!("server {id}"), |node| node.name.to_string())
        };
        let names = match missing {
            [] => "too many".to_owned(),
            _ => missing.iter().map(name).collect::<Vec<_>>().join(", "),
        };
        let message = format!(
            "quorum is lost: changes need {} of the {voters} voting servers, and {names} cannot be reached",
            voters / 2 + 1
        );
        Self { kind: Kind::QuorumLost, node: None, app: None, message, alert_message: None }
    }

    pub(super) fn duplicate_identity(node: &Node) -> Self {
        Self::of_node(
            Kind::DuplicateIdentity,
            node,
            "has a clone: a second machine with its identity was refused",
        )
    }

    pub fn of_node(kind: Kind, node: &Node, finding: &str) -> Self {
        Self {
            kind,
            node: Some(node.name.clone()),
            app: None,
            message: format!("node {} {finding}", node.name),
            alert_message: None,
        }
    }

    fn of_app(kind: Kind, app: &AppKey, message: String) -> Self {
        Self { kind, node: None, app: Some(app.clone()), message, alert_message: None }
    }

    /// Its node, or else its app. Empty for a condition of the whole cluster.
    pub fn subject(&self) -> String {
        let node = self.node.as_ref().map(ToString::to_string);
        node.or_else(|| self.app.as_ref().map(ToString::to_string)).unwrap_or_default()
    }

    pub fn fix(&self) -> String {
        self.kind.fix_for(&self.subject())
    }

    /// The form in which `why` and alerts report it.
    pub fn to_finding(&self) -> Finding {
        let finding = Finding::new(self.kind.level(), self.subject(), self.message.clone());
        finding.with_code(self.kind.as_str()).with_remedy("fix it", Means::Advice(self.fix()))
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind.as_str(), self.to_finding().sentence())
    }
}

impl Node {
    pub fn has_finding(&self, kind: Kind) -> bool {
        self.health.findings.contains_key(&kind)
    }

    pub fn findings_by(&self, observer: Observer) -> Findings {
        let mut findings = self.health.findings.clone();
        findings.retain(|kind, _| kind.observer() == Some(observer));
        findings
    }
}

impl ClusterState {
    /// Every condition that follows from the state, the worst first.
    pub fn conditions(&self, now: Timestamp) -> Vec<Condition> {
        let mut all = self.own_conditions(now);
        all.extend(self.service_conditions());
        all.sort();
        all
    }

    /// The conditions except those of outside services, the worst first.
    pub fn own_conditions(&self, now: Timestamp) -> Vec<Condition> {
        let mut all = Vec::new();
        for node in self.nodes.values().filter(|node| !self.awaits_disposal(node)) {
            all.extend(node.is_flapping(now).then(|| Condition::flapping(node)));
            if node.status == NodeStatus::Down {
                all.push(Condition::of_node(Kind::NodeDown, node, "is down"));
                // Its other findings are out of date. A disk stays full, and may be why the node is down.
                let of_disk = node.health.findings.iter().filter(|(kind, _)| kind.is_about_disk());
                all.extend(of_disk.map(|(kind, text)| Condition::of_node(*kind, node, text)));
                continue;
            }
            all.extend(node.health.findings.iter().map(|(kind, text)| Condition::of_node(*kind, node, text)));
            all.extend(node.has_recent_duplicate(now).then(|| Condition::duplicate_identity(node)));
        }

        for record in self.volumes.values().filter(|record| !self.nodes.contains_key(&record.node)) {
            let problem = format!("volume {} is on a node that left the cluster", record.key);
            all.push(self.lost_volume(Kind::VolumeStranded, &record.key, problem));
        }
        all.extend(self.missing_volumes());
        all.extend(self.unwrapped_keys());
        all.extend(self.rehearsal_condition());

        let unavailable = self.unavailable_images();
        for app in self.apps.values().filter(|app| !app.stopped && !unavailable.is_empty()) {
            if let Some(release) = self
                .current_releases(app)
                .find(|release| release.runtime_images().any(|image| unavailable.contains(image)))
            {
                let message = format!(
                    "image {} of app {} is only on nodes that are down",
                    release.image_name,
                    app.key.qualified()
                );
                all.push(Condition::of_app(Kind::ImageUnavailable, &app.key, message));
            }
        }

        all.sort();
        all
    }

    /// The condition of a lost volume, with advice if it has another copy.
    fn lost_volume(&self, kind: Kind, key: &VolumeKey, problem: String) -> Condition {
        let app = &key.app;
        let Some(copy) = self.best_fallback(key, self.now) else {
            return Condition::of_app(kind, app, problem);
        };

        // An alert may be read after the volume is back, when the copy's command would restore older data.
        let alert_message = format!("{problem}; `{} why {app}` names its newest copy", program(app));
        let condition = Condition::of_app(kind, app, format!("{problem}; {}", copy.advice(self)));
        Condition { alert_message: Some(alert_message), ..condition }
    }

    fn missing_volumes(&self) -> BTreeSet<Condition> {
        let mut conditions = BTreeSet::new();
        for instance in self.instances().filter(|instance| start_failure(instance).is_some()) {
            let Some(node) = self.nodes.get(&instance.node) else { continue };
            let keys = self.spec_of(instance).map(|spec| spec.volume_keys(&instance.app, instance.slot));
            let records = keys.iter().flatten().filter_map(|key| self.volumes.get(key));
            for record in records.filter(|record| record.is_reported_missing(instance)) {
                let problem =
                    format!("volume {} held data, but is missing from the disk of {}", record.key, node.name);
                conditions.insert(self.lost_volume(Kind::VolumeMissing, &record.key, problem));
            }
        }

        conditions
    }

    /// Images whose recorded holders are all down, and that no live node runs.
    pub fn unavailable_images(&self) -> BTreeSet<Digest> {
        let is_up = |id: &NodeId| self.nodes.get(id).is_some_and(|node| node.status == NodeStatus::Up);
        let unheld = self.holders.iter().filter(|(_, nodes)| !nodes.iter().any(is_up));
        let mut images: BTreeSet<Digest> = unheld.map(|(image, _)| image.clone()).collect();
        if !images.is_empty() {
            let running = self.instances().filter(|i| i.observed.phase == Phase::Running && is_up(&i.node));
            for (release, node) in running.filter_map(|i| Some((self.release(&i.app, i.release)?, i.node))) {
                for image in self.images_on(release, node) {
                    images.remove(image);
                }
            }
        }

        images
    }

    pub(super) fn set_findings(
        &mut self,
        fx: &mut Effects<'_>,
        id: NodeId,
        observer: Observer,
        findings: &Findings,
    ) -> Result<Reply, Rejection> {
        if let Some(kind) = findings.keys().find(|kind| kind.observer() != Some(observer)) {
            return Err(Rejection::Invalid(format!("this observer cannot report {}", kind.as_str())));
        }

        let mut node = self.cloned_node(id)?;
        let (before, was_cut_off) = (node.findings_by(observer), node.is_cut_off());
        if before == *findings {
            return Ok(Reply::Unchanged);
        }
        for kind in before.keys().filter(|kind| !findings.contains_key(kind)) {
            node.health.findings.remove(kind);
            node_event(fx, &node, format!("{} is resolved on node {}", kind.as_str(), node.name))
                .stating(Fact::ConditionEnded { name: kind.as_str().to_owned() });
        }
        for (kind, text) in findings.iter().filter(|(kind, text)| before.get(kind) != Some(text)) {
            node.health.findings.insert(*kind, text.clone());
            node_event(fx, &node, Condition::of_node(*kind, &node, text).to_string())
                .stating(Fact::ConditionBegan { name: kind.as_str().to_owned() });
        }
        node.count_outage(was_cut_off, self.feature_level, fx.command.at);

        self.store_node(fx, node);
        Ok(Reply::Done)
    }
}
