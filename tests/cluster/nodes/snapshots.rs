//! A node that is so far behind that it needs a snapshot: killed while it receives one, and with an
//! empty disk while writes go on.

use super::leaders::{nothing_is_lost, sockets};
use crate::harness::{signal, wait_for};
use crate::image;
use crate::load::{self, Writers};
use crate::stage::{SOON, Stage, with_nodes};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, AppName};

use std::path::PathBuf;
use std::time::{Duration, Instant};

const APPS: u32 = 1000;
/// A few of these variables each: the state of a thousand takes a moment on its way.
const VARIABLE_BYTES: usize = 4000;

/// Makes the one app of a stopped server a thousand, and purges the start of its log, so that a new node
/// needs a snapshot. The log reaches back to the older of two snapshots.
fn grow(stage: &Stage) {
    let dir = stage.data.join("nodes/node-1/raft");
    load::runtime().block_on(async {
        let key = crate::workers::storage_key(&dir);
        let config = nodectl_raft::Config { key, bootstrap: false, ..nodectl_raft::Config::new(dir) };
        let store = nodectl_raft::open(config).await.expect("nobody has it open");
        let state = wait_for_leadership(&store).await;
        let (key, release) = state.releases.iter().next().expect("the app was deployed");
        take_snapshot(&store).await;
        for number in 1..APPS {
            let app = AppName::new(&format!("app-{number}")).expect("a name");
            let action = Action::Deploy {
                app: AppKey { app, ..key.0.clone() },
                image: release.image.clone(),
                image_name: release.image_name.clone(),
                spec: release.spec.clone(),
                hash: release.hash.clone(),
                force: false,
                reset_scale: false,
                reads: Default::default(),
            };
            store.propose("test", action).await.expect("it is taken");
        }

        take_snapshot(&store).await;
        wait_for_metrics(&store, "the log to be purged", |metrics| metrics.purged_index.is_some()).await;
        store.shutdown().await;
    });
}

async fn take_snapshot(store: &nodectl_raft::Handle) {
    let index = store.view().state.index;
    store.start_snapshot().await;
    wait_for_metrics(store, "the snapshot", |metrics| metrics.snapshot_index >= Some(index)).await;
}

async fn wait_for_metrics(
    store: &nodectl_raft::Handle,
    what: &str,
    holds: impl Fn(&nodectl_raft::Metrics) -> bool,
) {
    let deadline = Instant::now() + Duration::from_secs(SOON);
    while !holds(&store.metrics()) {
        assert!(Instant::now() < deadline, "timed out waiting for {what}: {:?}", store.metrics());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn wait_for_leadership(store: &nodectl_raft::Handle) -> nodectl_model::ClusterState {
    let mut leadership = store.leadership();
    let led = leadership.wait_for(|now| now.is_leader);
    tokio::time::timeout(Duration::from_secs(SOON), led).await.expect("it votes alone").expect("it runs");
    store.view().state
}

/// Files of the node's snapshots that end so, with their sizes.
fn snapshots(stage: &Stage, node: &str, ending: &str) -> Vec<(PathBuf, u64)> {
    let dir = stage.data.join("nodes").join(node).join("raft/snapshots");
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let files = files.filter(|path| path.to_string_lossy().ends_with(ending));
    files.filter_map(|path| Some((path.clone(), path.metadata().ok()?.len()))).collect()
}

fn has_all_apps(stage: &Stage, node: &str) {
    let runtime = load::runtime();
    wait_for("all apps", SOON, || {
        match runtime.block_on(load::apps(&stage.socket(node))).map_err(|error| error.to_string())? {
            APPS => Ok(()),
            found => Err(format!("{node} has {found}")),
        }
    });
}

/// A moment of a snapshot that is on its way.
#[derive(Clone, Copy, Debug)]
enum Moment {
    Begun,
    HalfThere,
    Whole,
}

impl Moment {
    fn has_come(self, stage: &Stage, node: &str, size: u64) -> bool {
        let arriving = || snapshots(stage, node, ".new").iter().map(|(_, size)| *size).max();
        let is_whole = || !snapshots(stage, node, "-received.snapshot").is_empty();
        match self {
            // One that went by between two looks has come.
            Moment::Begun => arriving().is_some_and(|there| there > 0) || is_whole(),
            Moment::HalfThere => arriving().is_some_and(|there| there > size / 2) || is_whole(),
            Moment::Whole => is_whole(),
        }
    }
}

/// Kills the node's process at each moment; the stage starts it again, and it is sent all anew.
fn kill_at_each_moment(stage: &Stage, node: &str, size: u64) {
    for moment in [Moment::Begun, Moment::HalfThere, Moment::Whole] {
        let process = stage.process_of(node);
        let deadline = Instant::now() + Duration::from_secs(SOON);
        // Looked for without pause: some of these moments are short.
        while !moment.has_come(stage, node, size) {
            assert!(Instant::now() < deadline, "{moment:?} did not come\n{}", stage.logs());
            std::thread::yield_now();
        }

        signal(process, libc::SIGKILL);
        wait_for("its end", SOON, || match std::path::Path::new(&format!("/proc/{process}")).exists() {
            true => Err("it is there".to_owned()),
            false => Ok(()),
        });
    }
}

#[test]
#[ignore = "long: just test-full"]
fn joiner_killed_during_snapshot_transfer_catches_up() {
    with_nodes(1, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        let archive = image::busybox(dir.path(), "shop:1", &["sleep", "1000"]);
        stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);
        let variable = |n| format!("K{n} = \"{}\"\n", "x".repeat(VARIABLE_BYTES));
        let variables: String = (0..3).map(variable).collect();
        let manifest =
            format!("app = \"app-0\"\nimage = \"shop:1\"\n[process.web]\ncount = 0\n[env]\n{variables}");
        let path = dir.path().join("nodectl.toml");
        std::fs::write(&path, manifest).expect("written");
        stage.ok_at("node-1", &["deploy", "--detach", "-f", path.to_str().expect("UTF-8")]);
        stage.stop();
        grow(stage);
        let began = Instant::now();
        stage.start_again(3, &[]);
        stage.wait_for_voters(3);
        println!("two nodes had joined, and {APPS} apps, {:?} after the start", began.elapsed());
        let size = snapshots(stage, "node-1", ".snapshot").iter().map(|(_, size)| *size).max();
        let size = size.expect("snapshots were taken");

        let writers = Writers::start(sockets(stage)[..2].to_vec());
        writers.wait_for_more(20);
        let began = std::thread::scope(|scope| {
            let old = stage.process_of("node-3");
            scope.spawn(|| {
                // It says whether all was ready in its time: that is waited for below.
                let _ = stage.try_chaos("restart node-3 --empty");
            });
            wait_for("the new node", SOON, || match stage.process_of("node-3") {
                process if process != old => Ok(()),
                process => Err(format!("{process} is the old one")),
            });
            kill_at_each_moment(stage, "node-3", size);
            Instant::now()
        });
        has_all_apps(stage, "node-3");
        println!("{size} bytes of state were caught up {:?} after the last kill", began.elapsed());
        stage.wait_for_voters(3);
        // It may be taking one of its own just now.
        wait_for("what was half there to go", SOON, || match snapshots(stage, "node-3", ".new") {
            left if left.is_empty() => Ok(()),
            left => Err(format!("{left:?}")),
        });
        writers.wait_for_more(20);
        nothing_is_lost(stage, &writers.stop());
    });
}
