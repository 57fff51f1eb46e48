//! Every call by every kind of caller, over TLS. The access table, the server's behaviour and the
//! expectations here must agree, and unlisted calls are denied.

use super::*;
use crate::{ApiListener, CallerKind, Gatekeeper, allowed, is_member, serve};
use hyper_util::rt::TokioIo;
use nodectl_base::clock;
use nodectl_model::cluster::members::{Operator, Token, TokenKind};
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::{self, Caller, ConnectionRegistry, Dialer, Timing};
use nodectl_pki::{
    Authority, ClusterKey, Credentials, Expect, Identity, Role, Rotating, SHORT_LIVED, client_config,
};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tonic::Code;
use tonic::transport::Channel;

const CLUSTER: u128 = 7;

/// The allowed callers of each service, listed independently of the options in `proto/`.
/// `roles/table.txt` has the public methods, and the members of tenants.
fn expected(service: &str, method: &str) -> BTreeSet<CallerKind> {
    use CallerKind::{Expired, Local, Operator, Server, Stranger, Worker};

    match service.strip_prefix("nodectl.v1.").unwrap_or(service) {
        "Tasks" if ["List", "FindBuild"].contains(&method) => [Local, Operator].into(),
        "Tasks" | "Upgrades" | "Reboots" => [Local, Operator, Server].into(),
        name if super::roles::table::has_row(&format!("{name}/{method}")) => [Local, Operator].into(),
        "grpc.health.v1.Health" | "grpc.reflection.v1.ServerReflection" => [Local, Operator].into(),
        "Access" if method == "Renew" => [Operator, Server, Worker, Expired].into(),
        "Access" | "JoinPreview" | "LoginKeys" => [Stranger].into(),
        "Raft" | "Machine" | "BackupJobs" | "NodeKeys" | "NodeAddresses" => [Server].into(),
        "DatabaseMembers" | "NodeDrills" | "ServerHistory" => [Server].into(),
        "NodeLogs" if matches!(method, "Search" | "SinkStatus") => [Server].into(),
        "NodeDisks" if matches!(method, "Measure" | "CopyVolume") => [Server].into(),
        "Agents" if method == "Ages" => [Server].into(),
        "Blobs" if matches!(method, "Keep" | "Collect") => [Server].into(),
        "NodeLogs" | "NodeDisks" | "Agents" | "Blobs" => [Server, Worker].into(),
        "BackupFiles" | "Departures" | "Edges" | "Standbys" => [Server, Worker].into(),
        _ => BTreeSet::new(),
    }
}

/// Every (service, method) of the proto files.
fn every_call() -> Vec<(String, String)> {
    let files = prost_types::FileDescriptorSet::decode(nodectl_proto::DESCRIPTORS).expect("our own");
    let mut calls = Vec::new();
    for file in files.file {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            calls.extend(service.method.iter().map(|method| (name.clone(), method.name().to_owned())));
        }
    }

    calls.push(("grpc.health.v1.Health".into(), "Check".into()));
    calls.push(("grpc.reflection.v1.ServerReflection".into(), "ServerReflectionInfo".into()));
    calls.push(("nodectl.v1.NoSuchService".into(), "List".into()));
    calls
}

#[test]
fn access_table_matches_expected_callers_for_every_method() {
    for (service, method) in every_call() {
        let table: BTreeSet<CallerKind> =
            allowed(&service, &method).iter().copied().filter(|kind| *kind != CallerKind::User).collect();
        assert_eq!(table, expected(&service, &method), "{service}/{method}");
        // Chaos is served by the parent process of a local cluster on its own socket, never by a node.
        if service != "nodectl.v1.NoSuchService" && service != "nodectl.v1.Chaos" {
            assert!(!table.is_empty(), "{service}/{method} is of no use to anybody");
        }
    }
}

pub(super) struct World {
    pub authority: Authority,
    address: SocketAddr,
    pub store: Arc<Memory>,
    pub host: Arc<TestHost>,
    lifelines: ConnectionRegistry,
    _dir: tempfile::TempDir,
}

pub(super) async fn world() -> World {
    world_with(true).await
}

pub(super) async fn world_with(has_authorizer: bool) -> World {
    let authority = Authority::generate(CLUSTER, clock::now()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Memory::default());
    store.apply("test", Action::InitCluster { cluster_id: CLUSTER, timing: Default::default() }).unwrap();

    for id in [1, 2] {
        let mut facts = node_facts();
        facts.id = NodeId(id);
        facts.name = nodectl_model::ids::NodeName::new(&format!("node-{id}")).unwrap();
        facts.raft_id = (id == 1).then_some(nodectl_model::ids::RaftId(1));
        store.apply("test", Action::RegisterNode(facts)).unwrap();
    }
    let level = nodectl_model::cluster::features::NEWEST;
    store.apply("test", Action::RaiseFeatureLevel { level }).unwrap();

    let token = Token {
        id: "t".into(),
        kind: TokenKind::Operator,
        secret_hash: [1; 32],
        created_at: clock::now(),
        created_by: String::new(),
        expires_at: None,
        uses_left: None,
        login_lifetime: None,
        sponsor: None,
        owners: Vec::new(),
        ended_sessions: Vec::new(),
        is_personal: false,
        ends_logins: false,
        trust: None,
        more_grants: Vec::new(),
        used: 0,
        grant: None,
    };

    store.apply("test", Action::CreateToken(token)).unwrap();
    let login = Action::Login { token: "t".into(), secret_hash: [1; 32], operator: 3, name: "ann".into() };
    store.apply("test", login).unwrap();
    let host = Arc::new(TestHost::default());

    let gatekeeper = Gatekeeper {
        authority: Arc::new(
            Authority::from_parts(authority.certificate().clone(), authority.key_der()).unwrap(),
        ),
        cluster_key: ClusterKey::generate(),
        node_life: SHORT_LIVED,
        operator_life: SHORT_LIVED,
    };
    let deps = Deps {
        store: store.clone(),
        host: host.clone(),
        machine: host.clone(),
        vault: Some(nodectl_controller::vault::Vault::new(gatekeeper.cluster_key.clone())),
        gatekeeper: Some(gatekeeper),
        heartbeats: Default::default(),
        node: Some(NodeId(1)),
        dialer: None,
        upload_dir: dir.path().join("uploads"),
    };

    let stopping = CancellationToken::new();
    let (routes, authorizer) = super::routes_and_authorizer(deps, stopping.clone()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let own = Identity { cluster: CLUSTER, role: Role::Server, id: 1 };
    let credentials = Rotating::new(authority.credentials(own, clock::now(), SHORT_LIVED).unwrap());
    let lifelines = ConnectionRegistry::default();

    let members = store.clone();
    let may_connect = move |caller: &Caller| match caller {
        Caller::Member(peer) if !is_member(&members.state(), &peer.identity) => match peer.identity.role {
            Role::Operator => mesh::Entry::AsStranger,
            _ => mesh::Entry::Never,
        },
        _ => mesh::Entry::AsItself,
    };
    let api_listener = ApiListener::Mesh(mesh::accept(
        listener,
        &credentials,
        lifelines.clone(),
        may_connect,
        mesh::Options::default(),
        stopping.clone(),
    ));
    tokio::spawn(serve(
        routes,
        has_authorizer.then_some(authorizer),
        vec![api_listener],
        stopping,
        std::future::pending(),
    ));

    World { authority, address, store, host, lifelines, _dir: dir }
}

impl World {
    pub fn credentials(&self, role: Role, id: u128, lifetime: Duration) -> Credentials {
        let identity = Identity { cluster: CLUSTER, role, id };
        let ago = nodectl_model::time::Timestamp::from_unix_ms(clock::now().unix_ms - 86_400_000);
        let now = if lifetime < Duration::from_secs(86_400) { ago } else { clock::now() };
        self.authority.credentials(identity, now, lifetime).unwrap()
    }

    pub async fn channel(&self, credentials: Option<&Credentials>) -> Result<Channel, String> {
        let config = match credentials {
            Some(credentials) => {
                // A client with an expired certificate still trusts the cluster's CA.
                client_config(credentials, Expect { roles: vec![Role::Server], id: None }).unwrap()
            }
            None => {
                let token =
                    nodectl_pki::Token::new(nodectl_pki::Kind::Server, [7; 25], self.authority.certificate())
                        .unwrap();
                nodectl_pki::joining_config(token.pin).unwrap().0
            }
        };

        let stream = TcpStream::connect(self.address).await.map_err(|e| e.to_string())?;
        stream.set_nodelay(true).unwrap();

        let name = rustls::pki_types::ServerName::try_from("nodectl.invalid").unwrap();
        let stream = tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
            .map_err(|e| e.to_string())?;
        let mut stream = Some(TokioIo::new(stream));

        tonic::transport::Endpoint::from_static("http://nodectl.invalid")
            .connect_with_connector(tower::service_fn(move |_| {
                let stream =
                    stream.take().ok_or_else(|| std::io::Error::from(std::io::ErrorKind::NotConnected));
                async move { stream }
            }))
            .await
            .map_err(|e| e.to_string())
    }
}

/// Makes the call with an empty message and returns its status code.
async fn call(channel: &Channel, service: &str, method: &str) -> Code {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.expect("a connection");
    let path = http::uri::PathAndQuery::try_from(format!("/{service}/{method}")).unwrap();

    let request = tonic::Request::new(tokio_stream::once(v1::Nothing {}));
    let codec = tonic_prost::ProstCodec::<v1::Nothing, v1::Nothing>::default();
    let call = client.streaming(request, path, codec);
    match tokio::time::timeout(Duration::from_secs(5), call).await {
        Ok(Ok(_)) | Err(_) => Code::Ok,
        Ok(Err(status)) => {
            assert_ne!(status.code(), Code::Unknown, "{service}/{method}: {status:?}");
            status.code()
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_reports_cluster_time_only_once_it_is_known() {
    let world = world().await;
    let member = world.credentials(Role::Worker, 2, SHORT_LIVED);
    let mut agents = v1::agents_client::AgentsClient::new(world.channel(Some(&member)).await.unwrap());
    for (awaits_time, is_reported) in [(true, false), (false, true)] {
        world.store.awaits_time.store(awaits_time, std::sync::atomic::Ordering::Relaxed);
        let reply = agents.heartbeat(v1::HeartbeatRequest::default()).await.unwrap().into_inner();
        assert_eq!((reply.from_leader, reply.now_ms.is_some()), (true, is_reported));
    }
}

/// A node that is told it was removed stops all its instances, so a server with a wrong clock must not report
/// an expired certificate that way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificate_is_not_reported_as_non_membership() {
    let world = world().await;
    let expired = world.credentials(Role::Worker, 2, Duration::from_secs(60));
    for (credentials, is_unauthenticated) in [(Some(&expired), false), (None, true)] {
        let channel = world.channel(credentials).await.unwrap();
        let mut agents = v1::agents_client::AgentsClient::new(channel);
        let refused = agents.heartbeat(v1::HeartbeatRequest::default()).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unauthenticated);
        assert_eq!(crate::is_to_a_stranger(&refused), is_unauthenticated, "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_table_is_enforced_for_every_method_and_caller() {
    let world = world().await;
    // The worker's calls start its leave, so it must not be the node of the other callers.
    let mut leaving = node_facts();
    leaving.id = NodeId(9);
    leaving.name = nodectl_model::ids::NodeName::new("node-9").unwrap();
    leaving.raft_id = None;
    world.store.apply("test", Action::RegisterNode(leaving)).unwrap();

    let callers: BTreeMap<CallerKind, Option<Credentials>> = BTreeMap::from([
        (CallerKind::Operator, Some(world.credentials(Role::Operator, 3, SHORT_LIVED))),
        (CallerKind::Server, Some(world.credentials(Role::Server, 1, SHORT_LIVED))),
        (CallerKind::Worker, Some(world.credentials(Role::Worker, 9, SHORT_LIVED))),
        (CallerKind::Proxy, Some(world.credentials(Role::Proxy, 2, SHORT_LIVED))),
        (CallerKind::Expired, Some(world.credentials(Role::Worker, 2, Duration::from_secs(60)))),
        (CallerKind::Stranger, None),
    ]);

    let mut tried = 0;
    for (who, credentials) in &callers {
        let mut channel =
            world.channel(credentials.as_ref()).await.unwrap_or_else(|e| panic!("{who:?}: {e}"));
        for (service, method) in every_call() {
            // The server closes such a connection sooner than all the calls take.
            if *who == CallerKind::Expired {
                channel = world.channel(credentials.as_ref()).await.unwrap();
            }
            let code = call(&channel, &service, &method).await;
            if service == "nodectl.v1.NoSuchService" {
                assert_eq!(code, Code::Unimplemented, "{who:?}");
                continue;
            }
            let denied = matches!(code, Code::PermissionDenied | Code::Unauthenticated);
            let may = expected(&service, &method).contains(who);
            // A join without a token is refused too, but by the handler and not by the table.
            let own_word = matches!(service.as_str(), "nodectl.v1.Access" | "nodectl.v1.JoinPreview") && may;
            assert!(own_word || denied != may, "{who:?} {service}/{method}: {code:?}");
            tried += 1;
        }
    }
    assert!(tried > 200, "{tried}");
}

#[tokio::test]
async fn a_new_method_inherits_no_rule_and_is_reported_as_missing() {
    assert_eq!(allowed("nodectl.v1.Apps", "NoSuchMethod"), []);
    let world = world().await;
    let channel = world.channel(Some(&world.credentials(Role::Operator, 3, SHORT_LIVED))).await.unwrap();
    assert_eq!(call(&channel, "nodectl.v1.Apps", "NoSuchMethod").await, Code::Unimplemented);
    assert_eq!(call(&channel, "nodectl.v1.NoSuchService", "List").await, Code::Unimplemented);
    assert_eq!(call(&channel, "nodectl.v1.Raft", "NoSuchMethod").await, Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_ca_and_unknown_members_are_rejected() {
    let world = world().await;
    let other = Authority::generate(CLUSTER, clock::now()).unwrap();
    let untrusted = other
        .credentials(Identity { cluster: CLUSTER, role: Role::Operator, id: 3 }, clock::now(), SHORT_LIVED)
        .unwrap();

    // It trusts our authority, so that only our side can refuse.
    let roots = vec![world.authority.certificate().clone()];
    let untrusted = Credentials::new(untrusted.chain().to_vec(), untrusted.key().clone_key(), roots).unwrap();
    let unknown = world.credentials(Role::Operator, 99, SHORT_LIVED);

    let promoted = world.credentials(Role::Server, 2, SHORT_LIVED);
    for credentials in [&untrusted, &unknown, &promoted] {
        let reached = match world.channel(Some(credentials)).await {
            Err(_) => false,
            Ok(channel) => {
                let mut client = v1::cluster_client::ClusterClient::new(channel);
                client.status(v1::ClusterStatusRequest {}).await.is_ok()
            }
        };
        assert!(!reached);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_operator_loses_its_open_connection() {
    let world = world().await;
    let ann = world.credentials(Role::Operator, 3, SHORT_LIVED);
    let channel = world.channel(Some(&ann)).await.unwrap();
    let mut client = v1::cluster_client::ClusterClient::new(channel);
    client.status(v1::ClusterStatusRequest {}).await.unwrap();
    world.store.apply("test", Action::RevokeToken { id: "t".into() }).unwrap();
    let state = world.store.state();
    world.lifelines.keep(|who| is_member(&state, who));

    let after = tokio::time::timeout(Duration::from_secs(5), async {
        loop {
            if client.status(v1::ClusterStatusRequest {}).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    after.await.expect("its calls fail");
    assert!(state.operators.values().all(|operator: &Arc<Operator>| operator.name != "ann"));
    let _ = Dialer::new(Rotating::new(ann), Timing::LAN);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_require_an_operator_or_a_metrics_token() {
    use nodectl_pki::{Kind, Token as Written};
    use tower::{Service, ServiceExt};

    let world = world().await;
    let make = |kind: Kind, of: TokenKind, entropy: u8, expires_ms: Option<u64>| {
        let written = Written::new(kind, [entropy; 25], world.authority.certificate()).unwrap();
        let token = Token {
            id: written.id.clone(),
            kind: of,
            secret_hash: written.secret_hash(),
            created_at: clock::now(),
            created_by: String::new(),
            expires_at: expires_ms.map(nodectl_model::time::Timestamp::from_unix_ms),
            uses_left: None,
            login_lifetime: None,
            sponsor: None,
            owners: Vec::new(),
            ended_sessions: Vec::new(),
            is_personal: false,
            ends_logins: false,
            trust: None,
            more_grants: Vec::new(),
            used: 0,
            grant: None,
        };

        world.store.apply("test", Action::CreateToken(token)).unwrap();
        written.reveal()
    };

    let good = make(Kind::Metrics, TokenKind::Metrics, 1, None);
    let old = make(Kind::Metrics, TokenKind::Metrics, 2, Some(1));
    let operators = make(Kind::Operator, TokenKind::Operator, 3, None);

    // A token labelled as a metrics token, with the id and secret of another kind.
    let renamed = operators.replace("operator", "metrics");
    let unknown = Written::new(Kind::Metrics, [9; 25], world.authority.certificate()).unwrap().reveal();

    let send_request =
        async |credentials: Option<&Credentials>, method: &str, path: &str, token: Option<&str>| {
            let mut channel = world.channel(credentials).await.unwrap();
            let mut request = http::Request::builder().method(method).uri(path);
            if let Some(token) = token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let request = request.body(tonic::body::Body::empty()).unwrap();
            channel.ready().await.unwrap().call(request).await.unwrap()
        };

    for token in [None, Some(old.as_str()), Some(&operators), Some(&renamed), Some(&unknown), Some("")] {
        let refused = send_request(None, "GET", "/metrics", token).await;
        assert_eq!(refused.status(), 401, "{token:?}");
        assert_eq!(refused.headers()["www-authenticate"], "Bearer");
    }

    for (role, id) in [(Role::Worker, 2), (Role::Server, 1), (Role::Proxy, 2)] {
        let node = world.credentials(role, id, SHORT_LIVED);
        assert_eq!(send_request(Some(&node), "GET", "/metrics", None).await.status(), 401, "{role}");
    }

    let ann = world.credentials(Role::Operator, 3, SHORT_LIVED);
    assert_eq!(send_request(Some(&ann), "GET", "/metrics", None).await.status(), 200);

    let page = send_request(None, "GET", "/metrics", Some(&good)).await;
    assert_eq!(page.status(), 200);
    assert!(page.headers()["content-type"].to_str().unwrap().starts_with("application/openmetrics-text"));
    assert_eq!(send_request(None, "GET", "/metrics?node=node-2", Some(&good)).await.status(), 200);
    assert_eq!(send_request(None, "GET", "/metrics?node=nobody", Some(&good)).await.status(), 404);
    assert_eq!(send_request(None, "POST", "/metrics", Some(&good)).await.status(), 405);

    // The binary is for the holders of a join token that is still valid.
    let joining = make(Kind::Worker, TokenKind::Worker, 4, None);
    let expired = make(Kind::Server, TokenKind::Server, 5, Some(1));
    assert_eq!(send_request(None, "GET", "/binary", Some(&joining)).await.status(), 200);
    for token in [None, Some(good.as_str()), Some(&expired), Some(&operators)] {
        assert_eq!(send_request(None, "GET", "/binary", token).await.status(), 401, "{token:?}");
    }

    // A metrics token authorizes nothing else.
    let channel = world.channel(None).await.unwrap();
    let mut client = v1::cluster_client::ClusterClient::new(channel);
    let mut request = tonic::Request::new(v1::ClusterStatusRequest {});
    request.metadata_mut().insert("authorization", format!("Bearer {good}").parse().unwrap());
    assert_eq!(client.status(request).await.unwrap_err().code(), Code::Unauthenticated);
}
