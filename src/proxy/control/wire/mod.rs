//! The control protocol between node and proxy: framed prost messages, defined here so that the
//! proxy needs no generated code.
//!
//! ```text
//! 'n' 'p' version 0 | length (u32, little endian) | Frame (prost)
//! ```
//! Fields are only ever added: a node of a later version must be able to take over a proxy
//! of an earlier one. Descriptors travel beside the first byte of a frame (SCM_RIGHTS); see
//! `descriptors.rs`. Mapping to the model is in `convert.rs`.
//!
//! Workers receive their routing table in another encoding (`peer.proto`). Both are released
//! formats that running nodes and proxies speak during an upgrade, so neither can replace the other.

mod table;

use crate::account::report::LedgerReport;
use prost::{Message, Oneof};
use std::io;
pub use table::{
    App, Backend, Delta, Instances, Internal, Peer, Peers, Process, Remote, Rule, Rules, Service, Slot,
    SoleRelease, Table, Version,
};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Incremented when a frame's meaning changes incompatibly.
pub const PROTOCOL: u32 = 1;
/// A table of a hundred thousand backends takes about 6 MB, and twenty thousand certificates about 80 MB.
pub const MAX_FRAME_BYTES: usize = 256 << 20;
pub const HEADER_BYTES: usize = 8;
const MAGIC: [u8; 4] = [b'n', b'p', 1, 0];

/// `pki::Credentials` with the proxy role, which is valid only for hops.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct Identity {
    /// DER certificates. The first is the proxy's own, and names its cluster and node.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub chain: Vec<Vec<u8>>,
    /// PKCS #8 in DER. It is never logged, nor written anywhere.
    #[prost(bytes = "vec", tag = "2")]
    pub key: Vec<u8>,
    /// The cluster's CA certificates; more than one during rotation.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub roots: Vec<Vec<u8>>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Identity of {} certificates", self.chain.len())
    }
}

/// `model::edge::EdgeConfig`, including private keys.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct Edge {
    #[prost(bytes = "vec", tag = "1")]
    pub json: Vec<u8>,
    /// `CertificateChanges` since the last frame on this connection; empty for none.
    #[prost(bytes = "vec", tag = "2")]
    pub certificate_changes: Vec<u8>,
    /// The changes are against the proxy's certificates, instead of replacing them.
    #[prost(bool, tag = "3")]
    pub keeps_certificates: bool,
}

impl std::fmt::Debug for Edge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Edge({} bytes)", self.json.len())
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct HostName {
    #[prost(string, tag = "1")]
    pub host: String,
}

/// The identities of all containers of the node.
#[derive(Clone, PartialEq, Message)]
pub struct Callers {
    /// Echoed in the response.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// `model::routes::policy::Callers`.
    #[prost(bytes = "vec", tag = "2")]
    pub json: Vec<u8>,
}

/// Adds a listener, whose sockets travel with the frame.
#[derive(Clone, PartialEq, Message)]
pub struct Listen {
    /// `edge::listeners::Protocol`.
    #[prost(int32, tag = "1")]
    pub protocol: i32,
}

/// Closes every added listener but these.
#[derive(Clone, PartialEq, Message)]
pub struct KeepListeners {
    #[prost(string, repeated, tag = "1")]
    pub addresses: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct CloseGate {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    #[prost(uint32, tag = "2")]
    pub attempt: u32,
    #[prost(uint64, tag = "3")]
    pub drain_ms: u64,
    /// Echoed in the response.
    #[prost(uint64, tag = "4")]
    pub request: u64,
    #[prost(enumeration = "EndlessStreams", tag = "5")]
    pub streams: i32,
}

/// A closing gate's treatment of WebSockets and event streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum EndlessStreams {
    Await = 0,
    /// They stay open.
    Ignore = 1,
    End = 2,
}

#[derive(Clone, PartialEq, Message)]
pub struct GateClosed {
    #[prost(uint64, tag = "1")]
    pub request: u64,
    /// 0, unless the time ran out.
    #[prost(uint64, tag = "2")]
    pub in_flight: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Number {
    #[prost(uint64, tag = "1")]
    pub value: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct StatsQuery {
    #[prost(uint64, tag = "1")]
    pub request: u64,
    /// Leaves out the counters of every process in the cluster.
    #[prost(bool, tag = "2")]
    pub omits_services: bool,
}

/// The first frame on every connection; the listeners' descriptors travel with it.
#[derive(Clone, PartialEq, Message)]
pub struct Hello {
    #[prost(uint32, tag = "1")]
    pub protocol: u32,
    #[prost(uint32, tag = "2")]
    pub pid: u32,
    /// The version of the table being served; absent before the first table.
    #[prost(message, optional, tag = "3")]
    pub table: Option<Version>,
    /// One for each descriptor, in order; an address occurs once for each worker.
    #[prost(string, repeated, tag = "4")]
    pub listeners: Vec<String>,
    /// The nodectl version, for display.
    #[prost(string, tag = "5")]
    pub release: String,
    /// The hop listeners, whose descriptors follow those of `listeners`.
    #[prost(string, repeated, tag = "6")]
    pub hops: Vec<String>,
    /// The listeners for containers' connections, whose descriptors follow those of `hops`.
    #[prost(string, repeated, tag = "50")]
    pub inside: Vec<String>,
    /// The DNS sockets, UDP then TCP, whose descriptors follow those of `inside`.
    #[prost(string, repeated, tag = "51")]
    pub names_udp: Vec<String>,
    #[prost(string, repeated, tag = "52")]
    pub names_tcp: Vec<String>,
    /// The digest from [`Boot`].
    #[prost(string, tag = "60")]
    pub program: String,
    /// The number of [`Listen`] frames that follow this one.
    #[prost(uint32, tag = "61")]
    pub added_listeners: u32,
    /// Always set. A 0.7 node that adopts this proxy after a failed upgrade reads it.
    #[prost(bool, tag = "62")]
    pub checks_callers: bool,
    /// Always set. A 0.7 node that adopts this proxy after a failed upgrade reads it.
    #[prost(bool, tag = "265")]
    pub takes_certificate_changes: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Trouble {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    #[prost(uint32, tag = "2")]
    pub attempt: u32,
    #[prost(string, tag = "3")]
    pub reason: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct ServiceStats {
    #[prost(message, required, tag = "1")]
    pub key: Process,
    /// 1xx (101 only), 2xx, 3xx, 4xx, 5xx.
    #[prost(uint64, repeated, tag = "2")]
    pub by_class: Vec<u64>,
    #[prost(uint64, tag = "3")]
    pub in_flight: u64,
    /// Time to the response head: one bucket per bound in `LATENCY_BOUNDS_US`, and one above the last.
    #[prost(uint64, repeated, tag = "4")]
    pub latency: Vec<u64>,
    #[prost(uint64, tag = "5")]
    pub bytes_in: u64,
    #[prost(uint64, tag = "6")]
    pub bytes_out: u64,
    #[prost(uint64, tag = "7")]
    pub retries: u64,
    #[prost(uint64, tag = "8")]
    pub latency_sum_us: u64,
    #[prost(uint64, tag = "9")]
    pub waiting: u64,
    #[prost(uint64, tag = "10")]
    pub waited: u64,
    #[prost(uint64, tag = "11")]
    pub left_out: u64,
    #[prost(message, repeated, tag = "12")]
    pub releases: Vec<ReleaseStats>,
    #[prost(uint64, tag = "1330")]
    pub cache_hits: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct ReleaseStats {
    #[prost(uint64, tag = "1")]
    pub release: u64,
    #[prost(uint64, tag = "2")]
    pub requests: u64,
    #[prost(uint64, tag = "3")]
    pub errors: u64,
    #[prost(uint64, repeated, tag = "4")]
    pub latency: Vec<u64>,
    #[prost(uint64, tag = "5")]
    pub latency_sum_us: u64,
    #[prost(uint64, tag = "6")]
    pub waiting: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct InstanceStats {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    #[prost(uint32, tag = "2")]
    pub attempt: u32,
    #[prost(uint64, tag = "3")]
    pub requests: u64,
    #[prost(uint64, tag = "4")]
    pub in_flight: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Stats {
    #[prost(uint64, tag = "1")]
    pub request: u64,
    #[prost(message, repeated, tag = "2")]
    pub services: Vec<ServiceStats>,
    #[prost(message, repeated, tag = "3")]
    pub instances: Vec<InstanceStats>,
    #[prost(uint64, tag = "4")]
    pub connections: u64,
    /// Answered without any service: no rule, malformed, refused.
    #[prost(uint64, tag = "5")]
    pub unrouted: u64,
    #[prost(bytes = "vec", repeated, tag = "6")]
    pub suspected: Vec<Vec<u8>>,
    #[prost(uint64, tag = "7")]
    pub denied: u64,
    #[prost(message, repeated, tag = "1310")]
    pub blocked: Vec<BlockedCall>,
    #[prost(message, repeated, tag = "640")]
    pub long_responses: Vec<LongResponse>,
    #[prost(message, repeated, tag = "830")]
    pub ledgers: Vec<LedgerReport>,
    #[prost(btree_map = "string, uint64", tag = "1030")]
    pub unrouted_hosts: crate::UnroutedHosts,
    #[prost(message, repeated, tag = "970")]
    pub unanswered: Vec<Unanswered>,
    /// All workers have dozed since the previous reply.
    #[prost(bool, tag = "1400")]
    pub is_unchanged: bool,
}

/// `routes::policy::BlockedCall`, with the number of its denials.
#[derive(Clone, PartialEq, Message)]
pub struct BlockedCall {
    #[prost(message, required, tag = "1")]
    pub caller: App,
    #[prost(bool, tag = "2")]
    pub is_rehearsal: bool,
    #[prost(message, optional, tag = "3")]
    pub callee: Option<App>,
    #[prost(uint64, tag = "4")]
    pub count: u64,
}

/// `routes::counted::Unanswered` of one instance.
#[derive(Clone, PartialEq, Message)]
pub struct Unanswered {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    #[prost(uint32, tag = "2")]
    pub attempt: u32,
    #[prost(uint64, tag = "3")]
    pub requested_at_us: u64,
    #[prost(uint64, tag = "4")]
    pub responded_at_us: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct LongResponse {
    #[prost(uint64, tag = "1")]
    pub instance: u64,
    #[prost(uint32, tag = "2")]
    pub attempt: u32,
    /// The time since the instance last sent part of one.
    #[prost(uint64, tag = "3")]
    pub idle_ms: u64,
}

/// `proxy::Limits`.
#[derive(Clone, PartialEq, Message)]
pub struct Limits {
    #[prost(uint64, tag = "1")]
    pub head_timeout_ms: u64,
    #[prost(uint64, tag = "2")]
    pub idle_timeout_ms: u64,
    #[prost(uint64, tag = "3")]
    pub stall_timeout_ms: u64,
    #[prost(uint64, tag = "4")]
    pub connect_timeout_ms: u64,
    #[prost(uint64, tag = "5")]
    pub response_timeout_ms: u64,
    #[prost(uint64, tag = "6")]
    pub max_connections: u64,
    #[prost(uint64, tag = "7")]
    pub shutdown_drain_ms: u64,
    #[prost(uint64, tag = "8")]
    pub ping_interval_ms: u64,
    #[prost(uint64, tag = "9")]
    pub suspect_after_ms: u64,
    #[prost(uint64, tag = "10")]
    pub instance_timeout_ms: u64,
}

/// The first and only frame on the proxy's standard input: its startup configuration. The control listener
/// and the TCP listeners travel with it, in that order.
#[derive(Clone, PartialEq, Message)]
pub struct Boot {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(uint32, tag = "2")]
    pub workers: u32,
    #[prost(string, repeated, tag = "3")]
    pub listeners: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub table: Option<Table>,
    #[prost(message, repeated, tag = "5")]
    pub closed_gates: Vec<CloseGate>,
    #[prost(message, required, tag = "6")]
    pub limits: Limits,
    #[prost(uint32, tag = "7")]
    pub protocol: u32,
    /// The hop listeners, whose descriptors follow those of `listeners`.
    #[prost(string, repeated, tag = "8")]
    pub hops: Vec<String>,
    #[prost(message, optional, tag = "9")]
    pub identity: Option<Identity>,
    /// The sockets that follow those of `hops`, as in [`Hello`].
    #[prost(string, repeated, tag = "50")]
    pub inside: Vec<String>,
    #[prost(string, repeated, tag = "51")]
    pub names_udp: Vec<String>,
    #[prost(string, repeated, tag = "52")]
    pub names_tcp: Vec<String>,
    /// The digest of the binary, by which a later node recognizes an outdated proxy.
    #[prost(string, tag = "60")]
    pub program: String,
    #[prost(message, optional, tag = "61")]
    pub edge: Option<Edge>,
    #[prost(message, optional, tag = "62")]
    pub callers: Option<Callers>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Frame {
    #[prost(
        oneof = "Body",
        tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 15, 16, 17, 18, 19, 20, 21, 22, 28, 29, 30, 265, 266, 560, 561"
    )]
    pub body: Option<Body>,
}

#[derive(Clone, PartialEq, Oneof)]
#[allow(clippy::large_enum_variant, reason = "a frame is encoded or taken apart at once")]
pub enum Body {
    // From the node.
    #[prost(message, tag = "1")]
    Table(Table),
    #[prost(message, tag = "2")]
    Delta(Delta),
    #[prost(message, tag = "3")]
    CloseGate(CloseGate),
    #[prost(message, tag = "4")]
    Ping(Number),
    #[prost(message, tag = "5")]
    Shutdown(Number),
    #[prost(message, tag = "6")]
    AskStats(StatsQuery),
    #[prost(message, tag = "7")]
    Boot(Boot),
    #[prost(message, tag = "8")]
    Identity(Identity),
    #[prost(message, tag = "9")]
    Edge(Edge),
    /// Also from the proxy, after its [`Hello`].
    #[prost(message, tag = "10")]
    Listen(Listen),
    #[prost(message, tag = "11")]
    KeepListeners(KeepListeners),
    #[prost(message, tag = "12")]
    AccessQuery(crate::AccessQuery),
    #[prost(message, tag = "13")]
    Callers(Callers),
    /// For this many milliseconds, end each connection after its next response.
    #[prost(message, tag = "15")]
    EndKeepAlive(Number),
    /// No on-demand certificate is coming for this name.
    #[prost(message, tag = "265")]
    CertificateRefused(HostName),
    #[prost(message, tag = "560")]
    TakeBacklogs(Number),
    // From the proxy.
    #[prost(message, tag = "561")]
    Backlogs(crate::routing::backlog::Backlogs),
    /// A client waits for an on-demand certificate.
    #[prost(message, tag = "266")]
    CertificateWanted(HostName),
    #[prost(message, tag = "16")]
    Hello(Hello),
    #[prost(message, tag = "17")]
    GateClosed(GateClosed),
    #[prost(message, tag = "18")]
    Pong(Number),
    #[prost(message, tag = "19")]
    Trouble(Trouble),
    #[prost(message, tag = "20")]
    Stats(Stats),
    /// The delta did not fit: send the whole table.
    #[prost(message, tag = "21")]
    NeedTable(Version),
    /// Every worker serves this table now.
    #[prost(message, tag = "22")]
    TableServed(Version),
    #[prost(message, tag = "28")]
    AccessPage(crate::AccessPage),
    /// Requests wait for an on-demand service that has no backends. Repeated while they do.
    #[prost(message, tag = "29")]
    RequestsWaiting(Process),
    /// The proxy uses this version of [`Callers`] now.
    #[prost(message, tag = "30")]
    CallersApplied(Number),
}

/// The frame's bytes, ready to be written.
pub fn encode(body: Body) -> Vec<u8> {
    let frame = Frame { body: Some(body) };
    let length = frame.encoded_len();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + length);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&(length as u32).to_le_bytes());
    frame.encode(&mut bytes).expect("a Vec grows as needed");
    bytes
}

/// Returns the length of the frame that follows a header.
///
/// # Errors
/// The header is invalid, or the frame exceeds [`MAX_FRAME_BYTES`].
pub fn frame_length(header: [u8; HEADER_BYTES]) -> io::Result<usize> {
    let (magic, length) = header.split_at(4);
    if magic != MAGIC {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not a frame of the proxy's protocol"));
    }
    let length = u32::from_le_bytes([length[0], length[1], length[2], length[3]]) as usize;
    if length > MAX_FRAME_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a frame of {length} bytes")));
    }
    Ok(length)
}

/// The message in a frame; `None` for a kind that this version does not know, to be ignored.
///
/// # Errors
/// The bytes are not a valid frame.
pub fn decode(bytes: &[u8]) -> io::Result<Option<Body>> {
    let frame = Frame::decode(bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    Ok(frame.body)
}

/// The next message. Not cancel safe: let one task do the reading.
///
/// # Errors
/// The stream closed or failed, or the data is not a valid frame.
pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Body>> {
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header).await?;
    let length = frame_length(header)?;
    let mut bytes = Vec::new();

    // Grows with what really arrives, not with what the header promised.
    stream.take(length as u64).read_to_end(&mut bytes).await?;
    if bytes.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    decode(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_round_trip_and_invalid_frames_are_rejected() {
        let body =
            Body::CloseGate(CloseGate { instance: 7, attempt: 1, drain_ms: 100, request: 3, streams: 0 });
        let bytes = encode(body.clone());
        assert_eq!(read(&mut &bytes[..]).await.unwrap(), Some(body));
        assert!(read(&mut &bytes[..bytes.len() - 1]).await.is_err());
        assert!(read(&mut &b"GET / HTTP/1.1\r\n"[..]).await.is_err());
        let mut huge = MAGIC.to_vec();
        huge.extend_from_slice(&u32::MAX.to_le_bytes());
        assert!(read(&mut &huge[..]).await.is_err());
    }
}
