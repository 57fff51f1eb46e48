//! Handshakes between members, untrusted peers and men in the middle, over a pipe.

use super::*;
use nodectl_base::clock;
use nodectl_model::time::Timestamp;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const CLUSTER: u128 = 77;
const DAY: Duration = Duration::from_secs(86_400);

fn ago(by: Duration) -> Timestamp {
    Timestamp::from_unix_ms(clock::now().unix_ms - by.as_millis() as u64)
}

fn authority() -> Authority {
    Authority::generate(CLUSTER, clock::now()).unwrap()
}

fn member(authority: &Authority, role: Role, id: u128) -> Credentials {
    let identity = Identity { cluster: CLUSTER, role, id };
    authority.credentials(identity, clock::now(), SHORT_LIVED).unwrap()
}

fn any(roles: &[Role]) -> Expect {
    Expect { roles: roles.to_vec(), id: None }
}

/// Performs a handshake and exchanges one byte. Returns the peer that the server saw.
async fn meet(client: ClientConfig, server: ServerConfig) -> Result<Option<Peer>, String> {
    let (near, far) = tokio::io::duplex(1 << 16);
    let name = ServerName::try_from("nodectl.invalid").unwrap();
    let dial = async {
        let connector = tokio_rustls::TlsConnector::from(Arc::new(client));
        let mut stream = connector.connect(name, near).await.map_err(|e| reason(&e))?;
        stream.write_all(b"a").await.map_err(|e| e.to_string())?;
        let mut byte = [0];
        stream.read_exact(&mut byte).await.map_err(|e| e.to_string())?;
        Ok::<_, String>(())
    };

    let listen = async {
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server));
        let mut stream = acceptor.accept(far).await.map_err(|e| e.to_string())?;
        let peer = stream.get_ref().1.peer_certificates().map(|chain| peer_of(chain).unwrap());
        let mut byte = [0];
        stream.read_exact(&mut byte).await.map_err(|e| e.to_string())?;
        stream.write_all(&byte).await.map_err(|e| e.to_string())?;
        Ok::<_, String>(peer)
    };

    let (dialled, accepted) = tokio::join!(dial, listen);
    dialled?;
    accepted
}

#[tokio::test]
async fn mtls_handshake_identifies_cluster_members() {
    let authority = authority();
    let (one, two) = (member(&authority, Role::Server, 1), member(&authority, Role::Worker, 2));
    let client = client_config(&two, Expect { roles: vec![Role::Server], id: Some(1) }).unwrap();
    let peer = meet(client, server_config(&one, true, false).unwrap()).await.unwrap().unwrap();
    assert_eq!(peer, Peer { identity: two.identity(), expired: false });
}

#[tokio::test]
async fn members_and_joining_nodes_use_post_quantum_key_exchange() {
    let authority = authority();
    let node = member(&authority, Role::Server, 1);
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server_config(&node, false, false).unwrap()));
    let (joining, _) = joining_config(token::pin_of(authority.certificate()).unwrap()).unwrap();

    for client in [client_config(&node, any(&[Role::Server])).unwrap(), joining] {
        let (near, far) = tokio::io::duplex(1 << 16);
        let connector = tokio_rustls::TlsConnector::from(Arc::new(client));
        let dial = connector.connect("nodectl.invalid".try_into().unwrap(), near);
        let (stream, _accepted) = tokio::try_join!(dial, acceptor.accept(far)).unwrap();
        let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap();
        assert_eq!(group.name(), rustls::NamedGroup::X25519MLKEM768);
    }
}

#[tokio::test]
async fn untrusted_certificates_are_rejected_by_client_and_server() {
    let (ours, theirs) = (authority(), authority());
    let good = member(&ours, Role::Server, 1);
    let other_authority = member(&theirs, Role::Server, 1);
    let identity = Identity { cluster: CLUSTER + 1, role: Role::Server, id: 1 };
    let other_cluster = ours.credentials(identity, clock::now(), SHORT_LIVED).unwrap();

    let identity = Identity { cluster: CLUSTER, role: Role::Server, id: 1 };
    let expired = ours.credentials(identity, ago(3 * DAY), DAY).unwrap();
    for (what, bad, expected_message) in [
        ("authority", &other_authority, "was not issued by the cluster"),
        ("cluster", &other_cluster, "another cluster"),
        ("expired", &expired, "has expired: check the clocks"),
    ] {
        let client = client_config(&good, any(&[Role::Server])).unwrap();
        let server = server_config(bad, false, false).unwrap();
        let refused = meet(client, server).await.expect_err(what);
        assert!(refused.contains(expected_message), "{what}: {refused}");

        // Give the bad client our roots, so that only the server's refusal is tested.
        let roots = good.roots().to_vec();
        let chain = bad.chain().to_vec();
        let bad = Credentials::new(chain, bad.key().clone_key(), roots).unwrap();
        let client = {
            let mut config = client_config(&bad, any(&[Role::Server])).unwrap();
            // Trusts everyone, so that the server alone decides.
            let (_, pinned) = joining_config(token::pin_of(&good.roots()[0]).unwrap()).unwrap();
            config.dangerous().set_certificate_verifier(pinned);
            config
        };
        for required in [true, false] {
            let met = meet(client.clone(), server_config(&good, required, false).unwrap()).await;
            assert!(met.is_err(), "a client of another {what}");
        }
    }
}

#[tokio::test]
async fn recently_expired_certificate_is_accepted_for_renewal() {
    let authority = authority();
    let good = member(&authority, Role::Server, 1);
    let identity = Identity { cluster: CLUSTER, role: Role::Worker, id: 2 };
    let expired = authority.credentials(identity, ago(3 * DAY), DAY).unwrap();
    let client = client_config(&expired, any(&[Role::Server])).unwrap();
    let peer = meet(client, server_config(&good, false, true).unwrap()).await.unwrap().unwrap();
    assert_eq!(peer, Peer { identity, expired: true });

    let ancient = authority.credentials(identity, ago(200 * DAY), DAY).unwrap();
    let client = client_config(&ancient, any(&[Role::Server])).unwrap();
    assert!(meet(client, server_config(&good, false, true).unwrap()).await.is_err());
}

#[tokio::test]
async fn certificate_from_a_clock_that_ran_ahead_is_accepted_only_for_renewal() {
    let authority = authority();
    let good = member(&authority, Role::Server, 1);
    let identity = Identity { cluster: CLUSTER, role: Role::Worker, id: 2 };
    let early = authority.credentials(identity, clock::now().saturating_add(2 * DAY), DAY).unwrap();
    let client = || client_config(&early, any(&[Role::Server])).unwrap();

    let peer = meet(client(), server_config(&good, false, true).unwrap()).await.unwrap().unwrap();
    assert_eq!(peer, Peer { identity, expired: true });
    assert!(meet(client(), server_config(&good, false, false).unwrap()).await.is_err());
}

#[tokio::test]
async fn client_verifies_server_role_and_id() {
    let authority = authority();
    let me = member(&authority, Role::Operator, 9);
    let worker = member(&authority, Role::Worker, 2);
    let client = client_config(&me, any(&[Role::Server])).unwrap();
    let error = meet(client, server_config(&worker, false, false).unwrap()).await.unwrap_err();
    assert!(error.contains("it is a worker, not a server") && !error.contains("Other"), "{error}");
    let client = client_config(&me, Expect { roles: vec![Role::Worker], id: Some(3) }).unwrap();
    assert!(meet(client, server_config(&worker, false, false).unwrap()).await.is_err());
}

#[tokio::test]
async fn joining_node_verifies_the_ca_pin_during_the_handshake() {
    let (ours, theirs) = (authority(), authority());
    let token = Token::new(Kind::Server, clock::random_bytes(), ours.certificate()).unwrap();
    let server = member(&ours, Role::Server, 1);
    let (client, pinned) = joining_config(token.pin).unwrap();
    let met = meet(client, server_config(&server, false, true).unwrap()).await.unwrap();
    assert_eq!(met, None, "the joiner shows no certificate");
    assert_eq!(pinned.found(), Some((server.identity(), ours.certificate().clone())));

    // A man in the middle has an authority of his own, or sends ours along with his own leaf.
    let his = member(&theirs, Role::Server, 1);
    let (client, pinned) = joining_config(token.pin).unwrap();
    assert!(meet(client, server_config(&his, false, true).unwrap()).await.is_err());
    let mixed = vec![his.chain()[0].clone(), ours.certificate().clone()];
    let mixed = Credentials::new(mixed, his.key().clone_key(), vec![theirs.certificate().clone()]).unwrap();
    let (client, also) = joining_config(token.pin).unwrap();
    let error = meet(client, server_config(&mixed, false, true).unwrap()).await.unwrap_err();
    assert!(error.contains("the address is wrong or the connection is being intercepted"), "{error}");
    // A worker of the right cluster must not get a server's token.
    let worker = member(&ours, Role::Worker, 2);
    let (client, third) = joining_config(token.pin).unwrap();
    let error = meet(client, server_config(&worker, false, true).unwrap()).await.unwrap_err();
    assert!(error.contains("join through a server"), "{error}");
    assert!([pinned, also, third].iter().all(|p| p.found().is_none()));
}

#[test]
fn token_round_trips_and_malformed_tokens_are_rejected() {
    let token = Token::new(Kind::Worker, clock::random_bytes(), authority().certificate()).unwrap();
    let text = token.reveal();
    assert_eq!(text.parse::<Token>().unwrap(), token);
    let line = format!("nodectl join node-1:7400 --token {text}\n");
    assert_eq!(line.parse::<Token>().unwrap(), token);
    assert!(format!(" {text}\n").parse::<Token>().is_ok(), "pasted with its surroundings");
    assert!(!format!("{token:?}").contains(&text[25..40]), "the secret is not in what logs print");

    for bad in [
        &text[..text.len() - 1],
        "",
        "nodectl1",
        &text.replace("worker", "root"),
        &text.replace("nodectl1", "nodectl9"),
    ] {
        let error = bad.parse::<Token>().unwrap_err().to_string();
        assert!(error.contains("copy the line"), "{error}");
    }
}

#[test]
fn only_the_public_key_is_taken_from_a_csr() {
    let authority = authority();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);

    let wanted = Identity { cluster: CLUSTER, role: Role::Server, id: 1 }.to_string();
    params.subject_alt_names = vec![rcgen::SanType::URI(wanted.as_str().try_into().unwrap())];
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let request = params.serialize_request(&key).unwrap().der().to_vec();
    let given = Identity { cluster: CLUSTER, role: Role::Worker, id: 2 };
    let issued = authority.issue(&request, given, clock::now(), SHORT_LIVED).unwrap();
    assert_eq!(identity_of(&issued).unwrap(), given);

    // A certificate signed with the issued one is not trusted.
    let issuer = rcgen::Issuer::from_ca_cert_der(&issued, key);
    assert!(
        issuer.is_err() || {
            let mut forged = rcgen::CertificateParams::default();
            forged.subject_alt_names = vec![rcgen::SanType::URI(wanted.as_str().try_into().unwrap())];
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            let leaf = forged.signed_by(&key, &issuer.unwrap()).unwrap().der().clone();
            let chain = vec![leaf, issued.clone(), authority.certificate().clone()];
            let key = rustls::pki_types::PrivateKeyDer::try_from(key.serialize_der()).unwrap();
            let forged = Credentials::new(chain, key, vec![authority.certificate().clone()]).unwrap();
            let me = member(&authority, Role::Operator, 9);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let client = client_config(&me, any(&[Role::Server])).unwrap();
            runtime.block_on(meet(client, server_config(&forged, false, false).unwrap())).is_err()
        }
    );

    let mut cut = request.clone();
    cut.truncate(40);
    assert!(authority.issue(&cut, given, clock::now(), SHORT_LIVED).is_err());
}

#[test]
fn keyring_round_trips_with_owner_only_permissions() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let keyring = Keyring::open(&dir.path().join("keys")).unwrap();
    assert!(!keyring.is_enrolled());

    let authority = authority();
    let node = member(&authority, Role::Server, 5);
    let cluster_key = ClusterKey::generate();
    keyring.put_server_keys(&authority, &cluster_key).unwrap();
    keyring.put_credentials(&node).unwrap();
    assert!(keyring.is_enrolled());

    let read = keyring.credentials().unwrap();
    assert_eq!((read.identity(), read.chain()), (node.identity(), node.chain()));
    assert_eq!(keyring.cluster_key().unwrap(), cluster_key);
    assert_eq!(keyring.authority().unwrap().key_der(), authority.key_der());

    for entry in std::fs::read_dir(dir.path().join("keys")).unwrap() {
        let mode = entry.unwrap().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0);
    }

    std::fs::write(dir.path().join("keys/cluster-key"), b"short").unwrap();
    assert!(keyring.cluster_key().unwrap_err().to_string().contains("damaged"));
}

#[test]
fn wrapped_keyring_stores_no_private_key_in_the_clear() {
    use crate::{KeyCommands, KeyringKey, Wrapping};

    let dir = tempfile::tempdir().unwrap();
    let open = || Keyring::open(dir.path()).unwrap();
    let (authority, cluster_key, key) = (authority(), ClusterKey::generate(), KeyringKey::generate());
    open().put_server_keys(&authority, &cluster_key).unwrap();
    open().put_credentials(&member(&authority, Role::Server, 5)).unwrap();

    let commands = KeyCommands { wrap: "encrypt".into(), unwrap: "decrypt".into() };
    let wrapping = Wrapping { commands, wrapped_key: vec![0, 0xff] };
    let keyring = open().wrap(wrapping.clone(), key.clone()).unwrap();
    let (renewed, sealing_key) = (member(&authority, Role::Server, 5), keyring.sealing_key().unwrap());
    keyring.put_credentials(&renewed).unwrap();

    for entry in std::fs::read_dir(dir.path()).unwrap() {
        let content = std::fs::read(entry.unwrap().path()).unwrap();
        assert!(content != cluster_key.0 && content != sealing_key);
        assert!(!String::from_utf8_lossy(&content).contains("PRIVATE KEY"));
    }
    assert_eq!(Wrapping::read(dir.path()).unwrap(), Some(wrapping));
    assert!(open().is_enrolled() && open().roots().is_ok());
    assert!(open().own_cluster_key().is_err() && open().put_credentials(&renewed).is_err());
    assert!(open().unlock(KeyringKey::generate()).is_err());

    open().unlock(key).unwrap().store_plain().unwrap();
    assert_eq!(open().credentials().unwrap().chain(), renewed.chain());
    assert_eq!((open().cluster_key().unwrap(), open().sealing_key().unwrap()), (cluster_key, sealing_key));
    assert_eq!(open().authority().unwrap().key_der(), authority.key_der());
}

#[test]
fn credentials_are_renewed_after_two_thirds_of_their_life() {
    let authority = authority();
    let now = clock::now();
    let identity = Identity { cluster: CLUSTER, role: Role::Worker, id: 1 };
    let node = authority.credentials(identity, now, Duration::from_secs(300)).unwrap();
    let after = node.renew_at(now).since(now);
    assert!((Duration::from_secs(198)..=Duration::from_secs(200)).contains(&after), "{after:?}");
}
