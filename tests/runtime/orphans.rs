//! Hosts whose PID 1 reaps no orphans, such as a development container that runs `sleep infinity`.

use super::support::{Host, cannot_run, until, within};
use nodectl_runtime::ExecSpec;
use std::fs;
use std::task::{Context, Waker};

/// Set for the copy of the test that becomes a subreaper, which would affect the other tests.
const IS_ALONE: &str = "NODECTL_TEST_IS_ALONE";

#[tokio::test]
async fn container_stops_after_a_health_check_was_cancelled_at_its_start() {
    if cannot_run() {
        return;
    }
    if std::env::var_os(IS_ALONE).is_none() {
        let mut command = tokio::process::Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", std::thread::current().name().unwrap()]).env(IS_ALONE, "1");
        let output = String::from_utf8(command.output().await.unwrap().stdout).unwrap();
        assert!(output.contains("1 passed"), "{output}");
        return;
    }

    nix::sys::prctl::set_child_subreaper(true).unwrap();
    let host = Host::new().await;
    let container = host.start(host.launch(1, "trap exit TERM; sleep 100 & wait")).await;
    let earlier = children();

    let spec = ExecSpec { command: vec!["sleep".into(), "100".into()], ..ExecSpec::default() };
    let mut check = Box::pin(container.exec_probe(spec));
    assert!(check.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    drop(check);
    let helper = children().into_iter().find(|pid| !earlier.contains(pid)).expect("the helper has started");
    until("the helper has ended", || !children().contains(&helper)).await;

    within(container.stop(None, None)).await;
    container.remove().await.unwrap();
    host.close().await;
}

/// The process ids of this process's children, including zombies.
fn children() -> Vec<String> {
    let parent = format!("\nPPid:\t{}\n", std::process::id());
    let names = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names
        .filter(|pid| fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|it| it.contains(&parent)))
        .collect()
}
