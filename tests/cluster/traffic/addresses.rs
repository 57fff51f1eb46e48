//! A floating address through planned moves, failures and a lost quorum.

use crate::harness::{get_at, text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Deploys an app on every node, and adds a free address of their network.
fn prepare(stage: &Stage) -> Ipv4Addr {
    let dir = tempfile::tempdir().unwrap();
    let serve = "mkdir -p /tmp/www; echo ok >/tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www";
    let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", serve]);
    stage.ok_at("node-1", &["image", "load", archive.to_str().unwrap()]);
    let manifest = dir.path().join("shop.toml");
    let process = "[process.web]\nport = 8080\ncount = 3\nstop = { grace = \"1s\" }\n";
    std::fs::write(&manifest, format!("app = \"shop\"\nimage = \"shop:1\"\n{process}")).unwrap();
    stage.ok_at("node-1", &["deploy", "-f", manifest.to_str().unwrap()]);

    let [a, b, c, _] = stage.addresses()["node-1"].octets();
    let address = Ipv4Addr::new(a, b, c, 200);
    stage.ok_at("node-1", &["ingress", "address", "add", &format!("{address}/24")]);
    stage.inside().enter();
    address
}

/// The running machines whose kernel has the address.
fn holders(stage: &Stage, address: Ipv4Addr) -> Vec<String> {
    let has_address = |machine: &&serde_json::Value| {
        let routes = std::fs::read_to_string(format!("/proc/{}/net/fib_trie", machine["process"]));
        routes.is_ok_and(|routes| routes.contains(&format!(" {address}\n")))
    };
    stage.machines().iter().filter(has_address).map(|it| it["name"].as_str().unwrap().to_owned()).collect()
}

/// Waits until one machine other than `old` has the address and serves the app at it.
fn served_by_other_than(stage: &Stage, address: Ipv4Addr, old: &str) -> String {
    wait_for("one holder that serves", SOON, || match holders(stage, address).as_slice() {
        [holder] if holder != old => match get_at(&format!("{address}:80"), "shop.localhost", "/") {
            Ok(response) if response.status == 200 => Ok(holder.clone()),
            other => Err(format!("{holder}: {other:?}")),
        },
        all => Err(format!("held by {all:?}")),
    })
}

/// Sends requests on one connection until the server announces its end. Unlike a browser, it never retries.
fn use_connection(address: Ipv4Addr, served: &AtomicUsize, stop: &AtomicBool) -> std::io::Result<()> {
    let mut stream =
        BufReader::new(TcpStream::connect_timeout(&(address, 80).into(), Duration::from_secs(30))?);
    stream.get_ref().set_read_timeout(Some(Duration::from_secs(30)))?;
    let mut head = String::new();
    while !stop.load(Relaxed) && !head.to_ascii_lowercase().contains("connection: close") {
        head.clear();
        stream.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: shop.localhost\r\n\r\n")?;
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head)? > 0 {}
        if !head.starts_with("HTTP/1.1 200") {
            return Err(std::io::Error::other(format!("response: {head:?}")));
        }

        stream.read_exact(&mut [0; 3])?;
        served.fetch_add(1, Relaxed);
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

#[test]
#[ignore = "long: just test-full"]
fn floating_address_moves_off_a_drained_node_without_a_failed_request() {
    with_nodes(3, |stage| {
        let address = prepare(stage);
        let first = served_by_other_than(stage, address, "");

        let taken =
            stage.at("node-1", &["ingress", "address", "add", &stage.addresses()["node-2"].to_string()]);
        assert!(text(&taken.stderr).contains("is in use by"), "{taken:?}");
        let foreign = stage.at("node-1", &["ingress", "address", "add", "192.0.2.10/24"]);
        assert!(text(&foreign.stderr).contains("node-1 has no interface on that network"), "{foreign:?}");

        let (served, stop) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let client = std::thread::spawn({
            let (served, stop) = (served.clone(), stop.clone());
            move || {
                while !stop.load(Relaxed) {
                    use_connection(address, &served, &stop)?;
                }
                std::io::Result::Ok(())
            }
        });
        let wait_for_requests = || {
            let wanted = served.load(Relaxed) + 20;
            let is_done = || served.load(Relaxed) >= wanted || client.is_finished();
            wait_for("requests", SOON, || is_done().then_some(()).ok_or_else(String::new));
        };

        wait_for_requests();
        stage.ok_at("node-1", &["node", "drain", &first]);
        let second = served_by_other_than(stage, address, &first);
        wait_for_requests();
        stop.store(true, Relaxed);
        client.join().unwrap().unwrap();

        assert!(stage.ok_at("node-1", &["ingress", "address", "ls"]).contains(&second));
        stage.ok_at("node-1", &["ingress", "address", "rm", &address.to_string()]);
        wait_for("the removal", SOON, || {
            holders(stage, address).is_empty().then_some(()).ok_or_else(String::new)
        });
    });
}

#[test]
#[ignore = "long: just test-full"]
fn floating_address_survives_a_hung_node_a_partition_and_a_lost_quorum() {
    with_nodes(3, |stage| {
        let address = prepare(stage);
        let others =
            |of: &str| -> Vec<String> { stage.names().into_iter().filter(|name| name != of).collect() };

        // Only the address's lifetime can take it from a suspended process.
        let hung = served_by_other_than(stage, address, "");
        stage.chaos(&format!("pause {hung}"));
        served_by_other_than(stage, address, &hung);
        stage.chaos(&format!("resume {hung}"));

        // The old holder hears only the new one's ARP packets.
        let isolated = served_by_other_than(stage, address, "");
        stage.chaos(&format!("partition {isolated}"));
        served_by_other_than(stage, address, &isolated);
        stage.chaos("heal");

        let last = served_by_other_than(stage, address, "");
        stage.chaos(&format!("pause {}", others(&last).join(" ")));
        wait_for("the loss of the quorum", SOON, || {
            let status = stage.at(&last, &["cluster", "show"]);
            let printed = text(&status.stdout) + &text(&status.stderr);
            if printed.contains("quorum") { Ok(()) } else { Err(printed) }
        });
        // Twice the address's lifetime.
        std::thread::sleep(Duration::from_secs(6));
        assert_eq!(served_by_other_than(stage, address, ""), last);

        // A standby takes over without any leader.
        stage.chaos(&format!("kill {last}"));
        let survivor = others(&last).remove(0);
        stage.chaos(&format!("resume {survivor}"));
        assert_eq!(served_by_other_than(stage, address, &last), survivor);
        stage.chaos(&format!("resume {}", others(&last).remove(1)));
    });
}
