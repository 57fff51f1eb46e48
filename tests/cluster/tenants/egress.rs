//! Limits on the outside networks that an app reaches.

use crate::harness::{Node, on_own_network, wait_for};
use crate::image;
use crate::inside::{Inside, containers};
use crate::stage::SOON;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;

const PAYMENTS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);
const OTHER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 200);
const MANIFEST: &str = "app = 'shop'\nimage = 'base:1'\n[network]\negress = ['payments']\n\
                        [process.worker]\ncommand = ['sleep', '900']\nmemory = '32MB'\n\
                        stop = { signal = 'KILL' }\n";

fn ip(words: &str) {
    assert!(Command::new("ip").args(words.split(' ')).status().unwrap().success(), "ip {words}");
}

/// Listens at both outside addresses, in a network namespace that is linked to the test's.
fn outside() -> TcpListener {
    let host = nix::unistd::gettid();
    let listen = move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        ip(&format!("link add outside type veth peer name uplink netns {host}"));
        ip(&format!("address add {PAYMENTS}/24 dev outside"));
        ip(&format!("address add {OTHER}/24 dev outside"));
        ip("link set outside up");
        TcpListener::bind("0.0.0.0:443").unwrap()
    };
    let listener = std::thread::spawn(listen).join().unwrap();
    ip("address add 203.0.113.1/24 dev uplink");
    ip("link set uplink up");
    listener
}

fn reaches(from: &Inside, address: Ipv4Addr) -> bool {
    let result = from.connect((address, 443).into());
    result.inspect_err(|error| assert_eq!(error.kind(), ErrorKind::HostUnreachable, "{error}")).is_ok()
}

#[test]
fn an_app_reaches_only_its_groups_and_follows_their_changes() {
    on_own_network(|| {
        let _outside = outside();
        let (node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        let archive = image::busybox(dir.path(), "base:1", &["true"]);
        node.ok(&["image", "load", archive.to_str().unwrap()]);
        node.ok(&["network", "group", "set", "payments", "203.0.113.0/25"]);
        let manifest = dir.path().join("shop.toml");
        std::fs::write(&manifest, MANIFEST).unwrap();
        node.ok(&["deploy", "-f", manifest.to_str().unwrap()]);

        let shop = Inside::of(containers(&node.data, "sleep")[0]);
        assert!(reaches(&shop, PAYMENTS) && !reaches(&shop, OTHER));
        let probe = format!("nc -w 5 {PAYMENTS} 443 -e true && ! nc -w 5 {OTHER} 443 -e true");
        node.ok(&["run", "-a", "shop", "--", "sh", "-c", &probe]);

        node.ok(&["network", "group", "set", "payments", &OTHER.to_string()]);
        let has_changed = || reaches(&shop, OTHER).then_some(()).ok_or_else(|| "still blocked".to_owned());
        wait_for("the new limit", SOON, has_changed);
        assert!(!reaches(&shop, PAYMENTS));
    });
}
