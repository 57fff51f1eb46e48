//! DNS from a client's point of view: verdicts on single messages, and the sockets.

use super::answer::Verdict;
use super::names::Names;
use super::serve::{Sockets, serve};
use super::upstream::Servers;
use super::{Limits, tests::support::*};
use domain::base::iana::{Class, Opcode, OptRcode, Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name};
use domain::rdata::{A, AllRecordData, Hinfo, Ptr, Soa, Srv};
use proptest::prelude::*;
use std::net::SocketAddr;
use std::time::Duration;

mod support {
    use super::*;
    use nodectl_model::ids::{AppKey, AppName, ProcessKey, ProcessName, TenantName};
    use nodectl_model::routes::internal::Internal;
    use nodectl_model::routes::{RoutingTable, Service};

    pub fn table() -> RoutingTable {
        let mut table = RoutingTable::default();
        let name = |text: &str| ProcessName::new(text).unwrap();
        for (app, number, tcp) in [("shop", 1, None), ("db", 258, Some(5432))] {
            let key = AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).unwrap() };
            let main = if app == "db" { "postgres" } else { "web" };
            let tcp = tcp.map(|port| (port, name(main))).into_iter().collect();
            table
                .internal
                .insert(key.clone(), Internal { number, main: Some(name(main)), tcp, ..Internal::default() });

            let processes: &[&str] = if app == "db" { &["postgres"] } else { &["web", "api"] };
            for process in processes {
                table
                    .services
                    .insert(ProcessKey { app: key.clone(), process: name(process) }, Service::default());
            }
        }

        table
    }

    /// The verdict for a source that is not a known container.
    pub fn answer(names: Option<&Names>, query: &[u8], stream: bool) -> Verdict {
        crate::discovery::answer::answer(names, None, [10, 209, 0, 9].into(), query, stream)
    }

    pub fn build_query(name: &str, kind: Rtype) -> Vec<u8> {
        let mut builder = MessageBuilder::new_vec();
        builder.header_mut().set_id(4711);
        builder.header_mut().set_rd(true);
        let mut builder = builder.question();
        builder.push((name.parse::<Name<Vec<u8>>>().unwrap(), kind)).unwrap();
        builder.finish()
    }

    pub fn response_to(query: &[u8]) -> Message<Vec<u8>> {
        match answer(Some(&Names::of(&table())), query, false) {
            Verdict::Answer(response) => Message::from_octets(response).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    /// The first record of an answer, as it would be written in a zone file.
    pub fn first(message: &Message<Vec<u8>>) -> String {
        let mut records = message.answer().unwrap().limit_to::<AllRecordData<_, _>>();
        records.next().map(|record| record.unwrap().data().to_string()).unwrap_or_default()
    }
}

#[test]
fn internal_names_resolve_to_app_addresses() {
    for (name, kind, expected) in [
        ("shop.internal.", Rtype::A, "240.209.0.1"),
        ("SHOP.Internal.", Rtype::A, "240.209.0.1"),
        ("api.shop.internal.", Rtype::A, "240.209.0.1"),
        ("db.internal.", Rtype::A, "240.209.1.2"),
        ("_postgres._tcp.db.internal.", Rtype::SRV, "0 0 5432 db.internal"),
        ("_web._tcp.shop.internal.", Rtype::SRV, "0 0 80 shop.internal"),
        ("2.1.209.240.in-addr.arpa.", Rtype::PTR, "db.internal"),
    ] {
        let response = response_to(&build_query(name, kind));
        assert_eq!(response.header().rcode(), Rcode::NOERROR, "{name}");
        assert!(response.header().aa() && response.header().qr(), "{name}");
        assert_eq!(first(&response).trim_end_matches('.'), expected, "{name}");
        assert_eq!(response.header().id(), 4711);
    }
}

#[test]
fn a_long_list_of_instances_is_truncated_over_udp_and_complete_over_tcp() {
    use nodectl_model::ids::{InstanceId, NodeId, ProcessName};
    use nodectl_model::routes::instances::NamedSlot;

    let named = |index: u16| NamedSlot {
        process: ProcessName::new("web").unwrap(),
        slot: u32::from(index) + 1,
        is_wanted: true,
        instance: Some((InstanceId(index.into()), NodeId(1))),
        address: None,
    };
    let mut table = table();
    let key = table.internal.keys().find(|key| key.app.as_str() == "shop").unwrap().clone();
    let slots = (0..2048).map(|index| (index, named(index))).collect();
    table.internal.get_mut(&key).unwrap().slots = std::sync::Arc::new(slots);

    let query = build_query("ALL.web.shop.internal.", Rtype::A);
    for (is_tcp, expected) in [(false, (true, 28)), (true, (false, 2048))] {
        let Verdict::Answer(bytes) = answer(Some(&Names::of(&table)), &query, is_tcp) else {
            panic!("no answer")
        };
        let response = Message::from_octets(bytes).unwrap();
        let records = response.answer().unwrap().limit_to::<A>();
        let addresses: std::collections::BTreeSet<_> = records.map(|it| it.unwrap().data().addr()).collect();
        assert_eq!((response.header().tc(), addresses.len()), expected);
    }
}

#[test]
fn nxdomain_is_distinguished_from_nodata() {
    for (name, kind, expected) in [
        ("shop.internal.", Rtype::AAAA, Rcode::NOERROR),
        ("api.shop.internal.", Rtype::MX, Rcode::NOERROR),
        ("_tcp.db.internal.", Rtype::A, Rcode::NOERROR),
        ("internal.", Rtype::A, Rcode::NOERROR),
        ("1.209.240.in-addr.arpa.", Rtype::PTR, Rcode::NOERROR),
        ("nobody.internal.", Rtype::A, Rcode::NXDOMAIN),
        ("nobody.internal.", Rtype::AAAA, Rcode::NXDOMAIN),
        ("nobody.shop.internal.", Rtype::A, Rcode::NXDOMAIN),
        ("a.api.shop.internal.", Rtype::A, Rcode::NXDOMAIN),
        ("_api._tcp.shop.internal.", Rtype::SRV, Rcode::NXDOMAIN),
        ("9.9.209.240.in-addr.arpa.", Rtype::PTR, Rcode::NXDOMAIN),
        ("x.1.209.240.in-addr.arpa.", Rtype::PTR, Rcode::NXDOMAIN),
    ] {
        let response = response_to(&build_query(name, kind));
        assert_eq!(response.header().rcode(), expected, "{name} {kind}");
        assert_eq!(response.header_counts().ancount(), 0, "{name} {kind}");
        let authority = response.authority().unwrap().limit_to::<Soa<_>>().next().unwrap().unwrap();
        assert!(authority.ttl().as_secs() <= 1, "what is not there may be there in a moment: {name}");
    }
}

#[test]
fn response_preserves_query_name_case() {
    let query = build_query("sHoP.iNtErNaL.", Rtype::A);
    let response = response_to(&query);
    assert_eq!(&response.as_slice()[12..12 + 15], &query[12..12 + 15]);
}

#[test]
fn only_external_names_are_forwarded() {
    let names = Names::of(&table());
    for (name, forward) in [
        ("example.com.", true),
        ("internal.example.com.", true),
        ("xinternal.", true),
        (".", true),
        ("1.0.0.10.in-addr.arpa.", true),
        ("any.thing.at.shop.internal.", false),
        ("9.9.209.240.in-addr.arpa.", false),
    ] {
        let verdict = answer(Some(&names), &build_query(name, Rtype::A), false);
        assert_eq!(verdict == Verdict::Forward, forward, "{name}");
        // Nor while there is no table.
        let verdict = answer(None, &build_query(name, Rtype::A), false);
        assert_eq!(verdict == Verdict::Forward, forward, "{name}");
    }
}

#[test]
fn foreign_internal_zones_are_forwarded_once_the_apps_are_known() {
    let query = build_query("x.ec2.internal.", Rtype::A);
    assert_eq!(answer(Some(&Names::of(&table())), &query, false), Verdict::Forward);
    assert_ne!(answer(None, &query, false), Verdict::Forward);
}

#[test]
fn names_depend_on_the_callers_tenant() {
    use super::names::Found;
    use nodectl_model::ids::{AppKey, AppName, ProcessKey, ProcessName, TenantName};
    use nodectl_model::routes::internal::{Internal, address_of};
    use nodectl_model::routes::policy::{Caller, Source};

    let mut table = table();
    let web = ProcessName::new("web").unwrap();
    for (app, number, allowed) in [("shop", 2, "default/shop"), ("tenant", 513, "other")] {
        let key = AppKey { tenant: TenantName::new("billing").unwrap(), app: AppName::new(app).unwrap() };
        let mut internal = Internal { number, main: Some(web.clone()), ..Internal::default() };
        internal.callers.allowed.insert(allowed.parse().unwrap());
        table.internal.insert(key.clone(), internal);
        table.services.insert(ProcessKey { app: key, process: web.clone() }, Default::default());
    }

    let names = Names::of(&table);
    let address = |number| Some(Found::Address(address_of(number)));
    let pointer = |host: &str| Some(Found::Pointer(host.into()));
    let service = |host: &str| Some(Found::Service { port: 80, target: host.into() });

    let nothing = || Some(Found::Nothing);
    for (from, name, expected) in [
        ("default/db", "shop.internal", address(1)),
        ("billing/x", "shop.internal", address(2)),
        ("billing/x", "shop.billing.tenant.internal", address(2)),
        ("billing/x", "db.internal", nothing()),
        ("billing/x", "postgres.db.internal", None),
        ("billing/x", "db.default.tenant.internal", nothing()),
        ("billing/x", "web.tenant.internal", address(513)),
        ("billing/x", "_web._tcp.tenant.internal", service("tenant.internal.")),
        ("billing/x", "2.0.209.240.in-addr.arpa", pointer("shop.internal.")),
        ("default/shop", "web.shop.billing.tenant.internal", address(2)),
        ("default/shop", "_web._tcp.shop.billing.tenant.internal", service("shop.billing.tenant.internal.")),
        ("default/shop", "2.0.209.240.in-addr.arpa", pointer("shop.billing.tenant.internal.")),
        ("default/db", "shop.billing.tenant.internal", nothing()),
        ("default/db", "shop.missing.tenant.internal", nothing()),
        ("default/db", "2.0.209.240.in-addr.arpa", nothing()),
        ("default/db", "2.209.240.in-addr.arpa", nothing()),
        ("", "shop.internal", nothing()),
        ("", "1.0.209.240.in-addr.arpa", nothing()),
    ] {
        let caller = from
            .parse::<Source>()
            .ok()
            .map(|from| Caller { app: from.app, ..Caller::of_tenant(from.tenant) });
        let labels: Vec<Vec<u8>> = name.split('.').map(|label| label.as_bytes().to_vec()).collect();
        assert_eq!(names.find(caller.as_ref(), &labels), expected, "{name} from {from}");
    }
}

#[test]
fn any_query_gets_a_minimal_response() {
    let response = response_to(&build_query("shop.internal.", Rtype::ANY));
    let records: Vec<_> = response.answer().unwrap().limit_to::<Hinfo<_>>().map(Result::unwrap).collect();
    assert_eq!((records.len(), response.header_counts().ancount()), (1, 1));
    assert_eq!(response_to(&build_query("nobody.internal.", Rtype::ANY)).header().rcode(), Rcode::NXDOMAIN);
}

#[test]
fn malformed_queries_get_the_matching_rcode_or_are_dropped() {
    let plain = build_query("shop.internal.", Rtype::A);
    let rcode = |bytes: &[u8]| response_to(bytes).header().rcode();
    let changed = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = plain.clone();
        change(&mut bytes);
        bytes
    };
    assert_eq!(rcode(&changed(&|b| b[5] = 0)), Rcode::FORMERR, "no question");
    assert_eq!(rcode(&changed(&|b| b[5] = 2)), Rcode::FORMERR, "two, of which one is not there");
    assert_eq!(rcode(&changed(&|b| b.truncate(20))), Rcode::FORMERR, "cut");
    assert_eq!(rcode(&changed(&|b| b[11] = 1)), Rcode::FORMERR, "a record that is not there");
    assert_eq!(rcode(&changed(&|b| b[12] = 0xc0)), Rcode::FORMERR, "a pointer to itself");

    let last = plain.len() - 1;
    assert_eq!(rcode(&changed(&|b| b[last] = 3)), Rcode::REFUSED, "class CH");
    assert_eq!(rcode(&build_query("internal.", Rtype::AXFR)), Rcode::REFUSED);

    let update = changed(&|b| b[2] |= Opcode::UPDATE.to_int() << 3);
    assert_eq!(rcode(&update), Rcode::NOTIMP);
    let names = Names::of(&table());
    assert_eq!(answer(Some(&names), &plain[..11], false), Verdict::Silence);
    assert_eq!(answer(Some(&names), &changed(&|b| b[2] |= 0x80), false), Verdict::Silence, "an answer");
}

#[test]
fn edns_query_gets_an_edns_response() {
    let with = |version: u8, times: usize| {
        let mut builder = MessageBuilder::new_vec().question();
        builder.push((Name::<Vec<u8>>::vec_from_str("shop.internal").unwrap(), Rtype::A)).unwrap();

        let mut builder = builder.additional();
        for _ in 0..times {
            builder
                .opt(|opt| {
                    opt.set_udp_payload_size(4096);
                    opt.set_version(version);
                    Ok(())
                })
                .unwrap();
        }

        builder.finish()
    };

    let response = response_to(&with(0, 1));
    assert_eq!(response.opt().map(|opt| opt.udp_payload_size()), Some(1232));
    assert_eq!(response.opt_rcode(), OptRcode::NOERROR);
    assert_eq!(first(&response), "240.209.0.1");
    assert_eq!(response_to(&with(1, 1)).opt_rcode(), OptRcode::BADVERS);
    assert_eq!(response_to(&with(0, 2)).header().rcode(), Rcode::FORMERR);
    assert!(response_to(&build_query("shop.internal.", Rtype::A)).opt().is_none());
}

proptest! {
    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300), stream: bool) {
        if let Verdict::Answer(said) = answer(Some(&Names::of(&table())), &bytes, stream) {
            let message = Message::from_octets(said).unwrap();
            prop_assert!(message.header().qr());
        }
    }

    #[test]
    fn corrupted_query_does_not_panic(at in 0usize..31, to: u8) {
        let mut bytes = build_query("api.shop.internal.", Rtype::A);
        if let Some(byte) = bytes.get_mut(at) { *byte = to; }
        let _ = answer(Some(&Names::of(&table())), &bytes, false);
    }
}

// ---- The sockets

struct Place {
    udp: SocketAddr,
    tcp: SocketAddr,
    table: tokio::sync::watch::Sender<Option<std::sync::Arc<nodectl_model::routes::RoutingTable>>>,
}

/// Serves on loopback, with `upstream` as the host's name server.
fn open(upstream: Option<SocketAddr>, limits: Limits) -> Place {
    let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (sender, mut receiver) = tokio::sync::watch::channel(Some(std::sync::Arc::new(table())));
    let place = Place { udp: udp.local_addr().unwrap(), tcp: tcp.local_addr().unwrap(), table: sender };
    let sockets = Sockets { udp: vec![udp], tcp: vec![tcp] };
    tokio::task::spawn_local(async move {
        let callers = tokio::sync::watch::channel(Default::default()).1;
        serve(sockets, &mut receiver, callers, limits, Servers::fixed(upstream)).await.unwrap();
    });
    place
}

async fn send_query(at: SocketAddr, query: &[u8]) -> Message<Vec<u8>> {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(query, at).await.unwrap();
    let mut buffer = vec![0; 4096];
    let received = tokio::time::timeout(Duration::from_secs(10), socket.recv(&mut buffer)).await;
    buffer.truncate(received.expect("an answer").unwrap());
    Message::from_octets(buffer).unwrap()
}

fn local<F: Future<Output = ()>>(test: impl FnOnce() -> F) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let set = tokio::task::LocalSet::new();
    set.block_on(&runtime, async move { test().await });
}

/// A name server that answers each query with one address, after sending forged responses.
async fn upstream_with_forgers() -> SocketAddr {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::task::spawn_local(async move {
        let forger = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut buffer = vec![0; 4096];
        loop {
            let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
            let message = Message::from_octets(buffer[..length].to_vec()).unwrap();
            let with = |address: [u8; 4], id: u16, name: Option<&str>| {
                let mut response = match name {
                    None => MessageBuilder::new_vec().start_answer(&message, Rcode::NOERROR).unwrap(),
                    Some(name) => {
                        let other = Message::from_octets(build_query(name, Rtype::A)).unwrap();
                        MessageBuilder::new_vec().start_answer(&other, Rcode::NOERROR).unwrap()
                    }
                };
                response.header_mut().set_id(id);
                let name = message.sole_question().unwrap();
                response.push((name.qname(), 60, A::new(address.into()))).unwrap();
                response.finish()
            };

            let id = message.header().id();
            let forged = [6, 6, 6, 6];
            forger.send_to(&with(forged, id, None), from).await.unwrap();
            socket.send_to(&with(forged, id.wrapping_add(1), None), from).await.unwrap();
            socket.send_to(&with(forged, id, Some("other.example.")), from).await.unwrap();
            socket.send_to(b"x", from).await.unwrap();
            socket.send_to(&with([192, 0, 2, 7], id, None), from).await.unwrap();
        }
    });

    address
}

#[test]
fn forwarding_ignores_forged_upstream_responses() {
    local(|| async {
        let place = open(Some(upstream_with_forgers().await), Limits::default());
        let response = send_query(place.udp, &build_query("Example.com.", Rtype::A)).await;
        assert_eq!(first(&response), "192.0.2.7");
        assert_eq!(response.header().id(), 4711, "the client's own id comes back");
    });
}

#[test]
fn missing_or_silent_upstream_yields_servfail() {
    local(|| async {
        let place = open(None, Limits::default());
        let response = send_query(place.udp, &build_query("example.com.", Rtype::A)).await;
        assert_eq!(response.header().rcode(), Rcode::SERVFAIL);
        // A server that never responds.
        let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let limits = Limits { server: Duration::from_millis(50), ..Limits::default() };
        let place = open(Some(silent.local_addr().unwrap()), limits);
        let response = send_query(place.udp, &build_query("example.com.", Rtype::A)).await;
        assert_eq!(response.header().rcode(), Rcode::SERVFAIL);
    });
}

#[test]
fn pending_queries_are_limited_per_client() {
    local(|| async {
        let silent = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let limits = Limits { waiting_of_one: 2, server: Duration::from_secs(60), ..Limits::default() };
        let place = open(Some(silent.local_addr().unwrap()), limits);
        let client = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        for _ in 0..2 {
            client.send_to(&build_query("slow.example.", Rtype::A), place.udp).await.unwrap();
        }

        // Both wait once the server has them.
        let mut buffer = [0; 512];
        for _ in 0..2 {
            silent.recv(&mut buffer).await.unwrap();
        }

        let third = send_query(place.udp, &build_query("slow.example.", Rtype::A)).await;
        assert_eq!(third.header().rcode(), Rcode::SERVFAIL);
        assert_eq!(
            first(&send_query(place.udp, &build_query("shop.internal.", Rtype::A)).await),
            "240.209.0.1"
        );
    });
}

#[test]
fn records_follow_routing_table_updates() {
    local(|| async {
        let place = open(None, Limits::default());
        let query = build_query("shop.internal.", Rtype::A);
        assert_eq!(send_query(place.udp, &query).await.header().rcode(), Rcode::NOERROR);
        place.table.send_replace(Some(Default::default()));
        let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
        while send_query(place.udp, &query).await.header().rcode() != Rcode::NXDOMAIN {
            assert!(tokio::time::Instant::now() < deadline, "the removed name is still answered");
        }
    });
}

#[test]
fn tcp_serves_several_queries_and_closes_slow_or_oversized_clients() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    local(|| async {
        let limits = Limits { idle: Duration::from_millis(200), connections_of_one: 3, ..Limits::default() };
        let place = open(None, limits);
        let mut stream = tokio::net::TcpStream::connect(place.tcp).await.unwrap();
        for (name, expected) in [("shop.internal.", "240.209.0.1"), ("db.internal.", "240.209.1.2")] {
            let query = build_query(name, Rtype::A);
            let framed = [&(query.len() as u16).to_be_bytes(), &query[..]].concat();
            stream.write_all(&framed).await.unwrap();
            let length = stream.read_u16().await.unwrap();
            let mut response = vec![0; length.into()];
            stream.read_exact(&mut response).await.unwrap();
            assert_eq!(first(&Message::from_octets(response).unwrap()), expected);
        }

        // One client announces an oversized query, and one sends two bytes and then stalls.
        let mut long = tokio::net::TcpStream::connect(place.tcp).await.unwrap();
        long.write_all(&[0xff, 0xff, 1, 2]).await.unwrap();
        let mut slow = tokio::net::TcpStream::connect(place.tcp).await.unwrap();
        slow.write_all(&[0, 20, 1]).await.unwrap();

        // One connection beyond the per-container limit.
        let mut fourth = tokio::net::TcpStream::connect(place.tcp).await.unwrap();
        for stream in [&mut fourth, &mut long, &mut slow, &mut stream] {
            let ended = tokio::time::timeout(Duration::from_secs(10), stream.read_u8()).await;
            assert!(ended.expect("it ends").is_err());
        }
    });
}

#[test]
fn long_names_and_srv_and_ptr_responses_are_well_formed() {
    // A label as long as an app's name may be, and a process's before it.
    let response =
        response_to(&build_query(&format!("{}.{}.shop.internal.", "p".repeat(40), "a".repeat(40)), Rtype::A));
    assert_eq!(response.header().rcode(), Rcode::NXDOMAIN);
    let srv = response_to(&build_query("_postgres._tcp.db.internal.", Rtype::SRV));
    let record = srv.answer().unwrap().limit_to_in::<Srv<_>>().next().unwrap().unwrap();
    assert_eq!((record.data().port(), record.class()), (5432, Class::IN));
    let ptr = response_to(&build_query("1.0.209.240.in-addr.arpa.", Rtype::PTR));
    assert!(ptr.answer().unwrap().limit_to_in::<Ptr<_>>().next().is_some());
}
