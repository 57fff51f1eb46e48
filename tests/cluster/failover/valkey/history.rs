//! Clients that append to one list and record every reply, and the check of that record against the list.
//!
//! Each node has two clients, in the network of its member's container. One uses the database's address, as an app
//! does. The other stays on that member whatever its role, and so writes to a former primary if that lets it.

use crate::failover::checker::connect;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const PAUSE: Duration = Duration::from_millis(40);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A longer gap between two lost writes is no time in which writes were taken, as while a machine stands still.
const GAP_MAX: Duration = Duration::from_millis(200);

/// An acknowledged `RPUSH`.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub id: u64,
    /// The reply: the length of the list, with this entry at its end.
    pub length: usize,
    pub is_routed: bool,
    pub sent_at: Instant,
    pub acknowledged_at: Instant,
}

pub struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    password: String,
    last_id: AtomicU64,
    writes: Mutex<Vec<Write>>,
    is_stopping: AtomicBool,
}

impl Clients {
    /// `tags` are those of the nodes.
    pub fn start(password: &str, address: Ipv4Addr, tags: &[String]) -> Self {
        let shared = Arc::new(Shared { password: password.to_owned(), ..Shared::default() });
        let mut threads = Vec::new();
        for tag in tags {
            for address in [address, Ipv4Addr::LOCALHOST] {
                let shared = Arc::clone(&shared);
                let tag = tag.clone();
                threads.push(std::thread::spawn(move || shared.run(&tag, address)));
            }
        }
        Self { shared, threads }
    }

    /// The first write through the database's address that was sent after `since`.
    pub fn routed_write_after(&self, since: Instant) -> Option<Write> {
        let writes = self.shared.writes.lock().unwrap();
        writes.iter().find(|write| write.is_routed && write.sent_at > since).copied()
    }

    /// The writes since the last call.
    pub fn take_writes(&self) -> Vec<Write> {
        std::mem::take(&mut *self.shared.writes.lock().unwrap())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn run(&self, tag: &str, address: Ipv4Addr) {
        while !self.is_stopping.load(Ordering::Relaxed) {
            if let Some(stream) = connect(tag, SocketAddr::from((address, 6379))) {
                // Any error leaves the last write undecided, which is allowed.
                let _ = self.write(stream, !address.is_loopback());
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Never gives a connection up by itself, as the simplest clients do not: it must be closed for them.
    fn write(&self, stream: TcpStream, is_routed: bool) -> io::Result<()> {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(RETRY_PAUSE))?;
        let mut stream = BufReader::new(stream);
        self.call(&mut stream, &format!("AUTH {}", self.password))?;

        loop {
            let id = self.last_id.fetch_add(1, Ordering::Relaxed);
            let sent_at = Instant::now();
            let reply = self.call(&mut stream, &format!("RPUSH jobs {id}"))?;
            if let Some(length) = reply.strip_prefix(':') {
                let length = length.trim().parse().expect("a length");
                let write = Write { id, length, is_routed, sent_at, acknowledged_at: Instant::now() };
                self.writes.lock().unwrap().push(write);
            }
            std::thread::sleep(PAUSE);
        }
    }

    fn call(&self, stream: &mut BufReader<TcpStream>, command: &str) -> io::Result<String> {
        stream.get_mut().write_all(format!("{command}\r\n").as_bytes())?;
        let mut reply = String::new();
        while !self.is_stopping.load(Ordering::Relaxed) {
            match stream.read_line(&mut reply) {
                Ok(_) if reply.ends_with('\n') => return Ok(reply),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                _ => break,
            }
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// The list as of the last check, which no later fault may change.
#[derive(Default)]
pub struct History {
    settled: Vec<u64>,
}

impl History {
    /// Returns the time for which the primary acknowledged `writes` that `list` lacks, or the first violation.
    pub fn check(&mut self, writes: &[Write], list: Vec<u64>) -> Result<Duration, String> {
        let lengths: BTreeMap<u64, usize> = list.iter().copied().zip(1..).collect();
        if lengths.len() != list.len() {
            return Err("the list has a write twice".into());
        }
        if !list.starts_with(&self.settled) {
            return Err("older data has overwritten the list".into());
        }
        let is_moved = |write: &&Write| lengths.get(&write.id).is_some_and(|length| *length != write.length);
        if let Some(moved) = writes.iter().find(is_moved) {
            return Err(format!("{moved:?} is not where its reply said"));
        }

        let kept = writes.iter().filter(|write| lengths.contains_key(&write.id));
        self.settled = list[..kept.map(|write| write.length).fold(self.settled.len(), usize::max)].to_vec();

        let lost = writes.iter().filter(|write| !lengths.contains_key(&write.id));
        let times: BTreeSet<Instant> = lost.map(|write| write.acknowledged_at).collect();
        let gaps = times.iter().zip(times.iter().skip(1)).map(|(one, next)| (*next - *one).min(GAP_MAX));
        Ok(if times.is_empty() { Duration::ZERO } else { PAUSE + gaps.sum::<Duration>() })
    }
}

#[test]
fn check_measures_losses_and_detects_rewritten_history() {
    let start = Instant::now();
    let write = |id: u64, length| {
        let at = start + Duration::from_millis(100 * id);
        Write { id, length, is_routed: true, sent_at: at, acknowledged_at: at }
    };

    let mut history = History::default();
    assert_eq!(history.check(&[write(1, 1), write(2, 2)], vec![1, 2]), Ok(Duration::ZERO));
    let writes = [write(3, 3), write(4, 4), write(5, 3)];
    assert_eq!(history.check(&writes, vec![1, 2, 5]), Ok(Duration::from_millis(140)));

    for (list, expected) in [
        (vec![1, 2, 6], "overwritten"),
        (vec![1, 2, 5, 6, 6], "twice"),
        (vec![1, 2, 5, 7, 6], "not where its reply said"),
    ] {
        let violation = history.check(&[write(6, 4)], list).unwrap_err();
        assert!(violation.contains(expected), "{violation}");
    }
}
