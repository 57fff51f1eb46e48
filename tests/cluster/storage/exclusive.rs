//! An exclusive process never runs twice: three real nodes, one of which stands still or is cut
//! off while the cluster replaces what it ran. The containers themselves say when they ran, by the
//! one clock that all of them have: the machine's uptime.

use crate::harness::{text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use std::collections::BTreeMap;

/// Long enough for a node to be missed, waited for, and replaced on a busy machine.
const REPLACED: u64 = 120;

/// Each run has a name of its own, and says it with the time, ten times a second.
const TELLS: &str = "read run < /proc/sys/kernel/random/uuid; \
                     while read now idle < /proc/uptime; do echo run $run $now; sleep 0.1; done";

fn deploy(stage: &Stage) {
    let dir = tempfile::tempdir().expect("a folder");
    let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", TELLS]);
    stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);
    let manifest = dir.path().join("nodectl.toml");
    let text =
        "app = \"shop\"\nimage = \"shop:1\"\n[process.solo]\nexclusive = true\nstop = { grace = \"1s\" }\n";
    std::fs::write(&manifest, text).expect("written");
    stage.ok_at("node-1", &["deploy", "-f", manifest.to_str().expect("UTF-8")]);
}

/// The node of the newest instance, once it is ready there.
fn home(stage: &Stage, at: &str) -> Result<String, String> {
    let output = stage.at(at, &["status", "shop", "-o", "json"]);
    if !output.status.success() {
        return Err(text(&output.stderr));
    }

    let status: serde_json::Value = serde_json::from_slice(&output.stdout).map_err(|e| e.to_string())?;
    let instances = status["apps"][0]["instances"].as_array().cloned().unwrap_or_default();

    // One that was told to stop, on a node that can't say that it has, is listed still.
    let is_wanted = |instance: &&serde_json::Value| instance["desired"] == "run" && instance["ready"] == true;
    match instances.iter().rfind(is_wanted) {
        Some(ready) => Ok(ready["node"].as_str().unwrap_or_default().to_owned()),
        None => Err(status.to_string()),
    }
}

/// When each run began and was last heard, from what all of them have written.
fn runs(stage: &Stage, at: &str) -> BTreeMap<String, (f64, f64)> {
    let log = stage.ok_at(at, &["logs", "shop", "-p"]);
    let mut runs = BTreeMap::new();
    for line in log.lines() {
        let mut words = line.split(' ').skip_while(|word| *word != "run").skip(1);
        let (Some(run), Some(Ok(now))) = (words.next(), words.next().map(str::parse::<f64>)) else {
            continue;
        };
        let span = runs.entry(run.to_owned()).or_insert((now, now));
        *span = (span.0.min(now), span.1.max(now));
    }

    runs
}

fn assert_one_at_a_time(runs: &BTreeMap<String, (f64, f64)>) {
    let mut spans: Vec<(f64, f64)> = runs.values().copied().collect();
    spans.sort_by(|a, b| a.0.total_cmp(&b.0));
    for pair in spans.windows(2) {
        assert!(pair[0].1 < pair[1].0, "two ran at once: {spans:?}");
    }
}

/// Harms the node that runs it, until it runs elsewhere; mends, and looks at what all runs wrote.
fn replaced_and_never_twice(stage: &Stage, harm: &str, repair: &str) {
    deploy(stage);
    let first = wait_for("the first run", SOON, || home(stage, "node-1"));
    let other = stage.names().into_iter().find(|name| *name != first).expect("another");
    stage.chaos(&format!("{harm} {first}"));

    let second = wait_for("a run elsewhere", REPLACED, || match home(stage, &other)? {
        node if node != first => Ok(node),
        node => Err(format!("it is on {node}")),
    });
    stage.chaos(&format!("{repair} {first}"));
    stage.wait_for_voters(3);

    // The first node has its view again, and what it ran may be started by nobody.
    wait_for("all of it to be told", SOON, || {
        let runs = runs(stage, &other);
        if runs.len() >= 2 { Ok(()) } else { Err(format!("{runs:?}")) }
    });
    assert_eq!(wait_for("it to stay", SOON, || home(stage, &first)), second);

    let spans = runs(stage, &other);
    assert_one_at_a_time(&spans);
    assert_eq!(spans.len(), 2, "somebody ran it again: {spans:?}");
}

#[test]
#[ignore = "long: just test-full"]
fn exclusive_process_fails_over_without_overlap_when_its_node_is_paused() {
    with_nodes(3, |stage| replaced_and_never_twice(stage, "pause", "resume"));
}

#[test]
fn exclusive_process_fails_over_without_overlap_when_its_node_is_partitioned() {
    with_nodes(3, |stage| replaced_and_never_twice(stage, "partition", "heal"));
}

/// Its shim's deadline does not need its node process: it ends by itself, and is not restarted.
#[test]
#[ignore = "long: just test-full"]
fn exclusive_process_stops_without_quorum_and_restarts_with_it() {
    with_nodes(3, |stage| {
        deploy(stage);
        let first = wait_for("the first run", SOON, || home(stage, "node-1"));
        let others: Vec<String> = stage.names().into_iter().filter(|name| *name != first).collect();
        stage.chaos(&format!("pause {}", others.join(" ")));

        // Of this stage: others run the same beside it.
        let tags: Vec<_> = stage.names().iter().map(|name| format!("nodectl-{}", stage.tag(name))).collect();
        let processes = || {
            let mut found = Vec::new();
            for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
                let read = |file: &str| text(&std::fs::read(entry.path().join(file)).unwrap_or_default());
                let is_here = tags.iter().any(|tag| read("cgroup").contains(tag));
                if is_here && read("cmdline").contains("read run < /proc/sys/kernel/random/uuid") {
                    found.push(entry.file_name());
                }
            }
            found
        };
        assert_eq!(processes().len(), 1);

        wait_for("its end", SOON, || match processes() {
            left if left.is_empty() => Ok(()),
            left => Err(format!("{left:?}")),
        });
        stage.chaos(&format!("resume {}", others.join(" ")));
        stage.wait_for_voters(3);
        wait_for("it to run again", REPLACED, || {
            home(stage, &first)?;
            if processes().len() == 1 { Ok(()) } else { Err("not yet".into()) }
        });
        assert_one_at_a_time(&runs(stage, &first));
    });
}
