//! An app that takes all it can get: its neighbour serves, the node answers, and what has a limit stops
//! there. Each bomb is bounded, so that a limit that is missing fails the test and not the machine. What
//! it costs the neighbour is measured by bench/bombs.py.

use crate::harness::*;
use crate::single::shop;
use std::process::Stdio;
use std::time::{Duration, Instant};

const PIDS: usize = 64;

/// Its command floods its log once it reads a line from a pipe. It waits without starting a process, because a shell
/// that cannot fork exits, and that would end the container while the process bomb is being counted.
const MANIFEST: &str = r#"
app = "bomb"
image = "shop:1"

[process.worker]
command = ["sh", "-c", "busybox mkfifo /tmp/flood; read line </tmp/flood && while :; do echo flood; done"]
memory = "64MB"
pids = 64
stop = { grace = "0s" }
"#;

/// Each attempt to exhaust a resource, the command that counts its use inside the container, and the limit.
const BOMBS: [(&str, &str, &str, usize); 6] = [
    ("processes", "i=0; while [ $i -lt 400 ]; do sleep 30 & i=$((i+1)); done 2>/dev/null", "", PIDS),
    ("processors", "i=0; while [ $i -lt 20 ]; do while :; do :; done & i=$((i+1)); done; sleep 30", "", 0),
    (
        "memory",
        "busybox dd if=/dev/zero of=/dev/null bs=500M count=1 && echo > /tmp/had-it",
        "ls /tmp/had-it | busybox wc -l",
        0,
    ),
    (
        "shared memory",
        "busybox dd if=/dev/zero of=/dev/shm/x bs=1M count=500",
        "busybox du -m /dev/shm | busybox cut -f1",
        64,
    ),
    (
        "files",
        "busybox mkdir /tmp/f; busybox seq 1 5000 | busybox sed 's,^,/tmp/f/,' | busybox xargs busybox touch; busybox tail -f /tmp/f/*",
        "",
        0,
    ),
    ("its log", "echo > /tmp/flood; sleep 30", "", 0),
];

#[test]
#[ignore = "long: just test-full"]
fn resource_exhaustion_is_confined_to_its_container() {
    on_own_network(|| {
        let node = shop(1);
        let manifest = node.data.with_file_name("nodectl.toml");
        std::fs::write(&manifest, MANIFEST).unwrap();
        node.ok(&["deploy", "-f", manifest.to_str().unwrap()]);

        for (name, script, count, most) in BOMBS {
            let sh = |script: &str| node.run(&["exec", "bomb/worker.1", "--", "sh", "-c", script]);
            // An out-of-memory kill may have ended the container, which is restarted soon.
            wait_for(name, 60, || match text(&sh("echo here").stdout).as_str() {
                "here\n" => Ok(()),
                other => Err(other.to_owned()),
            });

            let mut bomb = node.command(&["exec", "bomb/worker.1", "--", "sh", "-c", script]);
            let mut bomb =
                bomb.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();

            // With all processes taken there is none to count them: the host can.
            let sleepers = || node.processes().values().filter(|line| line.starts_with("sleep 30")).count();
            if name == "processes" {
                wait_for("the process bomb", 25, || match sleepers() {
                    counted if counted > most / 2 => Ok(()),
                    counted => Err(format!("{counted} processes")),
                });
            }

            let (begun, mut slowest) = (Instant::now(), Duration::ZERO);
            while begun.elapsed() < Duration::from_secs(2) {
                let requested_at = Instant::now();
                let page = get("shop.localhost", "/").unwrap_or_else(|error| panic!("{name}: {error}"));
                assert_eq!(page.status, 200, "{name}: {page:?}");
                slowest = slowest.max(requested_at.elapsed());
            }

            let nodes = node.json(&["node", "ls"]);
            assert!(nodes.to_string().contains("\"up\""), "{name}: {nodes}");
            eprintln!("{name}: the slowest answer to the neighbour took {slowest:?}");

            let counted = match name {
                "processes" => sleepers(),
                _ if count.is_empty() => 0,
                _ => text(&sh(count).stdout).trim().parse().unwrap_or(0),
            };
            assert!(counted <= most, "{name}: {counted}");
            assert!(name != "processes" || counted > most / 2, "the bomb has ended: {counted}");

            let _ = bomb.kill();
            let _ = bomb.wait();
            node.ok(&["restart", "bomb"]);
        }
    });
}
