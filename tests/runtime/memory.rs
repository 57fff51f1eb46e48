//! The order of OOM kills, and swap.

use super::support::{Host, cannot_run, until, within};
use nodectl_runtime::cgroup::{CgroupPath, Layout, layout};
use nodectl_runtime::{ExecSpec, State};

fn shell(script: &str) -> ExecSpec {
    ExecSpec { command: ["sh", "-c", script].map(str::to_owned).to_vec(), ..ExecSpec::default() }
}

#[tokio::test]
async fn commands_have_the_highest_oom_score_and_probes_that_of_the_app() {
    if cannot_run() {
        return;
    }
    let host = Host::new().await;
    let container = host.start(host.launch(1, "exec sleep 100")).await;

    let command = shell("test $(cat /proc/self/oom_score_adj) = 1000");
    assert_eq!(within(container.exec(command).await.expect("runs").wait()).await, 0);
    let probe = shell("test $(cat /proc/self/oom_score_adj) = $(cat /proc/1/oom_score_adj)");
    assert_eq!(within(container.exec_probe(probe).await.expect("runs").wait()).await, 0);

    container.remove().await.expect("removed");
    host.close().await;
}

#[tokio::test]
async fn command_that_exhausts_the_memory_limit_dies_without_the_app() {
    if cannot_run() {
        return;
    }
    let host = Host::new().await;
    let mut launch = host.launch(1, "exec sleep 100");
    launch.resources.memory_bytes = Some(32 << 20);
    let container = host.start(launch).await;
    assert_eq!(container.reached_memory_limit(), Some(false));

    let hog = shell("exec dd if=/dev/zero of=/dev/null bs=200M count=1");
    assert_eq!(within(container.exec(hog).await.expect("runs").wait()).await, 137);
    assert_eq!(within(container.exec(shell("true")).await.expect("runs").wait()).await, 0);
    assert_eq!((container.state(), container.reached_memory_limit()), (State::Running, Some(true)));

    let path = format!("/nodectl-{}/{}", host.tag, container.key());
    let group = CgroupPath { layout: layout().expect("cgroups"), path };
    if group.layout == Layout::V2 {
        let read = |file: &str| std::fs::read_to_string(group.file("memory", file)).expect(file);
        assert_eq!(read("memory.swap.max"), "0\n");
        until("group kills to be restored", || read("memory.oom.group") == "1\n").await;
    }

    container.remove().await.expect("removed");
    host.close().await;
}

#[tokio::test]
async fn containers_share_a_cap_and_a_kill_at_it_does_not_blame_their_own_limit() {
    if cannot_run() {
        return;
    }
    let host = Host::new().await;
    let bystander = host.start(host.launch(1, "exec sleep 100")).await;

    let all = CgroupPath { layout: layout().expect("cgroups"), path: format!("/nodectl-{}", host.tag) };
    let cap =
        all.file("memory", if all.layout == Layout::V2 { "memory.max" } else { "memory.limit_in_bytes" });
    let cap_bytes: u64 = std::fs::read_to_string(&cap).unwrap().trim().parse().expect("a limit");
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
    let total_bytes = meminfo.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024;
    assert!(cap_bytes < total_bytes, "{cap_bytes} of {total_bytes}");

    std::fs::write(&cap, "96M").unwrap();
    let mut launch = host.launch(2, "exec dd if=/dev/zero of=/dev/null bs=200M count=1");
    launch.resources.memory_bytes = Some(256 << 20);
    let hog = host.start(launch).await;
    assert_eq!(within(hog.wait()).await.to_string(), "killed: the host ran out of memory");
    assert_eq!(bystander.state(), State::Running);

    for container in [hog, bystander] {
        container.remove().await.expect("removed");
    }
    host.close().await;
}
