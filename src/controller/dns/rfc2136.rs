//! Dynamic updates (RFC 2136), signed with TSIG (RFC 8945), over TCP.

use super::Error;
use super::client::{Change, Existing, Value};
use domain::base::iana::{Class, Opcode, Rcode, Rtype};
use domain::base::message_builder::AdditionalBuilder;
use domain::base::{Message, MessageBuilder, Name, UnknownRecordData};
use domain::rdata::AllRecordData;
use domain::rdata::tsig::Time48;
use domain::tsig::{Algorithm, ClientTransaction, Key, KeyName, ValidationError};
use nodectl_base::clock;
use nodectl_base::outbound::apps::Call;
use nodectl_base::outbound::names;
use nodectl_model::dns::is_within;
use nodectl_model::routes::policy::Requester;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zeroize::Zeroizing;

/// For a whole exchange, with the connection.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A secondary that has missed its NOTIFY will not catch up soon, and the CA may not ask that one.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(120);
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

type Request = AdditionalBuilder<Vec<u8>>;
/// The name, class, TTL and data of a prerequisite or an update.
type Entry = (Name<Vec<u8>>, Class, u32, UnknownRecordData<Vec<u8>>);

pub(super) struct Rfc2136 {
    /// `HOST:PORT`.
    server: String,
    key: Key,
    /// The apex of the zone, by the name that the operator gave.
    apexes: tokio::sync::Mutex<BTreeMap<String, String>>,
}

struct Reply {
    rcode: Rcode,
    is_authoritative: bool,
    /// The answer and authority sections: the owner in lower case, the TTL and the data.
    records: Vec<(String, u32, Data)>,
}

#[derive(PartialEq, Eq)]
enum Data {
    Value(Value),
    Alias(String),
    NameServer(String),
    StartOfAuthority,
}

impl Rfc2136 {
    pub fn new(server: &str, key_name: &str, algorithm: &str, secret: &str) -> Result<Self, Error> {
        let algorithm: Algorithm = algorithm.parse().map_err(|_| {
            Error::new(format!(
                "the TSIG algorithm {algorithm:?} is not supported: use hmac-sha256, hmac-sha384, hmac-sha512 or hmac-sha1"
            ))
        })?;
        let name: KeyName =
            key_name.parse().map_err(|_| Error::new(format!("invalid key name {key_name:?}")))?;
        let secret = data_encoding::BASE64.decode(secret.as_bytes()).map(Zeroizing::new);
        let secret = secret
            .map_err(|_| Error::new("the TSIG secret must be in base64, as in the server's configuration"))?;

        let key =
            Key::new(algorithm, &secret, name, None, None).map_err(|error| Error::new(error.to_string()))?;
        Ok(Self { server: server.to_owned(), key, apexes: tokio::sync::Mutex::default() })
    }

    /// Sends an update that changes nothing, which the server authorizes like any other.
    pub async fn check(&self, zone: &str) -> Result<(), Error> {
        let apex = self.apex(zone).await?;
        let has_soa = entry(&apex, Class::ANY, 0, Rtype::SOA, Vec::new())?;
        let request = update(&apex, vec![has_soa], Vec::new())?;
        self.send(request, "an update", &[]).await.map(drop)
    }

    pub async fn look_up(&self, zone: &str, name: &str) -> Result<Existing, Error> {
        let answer = self.resolve(name).await?;
        Ok(if self.is_from_wildcard(zone, name, &answer).await? { Existing::default() } else { answer })
    }

    /// Each host comes with the domain of its wildcard.
    pub async fn hidden_hosts(&self, zone: &str, hosts: &[(&str, &str)]) -> Result<Vec<String>, Error> {
        let mut hidden = Vec::new();
        for &(host, _) in hosts {
            let answer = self.resolve(host).await?;
            if !self.is_from_wildcard(zone, host, &answer).await? {
                hidden.push(host.to_owned());
            }
        }
        Ok(hidden)
    }

    /// The records that a resolver gets for `name`.
    async fn resolve(&self, name: &str) -> Result<Existing, Error> {
        let mut existing = Existing::default();
        for rtype in [Rtype::A, Rtype::AAAA] {
            let reply = self.send(query(name, rtype)?, "a query", &[Rcode::NXDOMAIN]).await?;
            for (_, ttl_s, data) in reply.records.into_iter().filter(|(owner, _, _)| owner == name) {
                match data {
                    Data::Value(Value::Address(address)) => {
                        existing.addresses.insert(address);
                        existing.ttl_s = existing.ttl_s.max(Some(ttl_s));
                    }
                    Data::Alias(target) => existing.alias = Some(target),
                    _ => {}
                }
            }
        }
        Ok(existing)
    }

    async fn is_from_wildcard(&self, zone: &str, name: &str, answer: &Existing) -> Result<bool, Error> {
        let rtype = match (&answer.alias, answer.addresses.first()) {
            (Some(_), _) => Rtype::CNAME,
            (None, Some(address)) => encode(&Value::Address(*address)).0,
            (None, None) => return Ok(false),
        };

        // A query cannot tell the name's own records from those of a wildcard, but a prerequisite can (§2.4.1).
        let exists = entry(name, Class::ANY, 0, rtype, Vec::new())?;
        let request = update(&self.apex(zone).await?, vec![exists], Vec::new())?;
        let reply = self.send(request, "an update", &[Rcode::NXRRSET]).await?;
        Ok(reply.rcode == Rcode::NXRRSET)
    }

    /// The server applies the whole change or none of it.
    pub async fn apply(&self, zone: &str, name: &str, ttl_s: u32, change: &Change) -> Result<(), Error> {
        // Knot ignores the addition of a record that it has, and so a new TTL, unless that is deleted first.
        let steps = [
            (&change.add, Class::NONE, 0),
            (&change.add, Class::IN, ttl_s),
            (&change.remove, Class::NONE, 0),
        ];
        let mut updates = Vec::new();
        for (values, class, ttl_s) in steps {
            for value in values {
                let (rtype, data) = encode(value);
                updates.push(entry(name, class, ttl_s, rtype, data)?);
            }
        }

        let request = update(&self.apex(zone).await?, Vec::new(), updates)?;
        self.send(request, "an update", &[]).await.map(drop)
    }

    /// Waits for the zone's name servers to have the record, except those that this node cannot reach.
    pub async fn wait_for_text(&self, zone: &str, name: &str, text: &str) -> Result<(), Error> {
        let apex = self.apex(zone).await?;
        let reply = self.send(query(&apex, Rtype::NS)?, "a query", &[]).await?;
        let (wanted, began) = (Data::Value(Value::Text(text.to_owned())), Instant::now());

        for (_, _, data) in reply.records {
            let Data::NameServer(host) = data else { continue };
            let server = format!("{host}:53");
            while let Ok(response) = exchange(&server, query(name, Rtype::TXT)?.finish()).await
                && let Some(reply) = Reply::parse(&response)
                && reply.is_authoritative
                && !reply.records.iter().any(|(_, _, data)| *data == wanted)
            {
                if began.elapsed() > PROPAGATION_TIMEOUT {
                    tracing::warn!(name, server, "a name server does not have the dns-01 challenge yet");
                    break;
                }
                tokio::time::sleep(PROPAGATION_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// The operator may have named a domain within a zone.
    async fn apex(&self, domain: &str) -> Result<String, Error> {
        if let Some(apex) = self.apexes.lock().await.get(domain) {
            return Ok(apex.clone());
        }

        let subject = format!("a query for the zone of {domain}");
        let reply = self.send(query(domain, Rtype::SOA)?, &subject, &[Rcode::NXDOMAIN]).await?;
        let mut records = reply.records.into_iter();
        let found =
            records.find(|(owner, _, data)| *data == Data::StartOfAuthority && is_within(domain, owner));
        let Some((apex, _, _)) = found.filter(|_| reply.is_authoritative) else {
            return Err(Error::new(format!("{} is not authoritative for {domain}", self.server)));
        };

        self.apexes.lock().await.insert(domain.to_owned(), apex.clone());
        Ok(apex)
    }

    /// Signs `request` and verifies the reply, whose code must be NOERROR or one of `also_accepted`.
    async fn send(
        &self,
        mut request: Request,
        subject: &str,
        also_accepted: &[Rcode],
    ) -> Result<Reply, Error> {
        let now = || Time48::from_u64(clock::now().unix_ms / 1000);
        let transaction = ClientTransaction::request(&self.key, &mut request, now()).map_err(too_large)?;
        let response = exchange(&self.server, request.finish()).await?;

        let server = &self.server;
        let malformed = || Error::new(format!("{server} sent a malformed reply"));
        let reply = Reply::parse(&response).ok_or_else(malformed)?;
        let verified =
            transaction.answer(&mut Message::from_octets(response).map_err(|_| malformed())?, now());

        let is_accepted = reply.rcode == Rcode::NOERROR || also_accepted.contains(&reply.rcode);
        let key = self.key.name();
        let explanation = match verified {
            Ok(()) if is_accepted => return Ok(reply),
            Err(ValidationError::ServerBadKey) => {
                format!(
                    " (BADKEY): it does not know the key {key} with this algorithm, or does not allow it this"
                )
            }
            Err(ValidationError::ServerBadSig) => format!(" (BADSIG): the secret of the key {key} is wrong"),
            Err(ValidationError::ServerBadTime { .. } | ValidationError::BadTime) => {
                " (BADTIME): its clock and this node's differ by more than five minutes".to_owned()
            }
            Err(error) if is_accepted => format!(", but without a valid signature: {error}"),
            Ok(()) | Err(_) => String::new(),
        };
        Err(Error::new(format!("{server} answered {subject} with {}{explanation}", reply.rcode)))
    }
}

impl Reply {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let message = Message::from_octets(bytes).ok()?;
        let mut records = Vec::new();
        for section in [message.answer().ok()?, message.authority().ok()?] {
            for record in section.limit_to_in::<AllRecordData<_, _>>().flatten() {
                let data = match record.data() {
                    AllRecordData::A(a) => Data::Value(Value::Address(a.addr().into())),
                    AllRecordData::Aaaa(aaaa) => Data::Value(Value::Address(aaaa.addr().into())),
                    AllRecordData::Txt(txt) => {
                        let bytes: Vec<u8> = txt.iter().flatten().copied().collect();
                        Data::Value(Value::Text(String::from_utf8_lossy(&bytes).into_owned()))
                    }
                    AllRecordData::Cname(cname) => Data::Alias(cname.cname().to_string()),
                    AllRecordData::Ns(ns) => Data::NameServer(ns.nsdname().to_string()),
                    AllRecordData::Soa(_) => Data::StartOfAuthority,
                    _ => continue,
                };
                records.push((record.owner().to_string().to_ascii_lowercase(), record.ttl().as_secs(), data));
            }
        }
        Some(Self { rcode: message.header().rcode(), is_authoritative: message.header().aa(), records })
    }
}

fn query(name: &str, rtype: Rtype) -> Result<Request, Error> {
    let mut question = builder(Opcode::QUERY).question();
    question.push((parse_name(name)?, rtype)).map_err(too_large)?;
    Ok(question.additional())
}

/// The sections of an update take the places of the question, the answer and the authority (§2).
fn update(apex: &str, prerequisites: Vec<Entry>, updates: Vec<Entry>) -> Result<Request, Error> {
    let mut zone = builder(Opcode::UPDATE).question();
    zone.push((parse_name(apex)?, Rtype::SOA)).map_err(too_large)?;

    let mut section = zone.answer();
    prerequisites.into_iter().try_for_each(|entry| section.push(entry)).map_err(too_large)?;
    let mut section = section.authority();
    updates.into_iter().try_for_each(|entry| section.push(entry)).map_err(too_large)?;
    Ok(section.additional())
}

fn builder(opcode: Opcode) -> MessageBuilder<Vec<u8>> {
    let mut builder = MessageBuilder::new_vec();
    builder.header_mut().set_id(clock::random_u64() as u16);
    builder.header_mut().set_opcode(opcode);
    builder
}

fn entry(name: &str, class: Class, ttl_s: u32, rtype: Rtype, data: Vec<u8>) -> Result<Entry, Error> {
    Ok((parse_name(name)?, class, ttl_s, UnknownRecordData::from_octets(rtype, data).map_err(too_large)?))
}

fn encode(value: &Value) -> (Rtype, Vec<u8>) {
    match value {
        Value::Address(IpAddr::V4(address)) => (Rtype::A, address.octets().to_vec()),
        Value::Address(IpAddr::V6(address)) => (Rtype::AAAA, address.octets().to_vec()),
        Value::Text(text) => {
            let strings = text.as_bytes().chunks(255);
            (Rtype::TXT, strings.flat_map(|string| [&[string.len() as u8][..], string].concat()).collect())
        }
    }
}

fn parse_name(name: &str) -> Result<Name<Vec<u8>>, Error> {
    Name::vec_from_str(name).map_err(|error| Error::new(format!("invalid name {name}: {error}")))
}

fn too_large<E>(_: E) -> Error {
    Error::new("the DNS message is too large")
}

async fn connect(host: &str, port: u16) -> std::io::Result<TcpStream> {
    if let Some(call) = Call::to_host(host, port, Requester::Cluster) {
        return call.connect().await;
    }

    let ips = names::resolve(host).await.map_err(std::io::Error::other)?;
    let addresses: Vec<SocketAddr> = ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
    TcpStream::connect(&addresses[..]).await
}

/// `server` is `HOST:PORT`.
async fn exchange(server: &str, request: Vec<u8>) -> Result<Vec<u8>, Error> {
    let length = u16::try_from(request.len()).map_err(too_large)?;
    let (host, port) = server.rsplit_once(':').unwrap_or((server, ""));
    let port = port.parse().unwrap_or(53);

    let exchanged = async {
        let mut stream = connect(host, port).await?;
        stream.write_all(&[&length.to_be_bytes()[..], &request[..]].concat()).await?;

        let length = stream.read_u16().await?;
        let mut response = vec![0; usize::from(length)];
        stream.read_exact(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    match tokio::time::timeout(TIMEOUT, Box::pin(exchanged)).await {
        Ok(result) => result.map_err(|error| Error::new(format!("could not reach {server}: {error}"))),
        Err(_) => {
            Err(Error::new(format!("{server} did not respond over TCP within {} s", TIMEOUT.as_secs())))
        }
    }
}
