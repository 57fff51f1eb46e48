//! CPU weights of containers and of the proxy.

use super::support::{Host, cannot_run};
use nodectl_runtime::cgroup::{CgroupPath, Layout, layout};
use std::process::Command;

#[tokio::test]
async fn weights_follow_reservations_and_the_proxy_has_a_high_one() {
    if cannot_run() {
        return;
    }
    let host = Host::new().await;
    let mut containers = Vec::new();
    for (instance, milli) in [(1, 100), (2, 500)] {
        let mut launch = host.launch(instance, "exec sleep 1000");
        launch.resources.cpu_milli = Some(milli);
        containers.push(host.start(launch).await);
    }
    let base =
        CgroupPath { layout: layout().expect("control groups"), path: format!("/nodectl-{}", host.tag) };
    let part = |name: &str| {
        let (file, one) = if base.layout == Layout::V1 { ("cpu.shares", 1024) } else { ("cpu.weight", 100) };
        let text = std::fs::read_to_string(base.child(name).file("cpu", file)).expect(file);
        (text.trim().parse::<f64>().expect("a number") / f64::from(one) * 10.0).round() / 10.0
    };
    let mut proxy = Command::new("sleep").arg("1000").spawn().expect("sleep starts");
    let pid = proxy.id();

    host.runtime.prioritize_proxy(pid).expect("the proxy is moved");
    assert_eq!((part("1.1"), part("2.1"), part("proxy")), (0.1, 0.5, 10.0));

    // Version 0.1 may have left a raised weight behind.
    base.child("1.1").set_cpu(1000).expect("a weight");
    assert_eq!(host.runtime.adopt().await.len(), 2);
    assert_eq!(part("1.1"), 0.1);
    assert_eq!(base.child("proxy").pids(), [pid as i32]);

    proxy.kill().and_then(|()| proxy.wait()).expect("it ends");
    for container in containers {
        container.kill().await;
        container.remove().await.expect("removed");
    }
    host.close().await;
}
