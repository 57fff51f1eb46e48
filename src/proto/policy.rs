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

/// The audit option of a method such as `Apps/Deploy`.
pub fn audit(method: &str) -> Option<&'static Audit> {
    let (service, method) = method.split_once('/')?;
    find(service, method)?.audit
}

#[derive(Debug)]
pub struct Method {
    pub name: &'static str,
    pub access: Access,
    pub is_forwarded: bool,
    pub audit: Option<&'static Audit>,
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
    Method { name, access: Access::Read(Role::AnyLogin), is_forwarded: false, audit: None }
}

include!(concat!(env!("OUT_DIR"), "/policy.rs"));
