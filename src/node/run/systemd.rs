//! The node's side of its systemd service: readiness, and the difference between a restart and a shutdown.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
/// The unit that `nodectl node service install` writes to represent the containers and the proxy.
const WORKLOADS_UNIT: &str = "nodectl-workloads.service";

/// Without a quorum a node never settles, but it serves, and the boot must go on.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// systemd is slow to answer while a busy host shuts down. It kills the node after 90 s.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Instances may drain for an hour and then take another to exit. Each step has its own deadline.
const STOP_TIMEOUT: Duration = Duration::from_secs(2 * 3600 + 300);

/// Awaits `settled`, and reports readiness when it completes or has taken too long.
pub(super) async fn report_ready_after<T>(settled: impl Future<Output = T>) -> T {
    let mut settled = std::pin::pin!(settled);
    let in_time = tokio::time::timeout(READY_TIMEOUT, &mut settled).await;
    notify("READY=1");
    match in_time {
        Ok(output) => output,
        Err(_) => settled.await,
    }
}

/// Lets the boot go on, which the key service may be waiting for, and shows the reason in `systemctl status`.
pub(super) fn report_waiting_for_keys(reason: &str) {
    notify(&format!("READY=1\nSTATUS=waiting for the key service: {reason}"));
}

pub(super) fn clear_status() {
    notify("STATUS=");
}

/// Asks systemd to wait for the handover, and for the containers' grace periods.
pub(super) fn extend_stop_timeout() {
    notify(&format!("EXTEND_TIMEOUT_USEC={}", STOP_TIMEOUT.as_micros()));
}

/// The things that stop together with the node process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Extent {
    /// Nothing else: the containers and the proxy keep running.
    Node,
    /// The containers and the proxy, which are expected to start again, as after a reboot.
    Workloads,
    /// The machine, which stays off.
    Machine,
}

/// Asks systemd, which sends the same SIGTERM in all cases.
pub(super) async fn stop_extent() -> Extent {
    if !Path::new("/run/systemd/system").is_dir() {
        return Extent::Node;
    }

    let mut systemctl = tokio::process::Command::new("systemctl");
    systemctl.args(["list-jobs", "--no-legend", "--full"]).env_remove(NOTIFY_SOCKET).kill_on_drop(true);
    match tokio::time::timeout(QUERY_TIMEOUT, systemctl.output()).await {
        Ok(Ok(output)) => extent_of_jobs(&String::from_utf8_lossy(&output.stdout)),
        _ => Extent::Node,
    }
}

/// Each line has a job's number, unit, type and state.
fn extent_of_jobs(jobs: &str) -> Extent {
    let extents = jobs.lines().map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "poweroff.target" | "halt.target", "start", ..] => Extent::Machine,
        [_, "shutdown.target", "start", ..] | [_, WORKLOADS_UNIT, "stop" | "restart", ..] => {
            Extent::Workloads
        }
        _ => Extent::Node,
    });
    extents.max().unwrap_or(Extent::Node)
}

/// Does nothing outside a service of `Type=notify`. See sd_notify(3).
fn notify(message: &str) {
    let Some(socket) = std::env::var_os(NOTIFY_SOCKET) else { return };
    if let Err(error) = send(&socket, message) {
        tracing::warn!(%error, "could not send {message} to systemd");
    }
}

fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_stop_with_the_host_but_not_with_the_service() {
        for (jobs, expected) in [
            ("", Extent::Node),
            ("412 nodectl.service restart running\n", Extent::Node),
            (
                "412 nodectl.service restart running\n413 nodectl-workloads.service start waiting\n",
                Extent::Node,
            ),
            ("412 nodectl.service stop running\n 98 shutdown.target   start waiting\n", Extent::Workloads),
            (
                "412 nodectl.service stop running\n411 nodectl-workloads.service stop waiting\n",
                Extent::Workloads,
            ),
            ("97 reboot.target start waiting\n98 shutdown.target start waiting\n", Extent::Workloads),
            ("97 poweroff.target start waiting\n98 shutdown.target start waiting\n", Extent::Machine),
        ] {
            assert_eq!(extent_of_jobs(jobs), expected, "{jobs}");
        }
    }

    #[test]
    fn notification_reaches_a_path_or_an_abstract_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify").display().to_string();
        for (name, address) in [
            (path.clone(), SocketAddr::from_pathname(&path)),
            (format!("@{path}"), SocketAddr::from_abstract_name(&path)),
        ] {
            let manager = UnixDatagram::bind_addr(&address.unwrap()).unwrap();
            send(name.as_ref(), "READY=1").unwrap();

            let mut buffer = [0; 16];
            let length = manager.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1");
        }
    }
}
