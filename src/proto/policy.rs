//! Each method's permitted callers and audit entry, compiled from the options in `proto/`.
//!
//! The types mirror `options.proto`, which describes them. `build/policy.rs` generates the tables.

#![allow(missing_docs)]

use crate::v1;

/// The methods of a service such as `Apps`. Services of other packages have their full names.
pub fn methods(service: &str) -> &'static [Method] {
    let mut services = SERVICES.iter().chain(STANDARD_SERVICES);
    services.find(|(name, _)| *name == service).map(|(_, methods)| *methods).unwrap_or_default()
}

pub fn find(service: &str, method: &str) -> Option<&'static Method> {
    methods(service).iter().find(|known| known.name == method)
}

/// The method at `/nodectl.v1.Apps/Deploy`, or `Apps/Deploy` for short.
pub fn find_path(path: &str) -> Option<&'static Method> {
    let (service, method) = path.strip_prefix("/nodectl.v1.").unwrap_or(path).split_once('/')?;
    find(service, method)
}

/// The audit option of a method such as `Apps/Deploy`.
pub fn audit(method: &str) -> Option<&'static Audit> {
    find_path(method)?.audit
}

#[derive(Debug)]
pub struct Method {
    pub name: &'static str,
    pub access: Access,
    pub is_forwarded: bool,
    /// It takes one message and returns one. Not set for the services of other packages.
    pub is_unary: bool,
    pub audit: Option<&'static Audit>,
}

impl Method {
    /// Whether it is a write that needs a quorum, and so can record a request id.
    pub fn takes_request_id(&self) -> bool {
        matches!(self.access, Access::Write(_))
            && self.audit.is_some_and(|audit| matches!(audit.effect, Effect::Command | Effect::OnNodes))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read(Role),
    Write(Role),
    Internal(Callers),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    AnyLogin,
    AppViewer,
    AppDeployer,
    TenantViewer,
    TenantDeployer,
    TenantOwner,
    Administrator,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callers {
    Nobody,
    Unauthenticated,
    Servers,
    Nodes,
    CertificateHolders,
}

#[derive(Debug)]
pub struct Audit {
    pub tenant: Template,
    pub app: Template,
    pub name: Template,
    pub whole_scope: bool,
    pub defaults_to_cluster: bool,
    pub detail: &'static [Template],
    pub custom: bool,
    pub effect: Effect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Command,
    OptionalCommand,
    OnNodes,
    WithoutQuorum,
    Session,
}

pub type Template = &'static [Piece];

/// A `path` has the numbers of the fields that lead from the request to a value.
#[derive(Clone, Copy, Debug)]
pub enum Piece {
    Text(&'static str),
    Field { path: &'static [u32], kind: Kind, filter: Filter },
    Condition { path: &'static [u32], expected: bool },
}

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Text,
    Texts,
    /// A map with keys of text.
    Keys,
    Number,
    OptionalNumber,
    OptionalBool,
    /// The word for each value that has one.
    Enum(&'static [(i32, &'static str)]),
}

#[derive(Clone, Copy, Debug)]
pub enum Filter {
    None,
    Name,
    Url,
    Repository,
    Bytes,
    Cpu,
}

/// gRPC's own services, whose proto files are not ours.
const STANDARD_SERVICES: &[(&str, &[Method])] = &[
    ("grpc.health.v1.Health", &[for_any_login("Check"), for_any_login("Watch")]),
    ("grpc.reflection.v1.ServerReflection", &[for_any_login("ServerReflectionInfo")]),
    ("grpc.reflection.v1alpha.ServerReflection", &[for_any_login("ServerReflectionInfo")]),
];

const fn for_any_login(name: &'static str) -> Method {
    Method { name, access: Access::Read(Role::AnyLogin), is_forwarded: false, is_unary: false, audit: None }
}

include!(concat!(env!("OUT_DIR"), "/policy.rs"));
