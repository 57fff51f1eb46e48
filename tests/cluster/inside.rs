//! A place in a container's network, from which a test connects as its programs do.

use super::harness::{text, wait_for};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

type Job = Box<dyn FnOnce() + Send>;

/// A thread that is in a container's network namespace, which lives as long as this does. What is
/// made in it (sockets) stays in that network wherever it is used.
pub struct Inside {
    jobs: Option<Sender<Job>>,
    thread: Option<std::thread::JoinHandle<()>>,
    pub gateway: IpAddr,
}

impl Inside {
    /// The network of the process `pid`.
    pub fn of(pid: i32) -> Inside {
        let namespace = File::open(format!("/proc/{pid}/ns/net")).expect("its namespace");
        let resolv =
            std::fs::read_to_string(format!("/proc/{pid}/root/etc/resolv.conf")).expect("resolv.conf");
        let servers: Vec<&str> = resolv.lines().filter_map(|line| line.strip_prefix("nameserver ")).collect();
        assert_eq!(servers.len(), 1, "the node alone is asked: {resolv}");

        let gateway = servers[0].parse().expect("an address");
        let (jobs, queue) = channel::<Job>();
        let thread = std::thread::spawn(move || {
            nix::sched::setns(namespace.as_fd(), nix::sched::CloneFlags::CLONE_NEWNET).expect("enters");
            queue.into_iter().for_each(|job| job());
        });
        Inside { jobs: Some(jobs), thread: Some(thread), gateway }
    }

    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, result) = channel();
        let job = move || drop(sender.send(work()));
        self.jobs.as_ref().expect("not dropped").send(Box::new(job)).expect("it lives");
        result.recv().expect("it ends")
    }

    /// One question, and the answer's response code and address.
    pub fn resolve(&self, name: &str) -> io::Result<(u8, Option<IpAddr>)> {
        let gateway = self.gateway;
        let query = build_query(name);
        let response = self.run(move || {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect((gateway, 53))?;
            socket.set_read_timeout(Some(Duration::from_secs(5)))?;
            socket.send(&query)?;
            let mut response = vec![0; 1500];
            let length = socket.recv(&mut response)?;
            response.truncate(length);
            io::Result::Ok(response)
        })?;

        let rcode = response[3] & 0xf;
        let has_answer = u16::from_be_bytes([response[6], response[7]]) > 0;
        // Of ours the last four bytes before nothing: one record, no EDNS.
        let address = response.last_chunk::<4>().filter(|_| has_answer).map(|bytes| IpAddr::from(*bytes));
        Ok((rcode, address))
    }

    /// The address of an app, once it has one.
    pub fn address(&self, app: &str) -> IpAddr {
        wait_for("the name", 30, || match self.resolve(&format!("{app}.internal")) {
            Ok((0, Some(address))) => Ok(address),
            other => Err(format!("{other:?}")),
        })
    }

    pub fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let stream = self.run(move || TcpStream::connect_timeout(&to, Duration::from_secs(20)))?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        stream.set_write_timeout(Some(Duration::from_secs(30)))?;
        Ok(stream)
    }

    /// The whole answer of a server to `GET /path` with that Host.
    pub fn get(&self, to: SocketAddr, host: &str, path: &str) -> io::Result<String> {
        let mut stream = self.connect(to)?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")?;
        let mut all = Vec::new();
        stream.read_to_end(&mut all)?;
        Ok(text(&all))
    }
}

impl Drop for Inside {
    fn drop(&mut self) {
        self.jobs.take();
        let _ = self.thread.take().map(std::thread::JoinHandle::join);
    }
}

fn build_query(name: &str) -> Vec<u8> {
    let mut bytes = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        bytes.push(label.len() as u8);
        bytes.extend(label.bytes());
    }
    bytes.extend([0, 0, 1, 0, 1]);
    bytes
}

/// The first processes of a node's containers whose command line starts with `program`.
pub fn containers(data: &Path, program: &str) -> Vec<i32> {
    let identity = std::fs::read_to_string(data.join("identity")).unwrap_or_default();
    let Some(tag) = identity.lines().find_map(|line| line.strip_prefix("node ")?.get(..6)) else {
        return Vec::new();
    };

    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        let read = |file: &str| text(&std::fs::read(entry.path().join(file)).unwrap_or_default());
        let line = read("cmdline").replace('\0', " ");
        let is_first = read("status").lines().any(|line| line.starts_with("NSpid:") && line.ends_with("\t1"));
        if is_first && line.starts_with(program) && read("cgroup").contains(&format!("nodectl-{tag}")) {
            found.push(pid);
        }
    }

    found.sort_unstable();
    found
}
