//! Decides how to answer one DNS query. Pure.
//!
//! Responses are built from the query's own bytes, which preserves its letter case (0x20 encoding). Only a
//! list of instances needs name compression. Queries that RFC 1035 lets a server reject get an error
//! (FORMERR, NOTIMP, REFUSED). Only input that may itself be a response is dropped silently, so that two
//! servers cannot loop forever.

use super::names::{Found, Names, zone_of};
use domain::base::iana::{Class, Opcode, OptRcode, Rcode, Rtype};
use domain::base::message_builder::{AnswerBuilder, AuthorityBuilder, StaticCompressor};
use domain::base::name::ToLabelIter;
use domain::base::wire::Composer;
use domain::base::{CharStr, Message, MessageBuilder, Name, Serial, Ttl};
use domain::rdata::{A, Hinfo, Ns, Ptr, Soa, Srv};
use nodectl_model::routes::internal::DOMAIN;
use nodectl_model::routes::policy::Caller;
use std::net::{IpAddr, Ipv4Addr};

/// Short, because an app's address never changes but its name can pass to another app at any time.
const TTL: Ttl = Ttl::from_secs(5);
/// Short, because a missing app may be deployed at any time (RFC 2308 §5).
const NEGATIVE_TTL: Ttl = Ttl::from_secs(1);
/// Instances come and go with every deploy.
const LIST_TTL: Ttl = Ttl::from_secs(1);
/// An A record whose name is a pointer.
const ADDRESS_RECORD_BYTES: usize = 16;
const OPT_RECORD_BYTES: usize = 11;
/// From DNS Flag Day 2020: fits any path without fragmentation.
const UDP_BYTES: u16 = 1232;
/// RFC 1035 §4.2.1.
const PLAIN_UDP_BYTES: usize = 512;

/// The decision for one query.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Answer(Vec<u8>),
    /// Forward the query to the host's name servers.
    Forward,
    /// The input is not a query; send nothing.
    Silence,
}

/// Decides on one query. `names` is `None` before the first table, and `caller` for an unknown source.
/// `stream` is true for TCP.
pub fn answer(
    names: Option<&Names>,
    caller: Option<&Caller>,
    from: IpAddr,
    query: &[u8],
    stream: bool,
) -> Verdict {
    let Ok(message) = Message::from_octets(query) else { return Verdict::Silence };
    if message.header().qr() {
        return Verdict::Silence;
    }
    match judge(names, caller, from, &message, stream) {
        Ok(verdict) => verdict,
        Err(rcode) => Verdict::Answer(refuse(&message, rcode)),
    }
}

fn judge(
    names: Option<&Names>,
    caller: Option<&Caller>,
    from: IpAddr,
    message: &Message<&[u8]>,
    stream: bool,
) -> Result<Verdict, Rcode> {
    if message.header().opcode() != Opcode::QUERY {
        return Err(Rcode::NOTIMP);
    }

    let question = message.sole_question().map_err(|_| Rcode::FORMERR)?;
    let edns = edns(message)?;
    if edns.as_ref().is_some_and(|edns| edns.version > 0) {
        return Ok(Verdict::Answer(bad_version(message)));
    }

    let labels: Vec<Vec<u8>> = question
        .qname()
        .iter_labels()
        .map(|label| label.as_slice().to_ascii_lowercase())
        .filter(|label| !label.is_empty())
        .collect();

    let (class, kind) = (question.qclass(), question.qtype());
    // No zone transfers, and other classes would only reveal details of the server.
    if class != Class::IN || matches!(kind, Rtype::AXFR | Rtype::IXFR) {
        return Err(Rcode::REFUSED);
    }

    // Without a table, `web.shop.internal` cannot be told from a name in another zone.
    if names.is_none() && labels.last().is_some_and(|last| last == DOMAIN.as_bytes()) {
        return Err(Rcode::SERVFAIL);
    }

    let empty = Names::default();
    let own_name = match (names, caller, from) {
        (Some(names), Some(caller), IpAddr::V4(from)) => names.find_own_name(caller, from, &labels),
        _ => None,
    };
    let found = own_name.or_else(|| names.unwrap_or(&empty).find(caller, &labels));
    let Some(mut found) = found else { return Ok(Verdict::Forward) };
    let Some(names) = names else { return Err(Rcode::SERVFAIL) };
    if let (Found::Addresses(addresses), Some(caller), IpAddr::V4(from)) = (&mut found, caller, from) {
        names.correct_own_address(addresses, caller, from);
    }

    let max_bytes = match (&edns, stream) {
        (_, true) => usize::from(u16::MAX),
        (Some(edns), _) => usize::from(edns.size.min(UDP_BYTES)).max(PLAIN_UDP_BYTES),
        (None, _) => PLAIN_UDP_BYTES,
    };
    let built = match &found {
        Found::Addresses(addresses) if kind == Rtype::A && !addresses.is_empty() => {
            build_list(message, question.qname(), addresses, max_bytes, edns.is_some())
        }
        _ => build(message, question.qname(), kind, &found, &zone_of(&labels), edns.is_some()),
    };
    let built = built.map_err(|_| Rcode::SERVFAIL)?;
    if built.len() <= max_bytes {
        return Ok(Verdict::Answer(built));
    }

    Ok(Verdict::Answer(truncated(message, edns.is_some())))
}

/// The fields of a query's OPT record (RFC 6891).
struct Edns {
    size: u16,
    version: u8,
}

/// # Errors
/// A record after the question is malformed, or there are two OPT records (RFC 6891 §6.1.1).
fn edns(message: &Message<&[u8]>) -> Result<Option<Edns>, Rcode> {
    let mut edns = None;
    let bad = |_| Rcode::FORMERR;
    for record in message.additional().map_err(bad)? {
        let record = record.map_err(bad)?;
        if record.rtype() == Rtype::OPT {
            if edns.is_some() {
                return Err(Rcode::FORMERR);
            }
            let opt = message.opt().ok_or(Rcode::FORMERR)?;
            edns = Some(Edns { size: opt.udp_payload_size(), version: opt.version() });
        }
    }

    Ok(edns)
}

type Built<T = Vec<u8>> = Result<T, Box<dyn std::error::Error>>;

fn build(
    message: &Message<&[u8]>,
    name: impl domain::base::ToName + Copy,
    kind: Rtype,
    found: &Found,
    zone: &str,
    edns: bool,
) -> Built {
    let rcode = if *found == Found::Nothing { Rcode::NXDOMAIN } else { Rcode::NOERROR };
    let mut response = MessageBuilder::new_vec().start_answer(message, rcode)?;
    response.header_mut().set_aa(true);
    response.header_mut().set_ra(true);

    let text = |text: &str| text.parse::<Name<Vec<u8>>>();
    let mut is_answered = true;
    match (found, kind) {
        (Found::Nothing | Found::Empty, _) => is_answered = false,
        // RFC 8482 §4.2.
        (_, Rtype::ANY) => {
            let (cpu, os) = (CharStr::from_octets(b"RFC8482".to_vec())?, CharStr::from_octets(Vec::new())?);
            response.push((name, TTL, Hinfo::new(cpu, os)))?;
        }
        (Found::Address(address), Rtype::A) => response.push((name, TTL, A::new(*address)))?,
        (Found::Service { port, target }, Rtype::SRV) => {
            response.push((name, TTL, Srv::new(0, 0, *port, text(target)?)))?;
        }
        (Found::Pointer(host), Rtype::PTR) => response.push((name, TTL, Ptr::new(text(host)?)))?,
        (Found::Apex, Rtype::SOA) => response.push((name, TTL, soa()?))?,
        (Found::Apex, Rtype::NS) => response.push((name, TTL, Ns::new(text("dns.internal.")?)))?,
        _ => is_answered = false,
    }

    let mut authority = response.authority();
    if !is_answered {
        authority.push((text(zone)?, NEGATIVE_TTL, soa()?))?;
    }

    finish(authority, edns, OptRcode::from(rcode))
}

/// A truncated list keeps the addresses that fit, because musl before 1.2.4 does not retry over TCP. The query's id
/// chooses the first address, so that clients do not all take the same one.
fn build_list(
    message: &Message<&[u8]>,
    name: impl domain::base::ToName + Copy,
    addresses: &[Ipv4Addr],
    max_bytes: usize,
    edns: bool,
) -> Built {
    let builder = MessageBuilder::from_target(StaticCompressor::new(Vec::<u8>::new()))?;
    let mut response = builder.start_answer(message, Rcode::NOERROR)?;
    let capacity =
        max_bytes.saturating_sub(response.as_slice().len() + OPT_RECORD_BYTES) / ADDRESS_RECORD_BYTES;
    response.header_mut().set_aa(true);
    response.header_mut().set_ra(true);
    response.header_mut().set_tc(addresses.len() > capacity);

    let (last, first) = addresses.split_at(usize::from(message.header().id()) % addresses.len());
    for address in first.iter().chain(last).take(capacity) {
        response.push((name, LIST_TTL, A::new(*address)))?;
    }
    Ok(finish(response.authority(), edns, OptRcode::NOERROR)?.into_target())
}

fn soa() -> Result<Soa<Name<Vec<u8>>>, Box<dyn std::error::Error>> {
    let (server, mailbox) = ("dns.internal.".parse()?, "nobody.invalid.".parse()?);
    let hour = Ttl::from_secs(3600);
    Ok(Soa::new(server, mailbox, Serial(1), hour, hour, hour, NEGATIVE_TTL))
}

fn finish<T: Composer>(authority: AuthorityBuilder<T>, edns: bool, rcode: OptRcode) -> Built<T> {
    let mut additional = authority.additional();
    if edns {
        additional.opt(|opt| {
            opt.set_udp_payload_size(UDP_BYTES);
            opt.set_rcode(rcode);
            Ok(())
        })?;
    }
    Ok(additional.finish())
}

/// Builds a response that carries only `rcode`.
pub fn refuse(message: &Message<&[u8]>, rcode: Rcode) -> Vec<u8> {
    let mut response = MessageBuilder::new_vec().start_error(message, rcode);
    response.header_mut().set_ra(true);
    let edns = message.opt().is_some();
    finish(response.authority(), edns, OptRcode::from(rcode)).unwrap_or_default()
}

fn bad_version(message: &Message<&[u8]>) -> Vec<u8> {
    let response: AnswerBuilder<Vec<u8>> = MessageBuilder::new_vec().start_error(message, Rcode::NOERROR);
    finish(response.authority(), true, OptRcode::BADVERS).unwrap_or_default()
}

fn truncated(message: &Message<&[u8]>, edns: bool) -> Vec<u8> {
    let mut response = MessageBuilder::new_vec().start_error(message, Rcode::NOERROR);
    response.header_mut().set_aa(true);
    response.header_mut().set_tc(true);
    finish(response.authority(), edns, OptRcode::NOERROR).unwrap_or_default()
}

/// Builds the SERVFAIL response for a query that could not be forwarded or got no response.
pub fn failed(query: &[u8]) -> Option<Vec<u8>> {
    let message = Message::from_octets(query).ok()?;
    Some(refuse(&message, Rcode::SERVFAIL))
}
