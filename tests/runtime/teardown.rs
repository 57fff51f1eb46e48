//! Removal of the containers that a node has left running.

use super::support::{Host, cannot_run, until, within};
use nodectl_runtime::teardown::remove_containers;
use std::time::Duration;

#[tokio::test]
async fn containers_get_their_own_signal_and_grace_period_and_leave_nothing() {
    if cannot_run() {
        return;
    }
    let host = Host::new().await;
    let script =
        "trap 'echo TERM' TERM; trap 'sleep 1; echo clean; exit' USR1; echo up; while :; do sleep 0.1; done";
    let mut polite = host.launch(1, script);
    polite.stop.signal = Some(libc::SIGUSR1);
    let mut stubborn = host.launch(2, "exec sleep 1000");
    stubborn.stop.grace = Duration::from_millis(100);

    let (_polite, stubborn) = (host.start(polite).await, host.start(stubborn).await);
    until("the traps", || host.log("test/web.1") == "up\n").await;
    within(remove_containers(&host.config)).await.expect("removed");

    assert_eq!(host.log("test/web.1"), "up\nclean\n");
    assert_eq!(within(stubborn.wait()).await.code(), 137);
    within(remove_containers(&host.config)).await.expect("nothing is left to remove");
    host.close().await;
}
