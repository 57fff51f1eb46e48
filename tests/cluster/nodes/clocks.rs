//! A machine whose clock is set by an hour, which it learns of as a program does: from the kernel.
//! The machine of the test keeps its own: in each process of one node, the function through which
//! the kernel tells the time is replaced by one that adds to it.

use super::leaders::{nothing_is_lost, sockets};
use crate::harness::{signal, text, wait_for};
use crate::image;
use crate::load::{self, Writers};
use crate::stage::{SOON, Stage, with_nodes};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{SystemTime, UNIX_EPOCH};

const HOUR_S: i32 = 3600;

/// Asks the kernel, and adds `add_s` to the seconds of CLOCK_REALTIME.
fn stub(add_s: i32) -> Vec<u8> {
    let mut code = vec![
        0xb8, 0xe4, 0, 0, 0, // mov eax, 228 (clock_gettime)
        0x0f, 0x05, // syscall
        0x85, 0xff, // test edi, edi (CLOCK_REALTIME is 0)
        0x75, 0x07, // jnz to the end
        0x48, 0x81, 0x06, // add qword [rsi], add_s
    ];
    code.extend(add_s.to_le_bytes());
    code.push(0xc3); // ret
    code
}

/// Where the kernel's own code lies in a process: from, to.
fn vdso(pid: i32) -> Option<(u64, u64)> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).ok()?;
    let line = maps.lines().find(|line| line.ends_with("[vdso]"))?;
    let (from, to) = line.split(' ').next()?.split_once('-')?;
    Some((u64::from_str_radix(from, 16).ok()?, u64::from_str_radix(to, 16).ok()?))
}

/// Where in that code a function begins (ELF-64: section headers, dynamic symbols).
fn find_function(elf: &[u8], wanted: &str) -> Option<u64> {
    let number = |at: usize, size: usize| {
        let bytes = elf.get(at..at + size)?;
        Some(bytes.iter().rev().fold(0u64, |sum, byte| sum << 8 | u64::from(*byte)) as usize)
    };

    let (sections, size, count) = (number(0x28, 8)?, number(0x3a, 2)?, number(0x3c, 2)?);
    let section = |n: usize| sections + n * size;
    let symbols = (0..count).map(section).find(|at| number(at + 4, 4) == Some(11))?;
    let names = number(section(number(symbols + 0x28, 4)?) + 0x18, 8)?;
    let (from, length) = (number(symbols + 0x18, 8)?, number(symbols + 0x20, 8)?);
    (from..from + length).step_by(24).find_map(|at| {
        let name = elf.get(names + number(at, 4)?..)?.split(|byte| *byte == 0).next()?;
        (name == wanted.as_bytes()).then(|| number(at + 8, 8))?.map(|value| value as u64)
    })
}

/// From now on the process sees a clock that is so far ahead.
fn set_clock(pid: i32, ahead_s: i32) {
    let Some((from, to)) = vdso(pid) else { return };
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).expect("root may");
    let mut elf = vec![0; (to - from) as usize];
    memory.read_exact_at(&mut elf, from).expect("it is readable");
    let function = find_function(&elf, "__vdso_clock_gettime").expect("the kernel has one");
    let code = stub(ahead_s);

    // Nothing is behind the last of its sections; or what we put there before.
    let place = (elf.len() - 32) as u64;
    let there = &elf[place as usize..];
    assert!(there.iter().all(|byte| *byte == 0) || there[..7] == code[..7], "no room in {pid}");

    signal(pid, libc::SIGSTOP);
    wait_for("the process to stop", SOON, || {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        if stat.contains(") R ") || stat.contains(") S ") || stat.contains(") D ") {
            Err(stat)
        } else {
            Ok(())
        }
    });
    memory.write_all_at(&code, from + place).expect("root may");

    let mut jump = vec![0xe9];
    jump.extend((place as i32 - function as i32 - 5).to_le_bytes());
    memory.write_all_at(&jump, from + function).expect("root may");
    signal(pid, libc::SIGCONT);
}

/// Every process of ours on the node's machine: those whose processes are numbered together.
fn set_clock_of(stage: &Stage, node: &str, ahead_s: i32) {
    let space = |pid: i32| std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let own = space(stage.process_of(node));
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok());
        let name = std::fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        if let Some(pid) = pid.filter(|_| name.starts_with("nodectl"))
            && own.is_some()
            && space(pid) == own
        {
            set_clock(pid, ahead_s);
        }
    }
}

/// Of the machine of the test.
fn now_s() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs() as i64
}

/// Far less than what the clock was set by, far more than a busy machine takes.
const NEAR_S: i64 = 1200;

fn status(stage: &Stage, at: &str) -> Result<serde_json::Value, String> {
    let output = stage.at(at, &["status", "shop", "-o", "json"]);
    if !output.status.success() {
        return Err(text(&output.stderr));
    }
    serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())
}

/// The node and attempt of each ready instance.
fn placed(stage: &Stage, at: &str) -> Result<BTreeMap<String, String>, String> {
    let status = status(stage, at)?;
    let instances = status["apps"][0]["instances"].as_array().cloned().unwrap_or_default();
    let ready = instances.iter().filter(|instance| instance["ready"] == true);
    let placed: BTreeMap<_, _> = ready
        .map(|i| (i["id"].to_string(), format!("{} on {}, {}", i["name"], i["node"], i["attempt"])))
        .collect();
    if placed.len() == 3 && instances.len() == 3 { Ok(placed) } else { Err(status.to_string()) }
}

/// Waits until the node's log lines carry the time of its shifted clock.
fn wait_for_shown_time(stage: &Stage, node: &str, ahead_s: i32) {
    wait_for("a line of another time", SOON, || {
        let all = status(stage, node)?;
        let here = all["apps"][0]["instances"].as_array().into_iter().flatten();
        let ids: Vec<&serde_json::Value> = here.filter(|i| i["node"] == node).map(|i| &i["id"]).collect();
        let log = text(&stage.at(node, &["logs", "shop", "-o", "json"]).stdout);
        let lines = log.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let mut lines = lines.filter(|line| ids.contains(&&line["instance"]));
        let is_shifted = |line: &serde_json::Value| {
            let at_s = line["at_unix_nanos"].as_u64().unwrap_or(0) as i64 / 1_000_000_000;
            (at_s - now_s() - i64::from(ahead_s)).abs() < NEAR_S
        };
        if lines.any(|line| is_shifted(&line)) { Ok(()) } else { Err(format!("{ids:?} in {log}")) }
    });
}

/// Cluster time is that of the two clocks that nobody set, whoever asks.
fn time_is_right(stage: &Stage) {
    let runtime = load::runtime();
    for name in stage.names() {
        let at_ms = wait_for("a write", SOON, || {
            runtime.block_on(load::written_at(&stage.socket(&name))).map_err(|error| error.to_string())
        });
        let off = at_ms as i64 / 1000 - now_s();
        assert!(off.abs() < NEAR_S, "{name} stamps what is {off} s off");
    }

    // The timestamps that the leader put in its log.
    let events = stage.ok_at("node-2", &["events", "-A", "-o", "json"]);
    let latest = time::OffsetDateTime::from_unix_timestamp(now_s() + NEAR_S).expect("a time");
    let latest = format!(
        "{:04}-{:02}-{:02}T{:02}:{:02}",
        latest.year(),
        u8::from(latest.month()),
        latest.day(),
        latest.hour(),
        latest.minute()
    );
    for event in events.lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok()) {
        let at = event["at"].as_str().unwrap_or_default();
        assert!(at < latest.as_str(), "an event of {at}, after {latest}: {event}");
    }
}

#[test]
#[ignore = "long: just test-full"]
fn one_hour_clock_jump_affects_neither_cluster_time_nor_instances() {
    if !cfg!(target_arch = "x86_64") {
        crate::skipped::skipped("needs x86-64, whose code it writes");
        return;
    }

    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        let talk = "while :; do echo tick; sleep 1; done & exec httpd -f -p 8080 -h /www";
        let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", talk]);
        stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);

        // Longer than a busy machine takes to see a node again, shorter than the hour.
        let manifest = "app = \"shop\"\nimage = \"shop:1\"\n[process.web]\ncount = 3\nreschedule = \"10m\"\n";
        let path = dir.path().join("nodectl.toml");
        std::fs::write(&path, manifest).expect("written");
        stage.ok_at("node-1", &["deploy", "-f", path.to_str().expect("UTF-8")]);

        let before = wait_for("three instances", SOON, || placed(stage, "node-1"));
        let writers = Writers::start(sockets(stage));
        for ahead_s in [HOUR_S, -HOUR_S] {
            set_clock_of(stage, "node-1", ahead_s);
            wait_for_shown_time(stage, "node-1", ahead_s);
            writers.wait_for_more(30);
            time_is_right(stage);

            // It leads, as one that was just elected, and hears others by new connections.
            let mut rounds = 0;
            while stage.leader() != "node-1" {
                rounds += 1;
                assert!(rounds < 30, "node-1 is never elected\n{}", stage.logs());
                stage.chaos("kill --process leader");
                stage.wait_for_voters(3);
            }

            writers.wait_for_more(30);
            time_is_right(stage);
            // A node that is lost for a moment keeps what it has: its time to come back is not over.
            stage.chaos("pause node-2");

            wait_for("the loss to be seen", SOON, || {
                let nodes = stage.nodes_at("node-3")?;
                if nodes.iter().any(|(name, state, _)| name == "node-2" && state == "down") {
                    Ok(())
                } else {
                    Err(format!("{nodes:?}"))
                }
            });

            stage.chaos("resume node-2");
            stage.wait_for_voters(3);
            writers.wait_for_more(30);
            time_is_right(stage);
            let after = wait_for("three instances", SOON, || placed(stage, "node-3"));
            assert_eq!(after, before, "{ahead_s} s");
        }
        nothing_is_lost(stage, &writers.stop());
    });
}

#[test]
#[ignore = "long: just test-full"]
fn cluster_recovers_after_clocks_that_ran_ahead_are_corrected() {
    if !cfg!(target_arch = "x86_64") {
        crate::skipped::skipped("needs x86-64, whose code it writes");
        return;
    }

    with_nodes(3, |stage| {
        let home = tempfile::tempdir().expect("a folder");
        let as_operator = |words: &[&str]| {
            let output = stage.person(home.path()).args(words).output().expect("it runs");
            if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
        };
        let created =
            stage.ok_at("node-1", &["user", "token", "add", "--kind", "operator", "--role", "administrator"]);
        let token = created.split_whitespace().find(|word| word.starts_with("nodectl1-")).expect("a token");
        let address = format!("{}:7400", stage.addresses()["node-1"]);
        as_operator(&["login", &address, "--token", token]).expect("logs in");

        let runtime = load::runtime();
        let wait_for_offset = |ahead_s: i32| {
            wait_for("cluster time to follow the clocks", SOON * 2, || {
                let at_ms =
                    runtime.block_on(load::written_at(&stage.socket("node-1"))).map_err(|e| e.to_string())?;
                let off = at_ms as i64 / 1000 - now_s() - i64::from(ahead_s);
                if off.abs() < NEAR_S { Ok(()) } else { Err(format!("{off} s off")) }
            });
        };
        let set_clocks = |ahead_s| stage.names().iter().for_each(|node| set_clock_of(stage, node, ahead_s));

        set_clocks(48 * HOUR_S);
        wait_for_offset(48 * HOUR_S);
        wait_for("certificates from the future", SOON, || match as_operator(&["node", "ls"]) {
            Err(refusal) if refusal.contains("not valid yet") => Ok(()),
            other => Err(format!("{other:?}")),
        });

        set_clocks(0);
        wait_for_offset(0);
        wait_for("the API and the conditions to recover", SOON * 2, || {
            let status = as_operator(&["cluster", "show"])?;
            if status.contains("clock") || status.contains("reachable") { Err(status) } else { Ok(()) }
        });
        stage.wait_for_voters(3);
        assert!(stage.ok_at("node-2", &["events", "-A"]).contains("cluster time was set back"));
    });
}
