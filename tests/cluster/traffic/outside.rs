//! A real node in front of a server in another network namespace. Neither has a route to any real network.

use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::image;
use crate::stage::SOON;
use nix::sched::{CloneFlags, unshare};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

const SERVER: &str = "203.0.113.2";
const NODE: &str = "203.0.113.1";
/// The mock has this address too. It is link-local, as those of most metadata services are.
const METADATA: &str = "169.254.77.2";
const ROUTE: &str = "[[route]]\nhost = 'shop.test'\n";

fn sh(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}

/// Starts the old site on port 8000 of both addresses. Returns the destinations of its connections.
fn old_site() -> Arc<Mutex<Vec<String>>> {
    let host = nix::unistd::gettid();
    let listen = move || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        sh(&format!(
            "ip link add old type veth peer name uplink netns {host}; ip address add {SERVER}/24 dev old
             ip address add {METADATA}/24 dev old; ip link set old up"
        ));
        TcpListener::bind("0.0.0.0:8000").unwrap()
    };
    let listener = std::thread::spawn(listen).join().unwrap();
    sh(&format!(
        "ip address add {NODE}/24 dev uplink; ip link set uplink up; ip route add {METADATA} dev uplink"
    ));

    let destinations = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&destinations);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            seen.lock().unwrap().push(stream.local_addr().unwrap().ip().to_string());
            if BufReader::new(&stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                let _ = stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nold\n");
            }
        }
    });
    destinations
}

fn outside(node: &Node, words: &str) -> String {
    node.ok(&format!("ingress outside {words}").split(' ').collect::<Vec<_>>())
}

fn declare(node: &Node, dir: &Path, host: &str) {
    let routes = dir.join("routes.toml");
    std::fs::write(&routes, ROUTE).unwrap();
    outside(
        node,
        &format!("add old --address {host}:8000 --health-path / --app shop --routes {}", routes.display()),
    );
    wait_for_visit("old\n");
}

fn deploy(node: &Node, dir: &Path) {
    let serve = "mkdir -p /tmp/www; echo new >/tmp/www/index.html; exec httpd -f -p 8000 -h /tmp/www";
    let archive = image::busybox(dir, "shop:1", &["sh", "-c", serve]);
    node.ok(&["image", "load", archive.to_str().unwrap()]);
    let manifest = dir.join("shop.toml");
    let process = "[process.web]\nport = 8000\nstop = { signal = 'KILL' }\n";
    std::fs::write(&manifest, format!("app = 'shop'\nimage = 'shop:1'\n{process}{ROUTE}")).unwrap();
    node.ok(&["deploy", "-f", manifest.to_str().unwrap()]);
}

/// The body of a successful response, or else the status or error.
fn visit() -> String {
    match get("shop.test", "/") {
        Ok(response) if response.status == 200 => response.body_text(),
        Ok(response) => response.status.to_string(),
        Err(error) => error.to_string(),
    }
}

fn wait_for_visit(expected: &str) {
    wait_for(expected, SOON, || {
        let found = visit();
        if found == expected { Ok(()) } else { Err(found) }
    });
}

#[test]
fn site_moves_from_an_outside_server_to_an_app_without_a_failed_request() {
    on_own_network(|| {
        old_site();
        let node = Node::start();
        let dir = tempfile::tempdir().unwrap();
        declare(&node, dir.path(), SERVER);

        let (sender, visits) = mpsc::channel();
        let is_done = Arc::new(AtomicBool::new(false));
        for _ in 0..2 {
            let sender = sender.clone();
            let is_done = Arc::clone(&is_done);
            std::thread::spawn(move || {
                while !is_done.load(Relaxed) && sender.send(visit()).is_ok() {
                    std::thread::sleep(Duration::from_millis(10));
                }
            });
        }
        drop(sender);
        let new_among = |count: usize| (0..count).filter(|_| visit() == "new\n").count();

        deploy(&node, dir.path());
        let internal = ["run", "-a", "shop", "--", "busybox", "wget", "-qO-", "http://old.internal"];
        assert_eq!(node.ok(&internal).trim(), "old");
        assert_eq!(new_among(50), 0);
        assert_eq!(visits.try_iter().find(|body| body != "old\n"), None);

        assert!(node.ok(&["logs", "old", "--access"]).contains("shop.test"));

        outside(&node, "set old --app-percent 10");
        wait_for("a visit to the app", SOON, || (new_among(50) > 0).then_some(()).ok_or_else(String::new));
        // The bounds are six standard deviations from 40.
        let moved = new_among(400);
        assert!((4..=76).contains(&moved), "{moved} of 400");

        outside(&node, "set old --app-percent 100");
        wait_for("only visits to the app", SOON, || {
            (new_among(50) == 50).then_some(()).ok_or_else(String::new)
        });
        assert_eq!(node.ok(&internal).trim(), "new");
        outside(&node, "rm old");
        assert_eq!(new_among(50), 50);

        is_done.store(true, Relaxed);
        assert_eq!(visits.iter().find(|body| body != "old\n" && body != "new\n"), None);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn name_that_moves_to_a_node_container_or_metadata_address_gets_no_request() {
    on_own_network(|| {
        let dir = tempfile::tempdir().unwrap();
        let hosts = dir.path().join("hosts");
        let point_at =
            |ip: &str| std::fs::write(&hosts, format!("127.0.0.1 localhost\n{ip} old.test\n")).unwrap();
        point_at(SERVER);
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        sh(&format!("mount --make-rprivate /; mount --bind {} /etc/hosts", hosts.display()));

        let destinations = old_site();
        let on_node = TcpListener::bind("0.0.0.0:8000").unwrap();
        let node = Node::start();
        declare(&node, dir.path(), "old.test");
        deploy(&node, dir.path());
        let addresses = node.ok(&["exec", "shop", "--", "busybox", "ip", "-4", "address", "show", "eth0"]);
        let container = addresses.split("inet ").nth(1).unwrap().split('/').next().unwrap();

        for (ip, reason) in [(NODE, "of a node"), (container, "containers"), (METADATA, "metadata")] {
            point_at(ip);
            let refusal = text(
                &node.run(&["ingress", "outside", "add", "second", "--address", "old.test:8000"]).stderr,
            );
            assert!(refusal.contains(reason), "{refusal}");
            wait_for(reason, SOON, || {
                let shown = outside(&node, "show old");
                if shown.contains(reason) { Ok(()) } else { Err(shown) }
            });
            wait_for_visit("503");
        }
        wait_for("the alert", SOON, || {
            let alerts = text(&node.run(&["alert", "ls"]).stdout);
            if alerts.contains("outside-service-failing") { Ok(()) } else { Err(alerts) }
        });

        point_at(SERVER);
        wait_for_visit("old\n");
        assert!(destinations.lock().unwrap().iter().all(|ip| ip == SERVER));
        on_node.set_nonblocking(true).unwrap();
        assert!(on_node.accept().is_err(), "a connection reached the node");
    });
}
