//! Networks of containers that have only a loopback interface. Each function blocks briefly.

use crate::network::inside::{Namespace, SETTINGS, write_setting};
use crate::network::links;
use crate::network::netlink::Socket;
use nix::sched::{CloneFlags, setns};
use std::io;
use tokio::net::TcpSocket;

/// Gives the network of process `pid` the settings of any container, but no interface besides loopback.
pub(crate) fn set_up(pid: i32) -> io::Result<()> {
    within(&Namespace::of_process(pid)?, || {
        for (setting, value) in SETTINGS {
            write_setting(setting, value)?;
        }

        let mut socket = Socket::route()?;
        let index = links::index_of(&mut socket, "lo")?;
        links::set_up(&mut socket, index.ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))?)
    })
}

/// Creates an IPv4 socket in the network of process `pid`. It stays there, whichever thread uses it.
pub(crate) fn socket(pid: i32, start_time: u64) -> io::Result<TcpSocket> {
    let namespace = Namespace::of_process(pid).ok();
    // Checked after the open, in case the pid has been reused.
    let namespace = namespace.filter(|_| crate::host::sys::is_alive(pid, start_time));
    within(&namespace.ok_or_else(|| io::Error::other("the container has ended"))?, TcpSocket::new_v4)
}

/// Runs `work` on a new thread, because `setns` changes the thread permanently.
pub(in crate::network) fn within<T: Send>(
    namespace: &Namespace,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            setns(namespace.descriptor(), CloneFlags::CLONE_NEWNET)?;
            work()
        });
        inside.join().unwrap_or_else(|_| Err(io::Error::other("the thread in the namespace panicked")))
    })
}
