//! The messages that carry a routing table, or a change to one.

use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub struct Version {
    #[prost(uint64, tag = "1")]
    pub incarnation: u64,
    #[prost(uint64, tag = "2")]
    pub index: u64,
    #[prost(uint32, tag = "3")]
    pub own: u32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Process {
    #[prost(string, tag = "1")]
    pub tenant: String,
    #[prost(string, tag = "2")]
    pub app: String,
    #[prost(string, tag = "3")]
    pub process: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Rule {
    #[prost(string, optional, tag = "1")]
    pub host: Option<String>,
    #[prost(string, tag = "2")]
    pub path: String,
    #[prost(message, required, tag = "3")]
    pub to: Process,
    /// `RouteOptions::encode`.
    #[prost(string, tag = "4")]
    pub options_json: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Backend {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    #[prost(uint32, tag = "2")]
    pub attempt: u32,
    /// `127.0.0.1:80`, `[::1]:80`.
    #[prost(string, tag = "3")]
    pub address: String,
    // Tag 4 was a weight. Without it, older proxies pick the least loaded backend.
    #[prost(uint64, tag = "5")]
    pub release: u64,
}

/// A backend on another node.
#[derive(Clone, PartialEq, Message)]
pub struct Remote {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    #[prost(uint32, tag = "2")]
    pub attempt: u32,
    /// 16 bytes, big endian.
    #[prost(bytes = "vec", tag = "3")]
    pub node: Vec<u8>,
    // 4 was a weight.
    #[prost(uint64, tag = "5")]
    pub release: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Peer {
    #[prost(bytes = "vec", tag = "1")]
    pub node: Vec<u8>,
    #[prost(string, repeated, tag = "2")]
    pub hops: Vec<String>,
    #[prost(string, tag = "3")]
    pub zone: String,
    #[prost(bool, tag = "4")]
    pub up: bool,
    /// An `Allocation` as text.
    #[prost(string, tag = "100")]
    pub subnet: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Service {
    #[prost(message, required, tag = "1")]
    pub key: Process,
    #[prost(message, repeated, tag = "2")]
    pub backends: Vec<Backend>,
    #[prost(bool, tag = "3")]
    pub expected: bool,
    /// Separate from `backends`, so that a proxy without hop support serves only the local ones.
    #[prost(message, repeated, tag = "4")]
    pub remote: Vec<Remote>,
    #[prost(btree_map = "uint64, uint32", tag = "5")]
    pub shares: std::collections::BTreeMap<u64, u32>,
    #[prost(bool, tag = "6")]
    pub sticky: bool,
    #[prost(bool, tag = "7")]
    pub leaving: bool,
    #[prost(bool, tag = "8")]
    pub on_demand: bool,
    #[prost(uint64, optional, tag = "65")]
    pub wake_timeout_ms: Option<u64>,
    #[prost(message, optional, tag = "235")]
    pub chosen: Option<Instances>,
    #[prost(string, tag = "125")]
    pub outside_json: String,
    #[prost(message, optional, tag = "1330")]
    pub cached_release: Option<SoleRelease>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SoleRelease {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(uint64, tag = "2")]
    pub app_created_unix_ms: u64,
    #[prost(uint64, tag = "3")]
    pub watched_until_unix_ms: u64,
    #[prost(bool, tag = "4")]
    pub is_self_contained: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Instances {
    #[prost(uint64, repeated, tag = "1")]
    pub ids: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Table {
    #[prost(message, required, tag = "1")]
    pub version: Version,
    #[prost(message, repeated, tag = "2")]
    pub rules: Vec<Rule>,
    #[prost(message, repeated, tag = "3")]
    pub services: Vec<Service>,
    /// 16 bytes; empty from a node that knows no other nodes.
    #[prost(bytes = "vec", tag = "4")]
    pub node: Vec<u8>,
    /// Empty: none.
    #[prost(string, tag = "5")]
    pub zone: String,
    #[prost(message, repeated, tag = "6")]
    pub peers: Vec<Peer>,
    #[prost(message, repeated, tag = "50")]
    pub internal: Vec<Internal>,
    /// An `Allocation` as text.
    #[prost(string, tag = "100")]
    pub subnet: String,
}

/// The targets of an app's internal address.
#[derive(Clone, PartialEq, Message)]
pub struct Internal {
    #[prost(message, required, tag = "1")]
    pub app: App,
    #[prost(uint32, tag = "2")]
    pub number: u32,
    #[prost(string, optional, tag = "3")]
    pub main: Option<String>,
    #[prost(btree_map = "uint32, string", tag = "4")]
    pub tcp: std::collections::BTreeMap<u32, String>,
    /// `CallerPolicy::encode`.
    #[prost(string, tag = "5")]
    pub callers_json: String,
    #[prost(message, repeated, tag = "80")]
    pub slots: Vec<Slot>,
    #[prost(btree_map = "uint32, uint32", tag = "170")]
    pub target_ports: std::collections::BTreeMap<u32, u32>,
    /// `ProjectService::encode`.
    #[prost(string, tag = "171")]
    pub project_json: String,
}

/// A slot that has a name and an address of its own.
#[derive(Clone, PartialEq, Message)]
pub struct Slot {
    #[prost(uint32, tag = "1")]
    pub index: u32,
    #[prost(string, tag = "2")]
    pub process: String,
    #[prost(uint32, tag = "3")]
    pub slot: u32,
    #[prost(bool, tag = "4")]
    pub wanted: bool,
    #[prost(uint64, tag = "5")]
    pub instance: u64,
    /// 16 bytes; empty until an instance is placed.
    #[prost(bytes = "vec", tag = "6")]
    pub node: Vec<u8>,
    #[prost(fixed32, optional, tag = "105")]
    pub address: Option<u32>,
}

#[derive(Clone, PartialEq, Message)]
pub struct App {
    #[prost(string, tag = "1")]
    pub tenant: String,
    #[prost(string, tag = "2")]
    pub app: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Peers {
    #[prost(message, repeated, tag = "1")]
    pub peers: Vec<Peer>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Rules {
    #[prost(message, repeated, tag = "1")]
    pub rules: Vec<Rule>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Delta {
    #[prost(message, required, tag = "1")]
    pub base: Version,
    #[prost(message, required, tag = "2")]
    pub version: Version,
    #[prost(message, optional, tag = "3")]
    pub rules: Option<Rules>,
    #[prost(message, repeated, tag = "4")]
    pub changed: Vec<Service>,
    #[prost(message, repeated, tag = "5")]
    pub removed: Vec<Process>,
    /// An `Allocation` as text.
    #[prost(string, tag = "100")]
    pub subnet: String,
    #[prost(bytes = "vec", tag = "6")]
    pub node: Vec<u8>,
    #[prost(string, tag = "7")]
    pub zone: String,
    #[prost(message, optional, tag = "8")]
    pub peers: Option<Peers>,
    #[prost(message, repeated, tag = "50")]
    pub internal_changed: Vec<Internal>,
    #[prost(message, repeated, tag = "51")]
    pub internal_removed: Vec<App>,
}
