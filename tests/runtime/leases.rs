//! Containers that must never run twice: their shims hold them to a deadline.

use super::node_killed::OtherNode;
use super::support::{Host, cannot_run, kill_9, shim_of, until, within};
use nodectl_model::app::placement::EXCLUSIVE_LIFE;
use nodectl_runtime::{BootTime, Exit, Launch};
use std::time::Duration;

/// As if the servers had been asked so long ago that this much is left.
pub fn left(ms: u64) -> BootTime {
    let now = BootTime::now().0;
    BootTime((now + ms).checked_sub(EXCLUSIVE_LIFE.as_millis() as u64).expect("up for long enough"))
}

fn leased(host: &Host, instance: u64, lease: BootTime) -> Launch {
    Launch { lease: Some(lease), ..host.launch(instance, "exec sleep 1000") }
}

#[tokio::test]
async fn container_is_killed_at_lease_expiry_unless_renewed() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    // Long enough for two starts on an emulated machine.
    let lives = host.start(leased(&host, 1, left(12_000))).await;
    let ends = host.start(leased(&host, 2, left(12_000))).await;

    // Words of an older moment, and one that claims to be of the future, change nothing.
    for moment in [left(0), left(1000)] {
        ends.renew(moment).await.expect("no fault");
    }

    let renewing = async {
        loop {
            lives.renew(BootTime::now()).await.expect("renewed");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        exit = within(ends.wait()) => assert_eq!(exit, Exit::Unconfirmed),
        () = renewing => {}
    }
    assert_eq!(lives.state(), nodectl_runtime::State::Running);

    for container in [lives, ends] {
        container.remove().await.expect("removed");
    }
    host.close().await;
}

#[tokio::test]
async fn expired_lease_prevents_start() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let refused = host.runtime.start(leased(&host, 1, left(0))).await.expect_err("it was started");
    assert!(
        refused.to_string().contains("lease has expired") || refused.to_string().contains("ended"),
        "{refused}"
    );
    host.close().await;
}

#[tokio::test]
async fn renewal_fails_for_a_container_without_a_lease() {
    if cannot_run() {
        return;
    }
    let host = Host::new().await;
    let container = host.start(host.launch(1, "exec sleep 1000")).await;
    container.renew(BootTime::now()).await.expect_err("whoever wants one must know that it has none");
    container.remove().await.expect("removed");
    host.close().await;
}

/// The node's side of the containers in a process of its own, which is stopped or killed.
#[tokio::test]
async fn lease_expires_even_if_the_node_is_paused_or_dead() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    for (instance, signal) in [(1, libc::SIGSTOP), (2, libc::SIGKILL)] {
        let node = OtherNode::with_lease(&host, instance, Duration::from_secs(6)).await;
        node.signal(signal);
        let record = host.config.run_dir.join(format!("{instance}.1")).join("exit");
        until("its shim ends it", || record.exists()).await;
        drop(node);
        // The next life of the node hears how it ended.
        let adopted = within(host.runtime.adopt()).await;
        let [ended] = &adopted[..] else { panic!("{adopted:?}") };
        assert_eq!(within(ended.wait()).await, Exit::Unconfirmed);
        ended.remove().await.expect("removed");
    }
    host.close().await;
}

/// Else nobody would hold it to its deadline.
#[tokio::test]
async fn killing_the_shim_kills_the_container_while_the_node_is_paused() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let node = OtherNode::with_lease(&host, 1, EXCLUSIVE_LIFE).await;
    let pid = std::fs::read_to_string(host.dir.path().join("pid")).expect("pid");
    node.signal(libc::SIGSTOP);
    kill_9(shim_of(&host, "1.1"));

    let status = std::path::PathBuf::from(format!("/proc/{pid}/status"));
    until("it is dead", || {
        std::fs::read_to_string(&status).map_or(true, |status| status.contains("State:\tZ"))
    })
    .await;
    drop(node);

    for container in within(host.runtime.adopt()).await {
        container.remove().await.expect("removed");
    }
    host.close().await;
}
