//! Looks up the rule of an RPC, which its options in `proto/` declare. An unknown RPC is denied.

use super::Requirement::{Administrator, App, Authenticated, Tenant};
use super::Rule;
use nodectl_model::tenant::rights::Role::{Deployer, Owner, Viewer};
use nodectl_pki::mesh::Caller;
use nodectl_proto::policy::{self, Access, Callers, Role};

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
    use CallerKind::{Expired, Local, Operator, Server, Stranger, User, Worker};

    let Some(method) = policy::find(short_name(service), method) else { return &[] };
    match method.access {
        Access::Read(role) | Access::Write(role) => match (role, method.is_forwarded) {
            (Role::Administrator, false) => &[Local, Operator],
            (Role::Administrator, true) => &[Local, Operator, Server],
            (_, false) => &[Local, Operator, User],
            (_, true) => &[Local, Operator, User, Server],
        },
        Access::Internal(Callers::Nobody) => &[],
        Access::Internal(Callers::Unauthenticated) => &[Stranger],
        Access::Internal(Callers::Servers) => &[Server],
        Access::Internal(Callers::Nodes) => &[Server, Worker],
        Access::Internal(Callers::CertificateHolders) => &[Operator, User, Server, Worker, Expired],
    }
}

/// The rule of a public RPC.
pub(crate) fn rule(service: &str, method: &str) -> Option<Rule> {
    let requirement = |role| match role {
        Role::AnyLogin => Authenticated,
        Role::AppViewer => App(Viewer),
        Role::AppDeployer => App(Deployer),
        Role::TenantViewer => Tenant(Viewer),
        Role::TenantDeployer => Tenant(Deployer),
        Role::TenantOwner => Tenant(Owner),
        Role::Administrator => Administrator,
    };

    match policy::find(short_name(service), method)?.access {
        Access::Read(role) => Some(Rule::read(requirement(role))),
        Access::Write(role) => Some(Rule::write(requirement(role))),
        Access::Internal(_) => None,
    }
}

pub(crate) fn is_read_only(service: &str, method: &str) -> bool {
    rule(service, method).is_some_and(|rule| rule.is_read_only)
}

/// The names of the methods of `service` that have a rule.
pub(crate) fn methods(service: &str) -> impl Iterator<Item = &'static str> + use<> {
    policy::methods(short_name(service)).iter().map(|method| method.name)
}

/// `Apps` for `nodectl.v1.Apps`. Services of other packages keep their full names.
pub(crate) fn short_name(service: &str) -> &str {
    service.strip_prefix("nodectl.v1.").unwrap_or(service)
}
