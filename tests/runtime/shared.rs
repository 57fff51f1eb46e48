//! One container cannot take shared resources from the others or from the host.

use super::support::{Host, cannot_run, until};
use nodectl_runtime::cgroup::{CgroupPath, Layout, layout};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// Whoever watches a device (inotify(7)) slows down all that open the same one.
#[tokio::test]
async fn device_nodes_are_private_to_each_container() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let script =
        "for d in null zero full random urandom tty; do busybox stat -c %n:%t:%T:%a:%d:%i /dev/$d; done";
    let (found, _) = host.run(host.launch(1, script)).await;
    let hosts = fs::metadata("/dev/null").expect("a device");
    assert!(found.starts_with("/dev/null:1:3:666:") && found.lines().count() == 6, "{found}");
    assert!(!found.contains(&format!(":{}:{}\n", hosts.dev(), hosts.ino())), "{found}");

    let (said, _) =
        host.run(host.launch(2, "echo x > /dev/null && busybox head -c 3 /dev/zero | busybox wc -c")).await;
    assert_eq!(said.trim(), "3");
    host.close().await;
}

/// user_namespaces(7): inotify instances, queues, signals that wait and more are counted for the user who made a
/// namespace, too; and root's are the host's.
#[tokio::test]
async fn per_user_kernel_limits_are_not_charged_to_root() {
    /// `NS_GET_OWNER_UID` of ioctl_ns(2).
    const OWNER: libc::c_ulong = 0xb704;
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let (mut owners, mut containers) = (Vec::new(), Vec::new());
    for instance in [1, 2] {
        let container = host.start(host.launch(instance, "exec sleep 1000")).await;
        let namespace = File::open(format!("/proc/{}/ns/user", container.pid())).expect("a namespace");
        let mut owner: libc::uid_t = 0;
        // SAFETY: the kernel writes one uid there.
        assert_eq!(unsafe { libc::ioctl(namespace.as_raw_fd(), OWNER, &raw mut owner) }, 0);
        owners.push(owner);
        containers.push(container);
    }

    for container in containers {
        container.kill().await;
        container.remove().await.expect("removed");
    }

    assert!(owners[0] >= 65_536 && owners[1] >= 65_536 && owners[0] != owners[1], "{owners:?}");
    host.close().await;
}

#[tokio::test]
async fn pids_ptys_and_socket_memory_are_limited() {
    if cannot_run() {
        return;
    }

    let host = Host::new().await;
    let base =
        CgroupPath { layout: layout().expect("control groups"), path: format!("/nodectl-{}", host.tag) };
    let mut launch = host.launch(1, "busybox grep devpts /proc/mounts; exec sleep 1000");
    launch.resources.memory_bytes = Some(64 << 20);

    let container = host.start(launch).await;
    until("it has told", || host.log("test/web.1").contains("devpts")).await;
    assert!(host.log("test/web.1").contains("max=256"), "{}", host.log("test/web.1"));

    let number = |path: &std::path::Path| {
        let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        text.trim().parse::<u64>().unwrap_or(u64::MAX)
    };
    let all = number(std::path::Path::new("/proc/sys/kernel/pid_max"));
    assert!(number(&base.file("pids", "pids.max")) < all, "one app less and nobody can log in");

    let sockets = base.child("1.1").file("memory", "memory.kmem.tcp.limit_in_bytes");
    if base.layout == Layout::V1 && sockets.exists() {
        assert_eq!(number(&sockets), 64 << 20);
    }
    container.kill().await;
    container.remove().await.expect("removed");
    host.close().await;
}
