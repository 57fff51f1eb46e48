//! Apps that find each other by name: HTTP and TCP, on one node and between nodes, while instances
//! move, proxies and nodes die, and somebody else holds port 53.

use crate::harness::*;
use crate::image;
use crate::inside::{Inside, containers};
use crate::stage::{SOON, Stage, with_nodes};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const HTTPD: &[&str] = &["httpd", "-f", "-p", "8080", "-h", "/www"];

/// Says who it is, sends back what it reads, and ends with `bye` when the client's end has come.
const ECHO: &str = "nc -ll -p 5432 -e sh -c 'echo $NODECTL_NODE; cat; echo bye'";
/// Reads one line and goes: what it has not read makes its kernel reset the connection.
const RUDE: &str = "nc -ll -p 5433 -e sh -c 'read line; exit 0'";

/// `db`, a TCP service at a port of its own, and one that the cluster chooses.
fn db_manifest(dir: &Path, extra: &str) -> String {
    let quoted = |script: &str| format!("[\"sh\", \"-c\", {:?}]", format!("exec {script}"));
    let text = format!(
        "app = \"db\"\nimage = \"tools:1\"\n[process.echo]\nport = 5432\ncommand = {}\n{extra}\
         [process.rude]\nport = 5433\ncommand = {}\n\
         [[tcp]]\nprocess = \"echo\"\nport = 6000\n[[tcp]]\nprocess = \"rude\"\n",
        quoted(ECHO),
        quoted(RUDE)
    );

    let path = dir.join("db.toml");
    std::fs::write(&path, text).expect("a manifest");
    path.to_str().expect("UTF-8").to_owned()
}

fn tools(dir: &Path) -> String {
    // Clients run in the network namespaces of these containers, also while they are being stopped.
    image::busybox_with_stop_signal(dir, "tools:1", HTTPD, None).to_str().expect("UTF-8").to_owned()
}

/// A line from the service, which says that it is joined.
fn greeting(stream: &mut TcpStream) -> io::Result<String> {
    let mut line = Vec::new();
    let mut byte = [0];
    while line.last() != Some(&b'\n') {
        stream.read_exact(&mut byte)?;
        line.push(byte[0]);
    }
    Ok(text(&line))
}

fn echoes(stream: &mut TcpStream, words: &[u8]) -> io::Result<()> {
    stream.write_all(words)?;
    let mut back = vec![0; words.len()];
    stream.read_exact(&mut back)?;
    assert_eq!(back, words);
    Ok(())
}

/// A conversation in full: joined, both ways, half-closed, and ended well.
fn converses(inside: &Inside, to: SocketAddr) -> io::Result<()> {
    let mut stream = inside.connect(to)?;
    greeting(&mut stream)?;
    echoes(&mut stream, b"a word")?;
    stream.shutdown(Shutdown::Write)?;
    let mut rest = String::new();
    stream.read_to_string(&mut rest)?;
    assert_eq!(rest, "bye\n", "the other direction goes on, and ends with an end");
    Ok(())
}

/// That a broken server is a reset, never an end.
fn is_cut(inside: &Inside, to: SocketAddr) {
    let mut stream = inside.connect(to).expect("connects");
    let cut = stream.write_all(&vec![b'\n'; 1 << 16]).and_then(|()| stream.read_to_end(&mut Vec::new()));
    let error = cut.expect_err("a reset").kind();
    assert!(matches!(error, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe), "{error}");
}

/// A megabyte and more both ways at once, read slowly at first, so that windows fill.
fn carries_much(inside: &Inside, to: SocketAddr) {
    const BYTES: usize = 4 << 20;

    let mut stream = inside.connect(to).expect("connects");
    greeting(&mut stream).expect("joined");
    let mut writer = stream.try_clone().expect("a copy");

    let pattern = |at: usize| (at % 251) as u8;
    let written = Arc::new(AtomicU64::new(0));
    let counter = written.clone();
    let writes = std::thread::spawn(move || {
        for start in (0..BYTES).step_by(1 << 14) {
            let piece: Vec<u8> = (start..start + (1 << 14)).map(pattern).collect();
            writer.write_all(&piece).expect("writes");
            counter.fetch_add(1 << 14, Ordering::Relaxed);
        }
        writer.shutdown(Shutdown::Write).expect("ends");
    });

    // Nothing is read until nothing more can be written: all between holds back.
    let mut last = 0;
    wait_for("the windows to fill", 30, || {
        let now = written.load(Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(200));
        let is_still = now == last && now > 0;
        last = now;
        if is_still { Ok(()) } else { Err(format!("{now} written")) }
    });

    let mut all = Vec::new();
    stream.read_to_end(&mut all).expect("reads all");
    writes.join().expect("writes all");
    assert_eq!(all.len(), BYTES + 4);
    assert!(all[..BYTES].iter().enumerate().all(|(at, byte)| *byte == pattern(at)));
    assert_eq!(&all[BYTES..], b"bye\n");
}

/// A node with `shop` (HTTP) and `db`, seen from inside a container of `shop`.
fn node_with_db() -> (Node, Inside) {
    let node = Node::start();
    let dir = node.data.parent().expect("a folder").to_owned();
    node.ok(&["image", "load", &tools(&dir)]);
    node.ok(&["deploy", "--image", "tools:1", "--name", "shop"]);
    let output = node.ok(&["deploy", "-f", &db_manifest(&dir, "")]);
    assert!(output.contains("  db.internal:6000 (inside containers)\n"), "{output}");
    let pid = containers(&node.data, "httpd")[0];
    (node, Inside::of(pid))
}

#[test]
fn apps_reach_each_other_by_internal_name() {
    on_own_network(|| {
        // Another name server of the machine's holds port 53.
        let _udp = std::net::UdpSocket::bind("0.0.0.0:53").expect("port 53");
        let _tcp = std::net::TcpListener::bind("0.0.0.0:53").expect("port 53");
        let (node, inside) = node_with_db();
        let (shop, db) = (inside.address("shop"), inside.address("db"));
        let at = |ip: IpAddr, port: u16| SocketAddr::from((ip, port));

        // HTTP, to the main process, by a process's name, and by a public host of the app.
        for host in ["shop.internal", "SHOP.internal.:80", "web.shop.internal", "shop.localhost"] {
            let page = inside.get(at(shop, 80), host, "/").expect("a page");
            assert!(
                page.starts_with("HTTP/1.1 200") && page.contains("hello from busybox"),
                "{host}: {page}"
            );
        }

        for (host, status) in [("db.internal", 200), ("db.localhost", 200), ("nobody.shop.internal", 404)] {
            let page = inside.get(at(shop, 80), host, "/").expect("a page");
            assert!(page.starts_with(&format!("HTTP/1.1 {status}")), "{host}: {page}");
        }

        // From outside these names mean nothing.
        assert_eq!(get("shop.internal", "/").expect("a page").status, 404);
        assert_eq!(get("shop.localhost", "/").expect("a page").status, 200);

        // TCP.
        converses(&inside, at(db, 6000)).expect("a conversation");
        is_cut(&inside, at(db, 5433));
        carries_much(&inside, at(db, 6000));

        // Connections to closed ports are refused.
        for nobody in [at(db, 5432), at(db, 22), at(shop, 6000)] {
            let error = inside.connect(nobody).expect_err("nobody").kind();
            assert_eq!(error, ErrorKind::ConnectionRefused, "{nobody}");
        }
        assert_eq!(inside.resolve("nobody.internal").expect("an answer").0, 3);

        // Programs of the container: its own resolver, by UDP and whatever it does.
        let out = node.ok(&[
            "exec",
            "shop/web.1",
            "--",
            "busybox",
            "wget",
            "-q",
            "-O",
            "-",
            "http://shop.internal/",
        ]);
        assert_eq!(out, "hello from busybox\n");

        let out = node.run(&["exec", "shop/web.1", "--", "busybox", "nslookup", "db.internal"]);
        assert!(text(&out.stdout).contains(&db.to_string()), "{out:?}");
        let status = node.json(&["status", "db"]);
        let internal = &status["apps"][0]["internal"];
        assert_eq!(
            (internal["name"].as_str(), internal["address"].as_str()),
            (Some("db.internal"), Some(db.to_string().as_str()))
        );

        let human = node.ok(&["status", "db"]);
        assert!(human.contains("db.internal:6000") && human.contains("db.internal:5433"), "{human}");

        // An app that is gone has no name, and what its clients remember refuses them.
        node.ok(&["app", "rm", "db"]);
        wait_for("the name to go", 20, || match inside.resolve("db.internal") {
            Ok((3, None)) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        wait_for("its address to refuse", 20, || match inside.connect(at(db, 6000)).map_err(|e| e.kind()) {
            Err(ErrorKind::ConnectionRefused) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        node.ok(&["deploy", "-f", node.data.parent().unwrap().join("db.toml").to_str().unwrap()]);
        assert_eq!(inside.address("db"), db, "and has its address again when it is back");
    });
}

#[test]
fn container_cannot_reach_other_host_ports() {
    on_own_network(|| {
        let (_node, inside) = node_with_db();
        let _listening = std::net::TcpListener::bind("0.0.0.0:9999").expect("a port of the host's");

        for port in [7402, 7403, 9999, 8080] {
            let error = inside.connect((inside.gateway, port).into()).expect_err("refused");
            assert_ne!(error.kind(), ErrorKind::TimedOut, "{port}: {error}");
        }

        // DNS over TCP: who says nothing is sent away, and others are answered meanwhile.
        let gateway = SocketAddr::from((inside.gateway, 53));
        let mut slow: Vec<TcpStream> = (0..10).map(|_| inside.connect(gateway).expect("connects")).collect();
        for stream in &mut slow {
            stream.write_all(&[0]).expect("half a length");
        }

        inside.address("shop");
        for mut stream in slow {
            assert_eq!(stream.read(&mut [0; 1]).map_err(|e| e.kind()).unwrap_or(0), 0, "it is ended");
        }

        // More half-open and idle connections than one container may have leave the others' way open.
        let shop = SocketAddr::from((inside.address("shop"), 80));
        let idle: Vec<_> = (0..300).map(|_| inside.connect(shop)).collect();
        assert_eq!(get("shop.localhost", "/").expect("a page").status, 200);
        drop(idle);
    });
}

#[test]
fn tcp_connections_survive_node_restart_and_reconnect_after_proxy_kill() {
    on_own_network(|| {
        let (mut node, inside) = node_with_db();
        let db = SocketAddr::from((inside.address("db"), 6000));
        let mut stream = inside.connect(db).expect("connects");
        greeting(&mut stream).expect("joined");
        node.kill();
        echoes(&mut stream, b"while the node is away").expect("goes on");
        converses(&inside, db).expect("new ones too");
        // Without the node, a new connection passes the proxy.
        let mut proxied = inside.connect(db).expect("connects");
        greeting(&mut proxied).expect("joined");
        inside.address("db");
        node.start_again(&[]);
        echoes(&mut stream, b"adopted").expect("goes on");
        converses(&inside, db).expect("and new ones");

        let proxy =
            node.processes().into_iter().find(|(_, line)| line.split_whitespace().nth(1) == Some("proxy"));
        signal(proxy.expect("a proxy").0, libc::SIGKILL);
        let error = proxied.read(&mut [0; 1]).expect_err("a reset, not an end").kind();
        assert_eq!(error, ErrorKind::ConnectionReset);

        wait_for("the next proxy", 20, || converses(&inside, db).map_err(|error| error.to_string()));
        inside.address("db");

        // Both at once.
        let proxy =
            node.processes().into_iter().find(|(_, line)| line.split_whitespace().nth(1) == Some("proxy"));
        node.kill();
        signal(proxy.expect("a proxy").0, libc::SIGKILL);
        node.start_again(&[]);
        wait_for("both to be back", 20, || converses(&inside, db).map_err(|error| error.to_string()));
    });
}

/// Connections without a pause, each a conversation, until it is asked what failed.
struct Clients {
    stop: Arc<AtomicBool>,
    good: Arc<AtomicU64>,
    threads: Vec<std::thread::JoinHandle<Vec<String>>>,
}

impl Clients {
    fn start(inside: Vec<Inside>, to: SocketAddr) -> Clients {
        let (stop, good) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let client = |inside: Inside| {
            let (stop, good) = (stop.clone(), good.clone());
            std::thread::spawn(move || {
                let mut failed = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    // Joined is what counts: what an instance that is stopped does to it is its own.
                    let joined = inside.connect(to).and_then(|mut stream| greeting(&mut stream));
                    match joined {
                        Ok(_) => drop(good.fetch_add(1, Ordering::Relaxed)),
                        Err(error) => failed.push(error.to_string()),
                    }
                }
                failed
            })
        };

        let threads = inside.into_iter().map(client).collect();
        Clients { stop, good, threads }
    }

    fn wait_for_more(&self, more: u64) {
        let goal = self.good.load(Ordering::Relaxed) + more;
        wait_for("connections", SOON, || match self.good.load(Ordering::Relaxed) {
            now if now >= goal => Ok(()),
            now => Err(format!("{now} of {goal}")),
        });
    }

    fn stop(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
    }
}

fn node_of(stage: &Stage, at: &str, app: &str, process: &str) -> Result<String, String> {
    let status = stage.ok_at(at, &["status", app, "-o", "json"]);
    let status: serde_json::Value = serde_json::from_str(&status).map_err(|e| e.to_string())?;
    let instances = status["apps"][0]["instances"].as_array().cloned().unwrap_or_default();
    let ready =
        |i: &&serde_json::Value| i["process"] == process && i["ready"] == true && i["desired"] == "run";
    let found = instances.iter().find(ready).ok_or_else(|| status.to_string())?;
    Ok(found["node"].as_str().unwrap_or_default().to_owned())
}

/// An app that bears no second instance is stopped before the next is started.
#[test]
fn connections_wait_while_a_service_is_recreated() {
    on_own_network(|| {
        let (node, inside) = node_with_db();
        let db = SocketAddr::from((inside.address("db"), 6000));
        let dir = node.data.parent().expect("a folder").to_owned();
        let pid = containers(&node.data, "httpd")[0];
        let clients = Clients::start(vec![Inside::of(pid), Inside::of(pid)], db);
        clients.wait_for_more(20);

        let manifest = db_manifest(&dir, "env = { RELEASE = \"2\" }\nstop = { grace = \"1s\" }\n");
        let text = std::fs::read_to_string(&manifest).expect("a manifest");
        std::fs::write(&manifest, text + "[deploy]\nstrategy = \"recreate\"\n").expect("a manifest");
        node.ok(&["deploy", "-f", &manifest]);
        clients.wait_for_more(20);
        assert_eq!(clients.stop(), Vec::<String>::new());

        // A stopped app is not waited for.
        node.ok(&["app", "stop", "db"]);
        let began = std::time::Instant::now();
        let stopped = wait_for("the stop", 20, || match converses(&inside, db) {
            Err(error) => Ok(error.kind()),
            Ok(()) => Err("it still answers".into()),
        });
        assert!(matches!(stopped, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe), "{stopped}");

        eprintln!("refused {:?} after the stop", began.elapsed());
        node.ok(&["app", "start", "db"]);
        converses(&inside, db).expect("it waits for what is started");
    });
}

/// An app with an instance on each node, and the database that they ask for.
fn deploy_shop_and_db(stage: &Stage, dir: &Path) {
    stage.ok_at("node-1", &["image", "load", &tools(dir)]);
    stage.ok_at("node-1", &["deploy", "--image", "tools:1", "--name", "shop"]);
    stage.ok_at("node-1", &["scale", "web=3", "-a", "shop"]);
    stage.ok_at("node-1", &["deploy", "-f", &db_manifest(dir, "")]);
}

#[test]
#[ignore = "long: just test-full"]
fn tcp_service_is_reachable_from_every_node_after_it_moves() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        deploy_shop_and_db(stage, dir.path());

        let names = stage.names();
        let inside = || -> Vec<Inside> {
            let one = |name: &String| {
                let data = stage.data.join("nodes").join(name);
                let pid = wait_for("an instance on each node", SOON, || {
                    containers(&data, "httpd").first().copied().ok_or_else(|| format!("none on {name}"))
                });
                Inside::of(pid)
            };
            names.iter().map(one).collect()
        };

        let places = inside();
        let address = places[0].address("db");
        let db = SocketAddr::from((address, 6000));
        for place in &places {
            assert_eq!(place.address("db"), address, "the same on every node");
            let shop = SocketAddr::from((place.address("shop"), 80));
            let page = place.get(shop, "shop.internal", "/").expect("a page");
            assert!(page.contains("hello from busybox"), "{page}");
            wait_for("a conversation", SOON, || converses(place, db).map_err(|error| error.to_string()));
            is_cut(place, SocketAddr::from((address, 5433)));
            carries_much(place, db);
        }

        // Of other nodes a container reaches what people do, and nothing else.
        for (name, address) in stage.addresses().into_iter().filter(|(name, _)| *name != names[0]) {
            for port in [22, 7400, 7401] {
                let error = places[0].connect((address, port).into()).expect_err("refused").kind();
                assert_eq!(error, ErrorKind::HostUnreachable, "{name}:{port}");
            }
            let page = places[0].get((address, 80).into(), "shop.localhost", "/").expect("a page");
            assert!(page.contains("hello from busybox"), "{name}: {page}");
        }

        // A new release under load: no connection fails.
        let clients = Clients::start(inside(), db);
        clients.wait_for_more(30);
        stage.ok_at("node-2", &["deploy", "-f", &db_manifest(dir.path(), "env = { RELEASE = \"2\" }\n")]);
        clients.wait_for_more(30);
        assert_eq!(clients.stop(), Vec::<String>::new());

        // It moves: its node is emptied. Name and port stay.
        let home = wait_for("its node", SOON, || node_of(stage, "node-1", "db", "echo"));
        let clients = Clients::start(inside(), db);
        clients.wait_for_more(10);
        stage.ok_at("node-1", &["node", "drain", &home]);

        let moved = wait_for("it to move", SOON, || match node_of(stage, "node-1", "db", "echo")? {
            now if now != home => Ok(now),
            now => Err(format!("it is on {now}")),
        });
        clients.wait_for_more(10);
        assert_eq!(clients.stop(), Vec::<String>::new(), "from {home} to {moved}");
        stage.ok_at("node-1", &["node", "uncordon", &home]);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn connection_to_a_lost_node_is_reset() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        deploy_shop_and_db(stage, dir.path());
        let home = wait_for("its node", SOON, || node_of(stage, "node-1", "db", "echo"));
        let other = stage.names().into_iter().find(|name| *name != home).expect("another node");
        let data = stage.data.join("nodes").join(&other);
        let pid = wait_for("a client", SOON, || {
            containers(&data, "httpd").first().copied().ok_or_else(|| "none yet".to_owned())
        });
        let inside = Inside::of(pid);
        let db = SocketAddr::from((inside.address("db"), 6000));
        let mut stream = wait_for("a connection", SOON, || {
            let mut stream = inside.connect(db).map_err(|error| error.to_string())?;
            greeting(&mut stream).map_err(|error| error.to_string())?;
            Ok(stream)
        });
        stage.chaos(&format!("kill {home}"));
        let error = stream.read(&mut [0; 1]).expect_err("a reset, not an end").kind();
        assert_eq!(error, ErrorKind::ConnectionReset);

        // Replaced elsewhere, under the same name and port.
        wait_for("the replacement", SOON, || converses(&inside, db).map_err(|error| error.to_string()));
    });
}
