//! A paused container runs no process, and never stays paused.

use super::support::{Host, cannot_run, kill_9, until, within};
use nodectl_runtime::{Container, Runtime};
use std::time::Duration;

const BUSY: &str = "while :; do sleep 0.01; done & while :; do sleep 0.01; done";
const LONG: Duration = Duration::from_secs(600);

async fn stands_still(container: &Container) -> bool {
    tokio::time::sleep(Duration::from_millis(100)).await;
    let before = container.stats().cpu_us;
    tokio::time::sleep(Duration::from_millis(300)).await;
    container.stats().cpu_us == before
}

async fn wait_for_progress(container: &Container) {
    let before = container.stats().cpu_us;
    until("the container runs", || container.stats().cpu_us > before + 5000).await;
}

fn kill_helper(host: &Host) {
    let is_helper = |pid: &i32| {
        let arguments = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        arguments.contains("pause-helper") && arguments.contains(&host.tag)
    };
    let processes = std::fs::read_dir("/proc").expect("/proc is mounted").flatten();
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    kill_9(pids.find(is_helper).expect("a helper holds the pause"));
}

#[tokio::test]
async fn pause_ends_on_request_or_at_its_limit() {
    if cannot_run() {
        return;
    }
    let host = Host::new().await;
    let container = host.start(host.launch(1, BUSY)).await;
    wait_for_progress(&container).await;

    let paused = container.pause(LONG).await.expect("paused");
    assert!(stands_still(&container).await);
    assert!(paused.resume().await);
    wait_for_progress(&container).await;

    let paused = container.pause(Duration::from_secs(2)).await.expect("paused");
    wait_for_progress(&container).await;
    assert!(!paused.resume().await, "it ran before the request");

    container.remove().await.expect("removed");
    host.close().await;
}

#[tokio::test]
async fn pause_outlives_neither_its_helper_nor_its_node() {
    if cannot_run() {
        return;
    }
    let host = Host::new().await;
    let container = host.start(host.launch(1, BUSY)).await;

    let paused = container.pause(LONG).await.expect("paused");
    kill_helper(&host);
    assert!(!paused.resume().await);
    wait_for_progress(&container).await;

    // As if the node had been killed too.
    std::mem::forget(container.pause(LONG).await.expect("paused"));
    kill_helper(&host);
    assert!(stands_still(&container).await);
    let later = Runtime::open(host.config.clone()).await.expect("opens");
    let adopted = within(later.adopt()).await;
    wait_for_progress(&adopted[0]).await;

    adopted[0].remove().await.expect("removed");
    later.close().await;
    host.close().await;
}
