//! The rule of every RPC. An RPC that is not listed is denied.

use super::Requirement::{Administrator, App, Authenticated, Tenant};
use super::{Rule, Rules};
use crate::public::{audit, network, tenants};
use nodectl_model::tenant::rights::Role::{Deployer, Owner, Viewer};
use nodectl_pki::mesh::Caller;

const ANY_LOGIN: Rule = Rule::read(Authenticated);
const VIEW_APP: Rule = Rule::read(App(Viewer));
const OPERATE_APP: Rule = Rule::write(App(Deployer));
const VIEW_TENANT: Rule = Rule::read(Tenant(Viewer));
const OPERATE_TENANT: Rule = Rule::write(Tenant(Deployer));
const VIEW_ACCESS: Rule = Rule::read(Tenant(Owner));
const MANAGE_TENANT: Rule = Rule::write(Tenant(Owner));
const VIEW_CLUSTER: Rule = Rule::read(Administrator);
const ADMINISTER: Rule = Rule::write(Administrator);

/// Volume exports and backups count as writes, so that they are audited. `Apps/Plan` may pull an image.
#[rustfmt::skip]
const PUBLIC: &[(&str, Rules)] = &[
    ("Apps", &[
        ("Deploy", OPERATE_APP), ("Plan", OPERATE_APP), ("CancelDeployment", OPERATE_APP),
        ("Promote", OPERATE_APP), ("Pause", OPERATE_APP), ("Resume", OPERATE_APP),
        ("SetTraffic", OPERATE_APP), ("Rollback", OPERATE_APP), ("Scale", OPERATE_APP),
        ("Restart", OPERATE_APP), ("Stop", OPERATE_APP), ("Start", OPERATE_APP), ("Remove", OPERATE_APP),
        ("WatchDeployment", VIEW_APP), ("Releases", VIEW_APP), ("Compare", VIEW_APP), ("List", VIEW_APP),
        ("Status", VIEW_APP), ("Why", VIEW_APP),
    ]),
    ("Edits", &[
        ("Export", OPERATE_APP), ("Set", OPERATE_APP), ("AddDomain", OPERATE_APP), ("RemoveDomain", OPERATE_APP),
        ("SetSecret", OPERATE_APP), ("Rename", OPERATE_TENANT), ("ListDomains", VIEW_APP),
    ]),
    ("Databases", &[
        ("Create", OPERATE_TENANT), ("Update", OPERATE_TENANT), ("Attach", OPERATE_TENANT), ("Detach", OPERATE_TENANT),
        ("Remove", OPERATE_TENANT), ("List", VIEW_APP),
        ("GetLogin", OPERATE_APP), ("SetLogin", OPERATE_TENANT), ("Configure", OPERATE_TENANT),
    ]),
    ("Tunnels", &[
        ("Forward", OPERATE_APP), ("Copy", OPERATE_APP),
    ]),
    ("Instances", &[
        ("Logs", VIEW_APP), ("Exec", OPERATE_APP),
    ]),
    ("Logs", &[
        ("Search", VIEW_APP), ("GetRetention", VIEW_APP), ("SetRetention", MANAGE_TENANT),
        ("SetDefaultRetention", ADMINISTER), ("AddSink", ADMINISTER), ("ListSinks", VIEW_CLUSTER),
        ("RemoveSink", ADMINISTER),
    ]),
    ("Config", &[
        ("Change", OPERATE_APP), ("Show", VIEW_APP), ("History", VIEW_APP), ("ListSets", VIEW_TENANT),
        ("RemoveSet", OPERATE_TENANT),
    ]),
    ("Secrets", &[
        ("Set", OPERATE_TENANT), ("Remove", OPERATE_TENANT), ("List", VIEW_APP), ("RotateKey", ADMINISTER),
    ]),
    ("Volumes", &[
        ("List", VIEW_APP), ("Inspect", VIEW_APP), ("Remove", OPERATE_APP),
    ]),
    ("VolumeData", &[
        ("Export", OPERATE_APP), ("Import", OPERATE_APP), ("Move", ADMINISTER),
    ]),
    ("VolumeLifecycle", &[
        ("ListDeleted", VIEW_APP), ("Undelete", OPERATE_APP), ("Purge", OPERATE_APP), ("PurgeApp", OPERATE_APP),
        ("Reset", OPERATE_APP), ("ListOnNode", VIEW_CLUSTER), ("PreviewRollback", VIEW_APP),
    ]),
    ("Backups", &[
        ("List", VIEW_APP), ("GetOperations", VIEW_APP), ("Run", OPERATE_APP), ("Verify", OPERATE_APP),
        ("Restore", OPERATE_APP), ("GetStore", VIEW_CLUSTER), ("SetStore", ADMINISTER), ("TurnOff", ADMINISTER),
        ("GetPassword", ADMINISTER), ("Remove", ADMINISTER),
    ]),
    ("Jobs", &[
        ("List", VIEW_APP), ("History", VIEW_APP), ("Run", OPERATE_APP), ("Stop", OPERATE_APP),
    ]),
    ("JobControl", &[
        ("Pause", OPERATE_APP), ("Resume", OPERATE_APP), ("Retry", OPERATE_APP), ("Skip", OPERATE_APP),
    ]),
    ("DatabaseRoles", &[("Switchover", OPERATE_APP), ("Failover", MANAGE_TENANT)]),
    ("Uptests", &[
        ("Get", VIEW_APP), ("Run", OPERATE_APP),
    ]),
    ("DatabaseArchives", &[
        ("List", VIEW_APP), ("Restore", OPERATE_TENANT), ("Fork", OPERATE_TENANT), ("Delete", ADMINISTER),
    ]),
    ("Drills", &[("Get", VIEW_APP), ("Run", OPERATE_APP)]),
    ("Events", &[
        ("Watch", VIEW_APP),
    ]),
    ("Tasks", &[
        ("Start", OPERATE_APP), ("Cancel", OPERATE_APP), ("List", VIEW_APP), ("Logs", VIEW_APP),
        ("PruneCache", OPERATE_APP),
    ]),
    ("Stacks", &[
        ("List", VIEW_APP), ("Get", VIEW_ACCESS), ("Set", MANAGE_TENANT), ("Build", MANAGE_TENANT),
        ("Remove", MANAGE_TENANT), ("Rebuild", OPERATE_APP),
    ]),
    ("Images", &[
        ("Load", OPERATE_APP), ("BuildStatic", OPERATE_APP), ("List", VIEW_APP), ("Inspect", VIEW_APP),
        ("Tag", OPERATE_APP), ("Remove", OPERATE_APP), ("Gc", ADMINISTER),
    ]),
    ("Registry", &[
        ("Pull", OPERATE_APP), ("Save", VIEW_APP), ("Login", MANAGE_TENANT),
        ("Logout", MANAGE_TENANT), ("List", VIEW_TENANT), ("Configure", ADMINISTER),
    ]),
    ("Routing", &[
        ("List", VIEW_APP), ("Explain", VIEW_APP), ("AccessLog", VIEW_APP),
    ]),
    ("Ingress", &[
        ("AddCertificate", MANAGE_TENANT), ("RemoveCertificate", MANAGE_TENANT),
        ("RenewCertificate", MANAGE_TENANT), ("ListCertificates", VIEW_TENANT),
        ("GetOptions", VIEW_CLUSTER), ("SetOptions", ADMINISTER),
    ]),
    ("Dns", &[
        ("Status", VIEW_CLUSTER), ("GetDeparture", VIEW_CLUSTER), ("Set", ADMINISTER), ("Unset", ADMINISTER),
        ("SetNotify", ADMINISTER), ("UnsetNotify", ADMINISTER),
    ]),
    ("Usage", &[
        ("Current", VIEW_APP), ("History", VIEW_APP),
    ]),
    ("Alerts", &[
        ("List", VIEW_APP), ("Silence", OPERATE_APP), ("Unsilence", OPERATE_APP),
        ("ListReceivers", VIEW_ACCESS), ("SetReceiver", MANAGE_TENANT), ("RemoveReceiver", MANAGE_TENANT),
        ("TestReceiver", MANAGE_TENANT),
    ]),
    ("Tokens", &[
        ("Create", MANAGE_TENANT), ("Revoke", MANAGE_TENANT), ("List", VIEW_ACCESS),
    ]),
    ("GitDeploys", &[("Deploy", OPERATE_APP)]),
    ("Repositories", &[("ConnectApp", OPERATE_APP), ("DisconnectApp", OPERATE_APP), ("List", VIEW_APP)]),
    ("Previews", &[
        ("Create", OPERATE_TENANT), ("Approve", OPERATE_TENANT), ("Remove", OPERATE_TENANT), ("List", VIEW_APP),
    ]),
    ("SshKeys", &[
        ("Add", OPERATE_APP), ("Remove", OPERATE_APP), ("List", VIEW_APP),
    ]),
    ("Nodes", &[
        ("List", VIEW_CLUSTER), ("SetMode", ADMINISTER), ("Label", ADMINISTER), ("Remove", ADMINISTER),
    ]),
    ("Cluster", &[
        ("Status", ANY_LOGIN), ("Simulate", VIEW_CLUSTER), ("Metrics", VIEW_CLUSTER),
        ("Backup", ADMINISTER), ("SetRecoveryKey", ADMINISTER),
    ]),
    ("Addresses", &[("Add", ADMINISTER), ("List", VIEW_CLUSTER), ("Remove", ADMINISTER)]),
    ("Priorities", &[("GetLimit", VIEW_TENANT), ("SetLimit", ADMINISTER)]),
    ("Rebalancer", &[
        ("Step", ADMINISTER), ("Configure", ADMINISTER),
    ]),
    ("Upgrades", &[
        ("Upload", ADMINISTER), ("Stage", ADMINISTER), ("Activate", ADMINISTER), ("Status", VIEW_CLUSTER),
    ]),
    ("Tenants", tenants::RULES),
    ("SelfService", tenants::self_service::RULES),
    ("SignIn", crate::public::sign_in::RULES),
    ("Network", network::RULES),
    ("Dependencies", crate::public::dependencies::RULES),
    ("Audit", audit::RULES),
    ("AuditChain", &[("Verify", VIEW_ACCESS)]),
    ("grpc.health.v1.Health", &[("Check", ANY_LOGIN), ("Watch", ANY_LOGIN)]),
    ("grpc.reflection.v1.ServerReflection", &[("ServerReflectionInfo", ANY_LOGIN)]),
    ("grpc.reflection.v1alpha.ServerReflection", &[("ServerReflectionInfo", ANY_LOGIN)]),
];

/// Public RPCs that a server forwards to another node after it has authorized them.
const FORWARDED: &[(&str, &[&str])] = &[
    ("Tasks", &["Start", "Logs", "Cancel", "PruneCache"]),
    ("Upgrades", &["Upload", "Stage", "Activate", "Status"]),
];

type Callers = &'static [CallerKind];

const STRANGERS: Callers = &[CallerKind::Stranger];
const SERVERS: Callers = &[CallerKind::Server];
const NODES: Callers = &[CallerKind::Server, CallerKind::Worker];
const CERTIFICATE_HOLDERS: Callers =
    &[CallerKind::Operator, CallerKind::User, CallerKind::Server, CallerKind::Worker, CallerKind::Expired];

/// The RPCs of enrolment and between nodes, which depend only on the caller's certificate.
#[rustfmt::skip]
const INTERNAL: &[(&str, &[(&str, Callers)])] = &[
    ("Access", &[
        ("Join", STRANGERS), ("Login", STRANGERS), ("Renew", CERTIFICATE_HOLDERS),
    ]),
    ("JoinPreview", &[("Replace", STRANGERS)]),
    ("Raft", &[
        ("Append", SERVERS), ("Vote", SERVERS), ("Snapshot", SERVERS), ("TransferLeader", SERVERS),
        ("Propose", SERVERS), ("ReadIndex", SERVERS),
    ]),
    ("Machine", &[
        ("KeptLogs", SERVERS), ("Log", SERVERS), ("Exec", SERVERS), ("RunUptests", SERVERS),
        ("RunTask", SERVERS), ("TaskLog", SERVERS), ("SweepTasks", SERVERS), ("VolumeUsage", SERVERS),
        ("Metrics", SERVERS), ("AccessLog", SERVERS), ("ProbePort", SERVERS), ("ExportVolume", SERVERS),
        ("StageVolume", SERVERS), ("DiscardStagedVolume", SERVERS),
    ]),
    ("DatabaseMembers", &[("Exchange", SERVERS)]),
    ("NodeDrills", &[("Run", SERVERS)]),
    ("NodeAddresses", &[("Exchange", SERVERS)]),
    ("Agents", &[
        ("Heartbeat", NODES), ("Register", NODES), ("Report", NODES), ("Project", NODES),
        ("Confirm", NODES), ("Claim", NODES), ("ReportDuplicate", NODES), ("Membership", NODES),
        ("ReportFindings", NODES), ("ReportUsage", NODES), ("Wake", NODES), ("Ages", SERVERS),
        ("ConfirmVolumes", NODES),
    ]),
    ("BackupJobs", &[("Run", SERVERS)]),
    ("Edges", &[("AnnounceStop", NODES), ("RequestCertificate", NODES)]),
    ("NodeLogs", &[
        ("Search", SERVERS), ("SinkStatus", SERVERS), ("StoreCopy", NODES), ("GetConfig", NODES),
    ]),
    ("Blobs", &[
        ("Has", NODES), ("Fetch", NODES), ("Keep", SERVERS), ("Collect", SERVERS),
    ]),
];

/// A kind of caller, as the table tells them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CallerKind {
    /// Root on a server, through the Unix socket.
    Local,
    Operator,
    Server,
    Worker,
    /// A node's proxy.
    Proxy,
    /// A member whose certificate has expired.
    Expired,
    /// No certificate.
    Stranger,
    /// A member of tenants. Its roles decide the rest.
    User,
}

impl CallerKind {
    pub const ALL: [CallerKind; 8] = [
        CallerKind::Local,
        CallerKind::Operator,
        CallerKind::Server,
        CallerKind::Worker,
        CallerKind::Proxy,
        CallerKind::Expired,
        CallerKind::Stranger,
        CallerKind::User,
    ];

    #[doc(hidden)]
    pub fn of(caller: &Caller) -> CallerKind {
        match caller {
            Caller::Local => CallerKind::Local,
            Caller::Stranger => CallerKind::Stranger,
            Caller::Member(peer) if peer.expired => CallerKind::Expired,
            Caller::Member(peer) => match peer.identity.role {
                nodectl_pki::Role::Operator => CallerKind::Operator,
                nodectl_pki::Role::User => CallerKind::User,
                nodectl_pki::Role::Server => CallerKind::Server,
                nodectl_pki::Role::Worker => CallerKind::Worker,
                nodectl_pki::Role::Proxy => CallerKind::Proxy,
            },
        }
    }
}

/// The kinds of caller that may call `method` of `service`, such as `nodectl.v1.Apps`.
pub fn allowed(service: &str, method: &str) -> &'static [CallerKind] {
    use CallerKind::{Local, Operator, Server, User};

    let Some(rule) = rule(service, method) else {
        return find(INTERNAL, service, method).unwrap_or_default();
    };

    match (rule.requires == Administrator, entries(FORWARDED, service).contains(&method)) {
        (true, false) => &[Local, Operator],
        (true, true) => &[Local, Operator, Server],
        (false, false) => &[Local, Operator, User],
        (false, true) => &[Local, Operator, User, Server],
    }
}

/// The rule of a public RPC.
pub(crate) fn rule(service: &str, method: &str) -> Option<Rule> {
    find(PUBLIC, service, method)
}

pub(crate) fn is_read_only(service: &str, method: &str) -> bool {
    rule(service, method).is_some_and(|rule| rule.is_read_only)
}

/// The names of the methods of `service` that have a rule.
pub(crate) fn methods(service: &str) -> impl Iterator<Item = &'static str> + use<> {
    let public = entries(PUBLIC, service).iter().map(|entry| entry.0);
    public.chain(entries(INTERNAL, service).iter().map(|entry| entry.0))
}

/// `Apps` for `nodectl.v1.Apps`. Services of other packages keep their full names.
pub(crate) fn short_name(service: &str) -> &str {
    service.strip_prefix("nodectl.v1.").unwrap_or(service)
}

fn find<T: Copy + 'static>(
    table: &[(&str, &'static [(&'static str, T)])],
    service: &str,
    method: &str,
) -> Option<T> {
    entries(table, service).iter().find(|entry| entry.0 == method).map(|entry| entry.1)
}

fn entries<T: 'static>(table: &[(&str, &'static [T])], service: &str) -> &'static [T] {
    let service = short_name(service);
    table.iter().find(|row| row.0 == service).map(|row| row.1).unwrap_or_default()
}
