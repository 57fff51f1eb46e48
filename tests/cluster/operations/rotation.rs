//! Replacing the CA key, the cluster key, the recovery key and the key of the backup store.

use super::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use crate::harness::{get_at, wait_for};
use crate::stage::SOON;
use crate::workers::holders;
use nodectl_controller::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_pki::{Credentials, Expect, Identity, Keyring, Request, Role, SHORT_LIVED, client_config, mesh};
use nodectl_proto::backup::{RecoveryKey, Sealed};
use nodectl_proto::v1;
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const STATE_ALONE: &str = "--with-images=false --with-volumes=false";
const SECRET: &str = "correct-horse-battery";
const WITH_SECRET: &str = "env = { PASSWORD = { secret = 'password' } }";

type Connection = rustls::StreamOwned<rustls::ClientConnection, TcpStream>;

fn keyring(lab: &Lab, number: u8) -> Keyring {
    Keyring::open(&lab.path(&format!("d{number}/keys"))).expect("a keyring")
}

/// Credentials for `identity` from the CA key on the disk of host `number`. They trust what the worker trusts,
/// so that only the other side can refuse a connection.
fn signed_by_disk(lab: &Lab, number: u8, identity: Identity) -> Credentials {
    let authority = keyring(lab, number).authority().expect("a CA");
    let made = authority.credentials(identity, nodectl_base::clock::now(), SHORT_LIVED).expect("credentials");
    made.with_roots(keyring(lab, 4).roots().expect("roots"))
}

/// Connects to a port of host `number`, and waits for its first byte of HTTP/2.
fn connect(number: u8, port: u16, credentials: &Credentials) -> io::Result<Connection> {
    let config = client_config(credentials, Expect { roles: Role::ALL.into(), id: None }).expect("a config");
    let session = rustls::ClientConnection::new(Arc::new(config), "node.nodectl.invalid".try_into().unwrap());
    let socket = TcpStream::connect((format!("10.77.0.{number}"), port)).expect("the port is open");
    socket.set_read_timeout(Some(Duration::from_secs(SOON)))?;

    let mut stream = rustls::StreamOwned::new(session.expect("a session"), socket);
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

/// Asks the server on host `number` to renew a certificate.
fn renew(number: u8, credentials: &Credentials) -> Result<(), String> {
    let certificate_request = Request::generate().expect("a request").der().to_vec().into();
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let channel = mesh::channel_to_any(vec![format!("10.77.0.{number}:7400")], credentials).await;
        let mut client = v1::access_client::AccessClient::new(channel.expect("the old CA is trusted"));
        let reply = client.renew(v1::RenewRequest { certificate_request, proxy: false }).await;
        reply.map(drop).map_err(|status| status.message().to_owned())
    })
}

fn state_in(lab: &Lab, backup: &str) -> ClusterState {
    let key: RecoveryKey = fs::read_to_string(lab.path("key")).expect("the key").parse().expect("valid");
    let file = io::BufReader::new(fs::File::open(lab.path(backup)).expect("the backup"));
    let mut opened = Sealed::read(file).and_then(|sealed| sealed.open(&key)).expect("it opens");
    nodectl_raft::read_view(&mut opened.body).expect("a state").state
}

/// The secrets of `state` that the cluster key on the disk of host `number` decrypts.
fn readable_by_disk(lab: &Lab, number: u8, state: &ClusterState) -> Vec<String> {
    let vault = Vault::new(keyring(lab, number).cluster_key().expect("a cluster key"));
    let values =
        state.secrets.values().filter_map(|secret| vault.open(state, &secret.id, secret.newest()).ok());
    values.map(|value| String::from_utf8_lossy(value.expose()).into_owned()).collect()
}

/// Keeps a server from writing its keys, which holds the rotation at the next phase that changes them.
fn block_keyring(server: &Host) {
    fs::create_dir(server.data().join("keys/rotation-keys.tmp")).expect("created");
}

fn unblock_keyring(server: &Host) {
    fs::remove_dir(server.data().join("keys/rotation-keys.tmp")).expect("removed");
}

fn wait_until_only_blocked_by(server: &Host, name: &str, phase: &str) {
    wait_for(&format!("{name} to hold up the phase {phase}"), SOON, || {
        std::thread::sleep(Duration::from_millis(300));
        let text = server.ok("cluster rotate-keys --status -o json || true");
        let status: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        let is_blocked = status["waiting"][name].as_str().is_some_and(|why| why.contains("could not write"));
        let is_alone = status["waiting"].as_object().is_some_and(|waiting| waiting.len() == 1);
        if status["phase"] == phase && is_blocked && is_alone { Ok(()) } else { Err(text) }
    });
}

/// Kills the leader's node process, and starts it again once another leads.
fn kill_leader(servers: &mut [Host]) {
    let leader_at = |server: &Host| server.json("cluster show")["leader"].as_str().map(str::to_owned);
    let name = wait_for("a leader", SOON, || leader_at(&servers[0]).ok_or_else(String::new));
    let index = name[1..].parse::<usize>().expect("a number") - 1;

    servers[index].shell(&format!("kill -9 $(cat d{}/lock)", index + 1));
    servers[index].wait_for_exit();
    let other = &servers[(index + 1) % 3];
    wait_for("another leader", SOON, || leader_at(other).filter(|new| *new != name).ok_or_else(String::new));
    servers[index].start("node run");
}

/// Stops the requests also if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Requests the app at the proxies of hosts 1 to 4 during `work`, and fails if any request does.
fn serving_throughout(work: impl FnOnce()) {
    let stop = AtomicBool::new(false);
    let outcomes = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let mut outcomes = Vec::new();
            for number in (1..=4).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                let response = get_at(&format!("10.77.0.{number}:80"), "shop.localhost", "/");
                outcomes.push((number, response.map(|page| page.status).map_err(|error| error.to_string())));
                std::thread::sleep(Duration::from_millis(20));
            }
            outcomes
        });
        let guard = StopOnDrop(&stop);
        work();
        drop(guard);
        client.join().expect("the client does not panic")
    });

    let failed: Vec<_> = outcomes.iter().filter(|(_, outcome)| *outcome != Ok(200)).collect();
    assert!(failed.is_empty() && outcomes.len() > 20, "of {} requests: {failed:?}", outcomes.len());
}

#[test]
#[ignore = "long: just test-full"]
fn rotation_outlives_its_leaders_and_makes_a_removed_servers_disk_worthless() {
    with_lab(|lab| {
        // With these timeouts, only the test changes the leader or takes a node down, even on a busy machine.
        let first = lab.init("--timing wan");
        let (second, third) = (lab.join(2, &first, ""), lab.join(3, &first, ""));
        let (worker, mut removed) = (lab.join(4, &first, "--worker"), lab.join(5, &first, ""));
        let mut servers = [first, second, third];

        let admin = &servers[0];
        admin.shell(&format!("printf {SECRET} | \"$NODECTL\" secret set password"));
        admin.ok("node label m4 runs=apps");
        admin.deploy("shop", &format!("where = {{ runs = 'apps' }}\n{WITH_SECRET}"));
        let (join_token, login_token) = (admin.token("server"), admin.token("operator"));
        admin.shell(&format!("NODECTL_ADDR= \"$NODECTL\" login 10.77.0.1 --token {login_token}"));
        removed.stop();
        admin.wait_for("node ls | grep m5", "down");
        assert_contains(&admin.ok("node rm m5 2>&1"), "/d1/api.sock cluster rotate-keys`");
        admin.ok(&format!("backups export before {STATE_ALONE}"));
        for host in servers.iter().chain([&worker]) {
            host.page("shop", "/");
        }

        // Until now the removed disk opens everything.
        let server_id = keyring(lab, 1).credentials().expect("credentials").identity();
        let worker_id = keyring(lab, 4).credentials().expect("credentials").identity();
        let proxy_id = Identity { role: Role::Proxy, ..worker_id };
        assert_eq!(readable_by_disk(lab, 5, &state_in(lab, "before")), [SECRET]);
        let mut early = connect(4, 7400, &signed_by_disk(lab, 5, server_id)).expect("the old CA is trusted");
        connect(1, 7401, &signed_by_disk(lab, 5, proxy_id)).expect("the old CA is trusted");

        serving_throughout(|| {
            block_keyring(&servers[0]);
            servers[0].ok("cluster rotate-keys --detach");
            for (blocked, next, phase) in
                [(0, Some(1), "trust"), (1, Some(2), "reissue"), (2, None, "retire")]
            {
                let name = format!("m{}", blocked + 1);
                wait_until_only_blocked_by(&servers[0], &name, phase);
                servers[0].ok(&format!("backups export during-{phase} {STATE_ALONE}"));
                if phase == "reissue" {
                    for identity in [worker_id, server_id, Identity { role: Role::Worker, ..server_id }] {
                        let refusal = renew(1, &signed_by_disk(lab, 5, identity)).unwrap_err();
                        assert_contains(&refusal, "this certificate cannot be renewed");
                    }
                }
                kill_leader(&mut servers);

                for (index, server) in servers.iter().enumerate() {
                    server.wait_for(&format!("node ls | grep m{}", index + 1), "up");
                }
                wait_until_only_blocked_by(&servers[0], &name, phase);
                next.into_iter().for_each(|next: usize| block_keyring(&servers[next]));
                unblock_keyring(&servers[blocked]);
            }
            servers[0].wait_for("cluster rotate-keys --status", "no node accepts the old ones");
        });

        // It authenticates to nothing.
        let end = early.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert_ne!(end, Err(io::ErrorKind::WouldBlock), "a connection of the old CA is still open");
        for number in 1..=4 {
            // A proxy accepts only the proxies of other nodes.
            let proxy_id = if number == 4 { Identity { id: server_id.id, ..proxy_id } } else { proxy_id };
            for (port, identity) in [(7400, server_id), (7401, proxy_id)] {
                connect(number, port, &signed_by_disk(lab, 1, identity)).expect("the new CA is trusted");
                let refused = connect(number, port, &signed_by_disk(lab, 5, identity)).map(drop).unwrap_err();
                assert_ne!(refused.kind(), io::ErrorKind::WouldBlock, "{number}:{port}");
            }
        }

        let admin = &servers[0];
        admin.shell("mkdir copied; cp -r .config/nodectl copied/");
        let copied = Keyring::open(&lab.path("copied/nodectl/login")).expect("a login");
        let identity = copied.credentials().expect("credentials").identity();
        let old_authority = keyring(lab, 5).authority().expect("a CA");
        let forged = old_authority.credentials(identity, nodectl_base::clock::now(), SHORT_LIVED);
        copied.put_credentials(&forged.expect("credentials")).expect("stored");
        let refusal = admin.shell("! XDG_CONFIG_HOME=$HOME/copied NODECTL_ADDR= \"$NODECTL\" node ls 2>&1");
        assert_contains(&refusal, "this login cannot be renewed");
        assert_contains(&lab.boot(6).try_start(&format!("join 10.77.0.1 --token {join_token}")), "revoked");

        // It opens nothing, and neither the log nor the keyrings hold a key that they should not.
        admin.ok(&format!("backups export after {STATE_ALONE}"));
        let after = state_in(lab, "after");
        assert_eq!(readable_by_disk(lab, 5, &after), [""; 0]);
        assert_eq!(readable_by_disk(lab, 1, &after), [SECRET]);
        let [new_key, old_key] = [1, 5].map(|number| keyring(lab, number).cluster_key().expect("a key").0);
        for host in &servers {
            assert_eq!(holders(&host.data(), &new_key), [host.data().join("keys/cluster-key")]);
            assert!(holders(&host.data(), &old_key).is_empty());
            assert!(!host.data().join("keys/rotation-keys").exists());
        }

        // The real login, an earlier login token and the worker's secrets still work.
        assert_contains(&admin.shell("NODECTL_ADDR= \"$NODECTL\" node ls"), "m4");
        admin.shell(&format!("NODECTL_ADDR= \"$NODECTL\" login 10.77.0.2 --token {login_token}"));
        admin.shell("NODECTL_ADDR= \"$NODECTL\" restart shop");
        assert_contains(&admin.ok("exec shop -- env"), &format!("PASSWORD={SECRET}"));

        drop((servers, worker, removed));
        for (number, backup, rotation) in
            [(7, "before", "never been replaced"), (8, "during-reissue", "were replaced")]
        {
            let mut host = lab.boot(number);
            host.start(&format!("cluster restore {backup} --recovery-key-file key --take-over"));
            host.wait_for("cluster rotate-keys --status", rotation);
            let same = host.shell(&format!("printf {SECRET} | \"$NODECTL\" secret set password -o json"));
            assert_contains(&same, "\"changed\":false");
        }
    });
}

#[test]
fn rotation_names_an_absent_node_and_keeps_wrapped_keys_wrapped() {
    with_lab(|lab| {
        fs::write(lab.path("service"), "its password").expect("written");
        let command =
            format!("openssl enc -aes-256-cbc -pbkdf2 -pass file:{}", lab.path("service").display());
        let mut server = lab.init(&format!("--wrap-command '{command}' --unwrap-command '{command} -d'"));
        let mut worker = lab.join(2, &server, "--worker");
        server.shell(&format!("printf {SECRET} | \"$NODECTL\" secret set password"));
        server.shell(&format!(
            "NODECTL_ADDR= \"$NODECTL\" login 10.77.0.1 --token {}",
            server.token("operator")
        ));
        server.shell("mkdir absent; cp -r .config/nodectl absent/");
        assert_contains(&server.ok("cluster rotate-keys --status"), "never been replaced");
        let old_roots = keyring(lab, 2).roots().expect("roots");

        worker.stop();
        assert_contains(&server.fails("cluster rotate-keys --timeout 1s"), "the rotation goes on");
        server.wait_for("cluster rotate-keys --status", "waiting for m2: it is down");
        server.wait_for("cluster show", "their rotation waits for m2");
        worker.start("node run");
        server.wait_for("cluster rotate-keys --status", "no node accepts the old ones");

        // A login follows a rotation that it started itself, and another catches up over two.
        assert_contains(&server.shell("NODECTL_ADDR= \"$NODECTL\" cluster rotate-keys"), "were replaced");
        server.shell("XDG_CONFIG_HOME=$HOME/absent NODECTL_ADDR= \"$NODECTL\" node ls");
        let roots = keyring(lab, 2).roots().expect("roots");
        assert!(roots.len() == 1 && roots != old_roots);
        assert!(holders(&server.data(), b"PRIVATE KEY").is_empty());

        server.stop();
        server.start("node run");
        server.ok("node cordon m1");
        server.deploy("shop", WITH_SECRET);
        server.page("shop", "/");
        assert_contains(&server.ok("exec shop -- env"), &format!("PASSWORD={SECRET}"));
        lab.join(3, &server, "--worker").page("shop", "/");
    });
}

#[test]
fn new_store_key_and_recovery_key_leave_earlier_backups_restorable() {
    with_lab(|lab| {
        let server = lab.init("");
        server.deploy("db", "volumes = ['data:/www']");
        let write = |text: &str| server.ok(&format!("exec db/web.1 -- sh -c 'echo {text} >/www/rows'"));
        write("first");
        server.ok("backups set --store old");
        server.ok("backups run");
        let old_password = server.ok("backups password");

        assert_contains(&server.fails("backups set --new-key"), "give --new-key with an empty --store");
        assert_contains(&server.ok("backups set --store new --new-key"), "the store has a new key");
        let new_password = server.ok("backups password");
        assert_ne!(new_password, old_password);
        write("second");
        server.ok("backups run");
        assert_contains(&server.fails("backups set --store old --new-key"), "keep their keys for life");

        // Each store gets its own password back, and an empty one the newest.
        server.ok("backups set --store old");
        assert_eq!(server.ok("backups password"), old_password);
        server.ok("backups verify");
        for store in ["third", "new"] {
            server.ok(&format!("backups set --store {store}"));
            assert_eq!(server.ok("backups password"), new_password);
        }

        server.ok("backups run");
        let at = server.shell("sleep 1; date -u +%FT%TZ; sleep 1");
        server.ok("backups export --new-key >new-key");
        write("third");
        server.ok("backups run");
        drop(server);

        let mut host = lab.boot(2);
        let restore =
            format!("cluster restore --from new --recovery-key-file new-key --take-over --at {}", at.trim());
        assert_contains(&host.try_start(&restore), "--previous-key-file");
        host.start(&format!("{restore} --previous-key-file key"));
        wait_for_text("second", || host.page("db", "/rows"));
    });
}
