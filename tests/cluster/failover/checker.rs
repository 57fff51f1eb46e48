//! Clients that record every acknowledged commit, and the checks on that record.
//!
//! Each node has two clients, in the network of its member's container. One uses the database's address, as an app
//! does. The other stays on that member whatever its role, and so writes to a former primary if that lets it.

use super::cluster::member_processes;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_postgres::{Config, NoTls, SimpleQueryMessage};

const PAUSE: Duration = Duration::from_millis(40);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Client numbers are multiplied by this to make their ids unique.
const IDS_PER_CLIENT: u64 = 1_000_000_000;

#[derive(Clone, Debug)]
pub struct Commit {
    pub id: u64,
    pub timeline: u32,
    /// The node of the member, for a client that stays on one.
    pub member: Option<String>,
    pub sent_at: Instant,
    pub acknowledged_at: Instant,
}

pub struct Checker {
    commits: Arc<Mutex<Vec<Commit>>>,
    stop: watch::Sender<bool>,
    threads: Vec<JoinHandle<()>>,
}

struct Client {
    config: Config,
    tag: String,
    address: Ipv4Addr,
    member: Option<String>,
    next_id: u64,
    commits: Arc<Mutex<Vec<Commit>>>,
}

impl Checker {
    /// `nodes` have a name and a tag. The table `commits` must exist.
    pub fn start(url: &str, address: Ipv4Addr, nodes: &[(String, String)]) -> Self {
        let (commits, (stop, stopped)) = (Arc::default(), watch::channel(false));
        let mut threads = Vec::new();
        for (name, tag) in nodes {
            for (address, member) in [(address, None), (Ipv4Addr::LOCALHOST, Some(name.clone()))] {
                let client = Client {
                    config: url.parse().expect("a Postgres URL"),
                    tag: tag.clone(),
                    address,
                    member,
                    next_id: IDS_PER_CLIENT * threads.len() as u64,
                    commits: Arc::clone(&commits),
                };
                let stopped = stopped.clone();
                threads.push(std::thread::spawn(move || client.run(stopped)));
            }
        }
        Self { commits, stop, threads }
    }

    /// The latest commit through the database's address that was sent after `since`.
    pub fn routed_commit_after(&self, since: Instant) -> Option<Commit> {
        let commits = self.commits.lock().unwrap();
        let recent = commits.iter().rev().take_while(|commit| commit.acknowledged_at > since);
        recent.filter(|commit| commit.member.is_none()).find(|commit| commit.sent_at > since).cloned()
    }

    pub fn commits(&self) -> Vec<Commit> {
        self.commits.lock().unwrap().clone()
    }

    /// How often another timeline has begun to acknowledge commits.
    pub fn primary_changes(&self) -> usize {
        self.commits().iter().map(|commit| commit.timeline).collect::<BTreeSet<_>>().len().saturating_sub(1)
    }
}

impl Drop for Checker {
    fn drop(&mut self) {
        self.stop.send_replace(true);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Client {
    fn run(mut self, mut stopped: watch::Receiver<bool>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let write = async {
            loop {
                if let Some(stream) = connect(&self.tag, SocketAddr::from((self.address, 5432))) {
                    // Any error leaves the last commit undecided, which is allowed.
                    let _ = self.write(stream).await;
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        runtime.block_on(async {
            tokio::select! {
                () = write => {}
                _ = stopped.changed() => {}
            }
        });
    }

    /// Has no timeout: a connection to a lost primary must be reset by the proxy.
    async fn write(&mut self, stream: TcpStream) -> Result<(), tokio_postgres::Error> {
        let stream = tokio::net::TcpStream::from_std(stream).expect("a socket");
        let (session, connection) = self.config.connect_raw(stream, NoTls).await?;
        tokio::spawn(connection);

        while self.member.is_some()
            && first_value(&session.simple_query("SELECT pg_is_in_recovery()").await?) == "t"
        {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        loop {
            self.next_id += 1;
            let (id, sent_at) = (self.next_id, Instant::now());
            let insert =
                format!("INSERT INTO commits VALUES ({id}) RETURNING pg_walfile_name(pg_current_wal_lsn())");
            let segment = first_value(&session.simple_query(&insert).await?);

            let timeline = u32::from_str_radix(&segment[..8], 16).expect("the name of a WAL segment");
            let member = self.member.clone();
            self.commits.lock().unwrap().push(Commit {
                id,
                timeline,
                member,
                sent_at,
                acknowledged_at: Instant::now(),
            });
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Connects from the network of a node's member. A thread of its own enters it, so that no thread keeps it alive.
pub fn connect(tag: &str, address: SocketAddr) -> Option<TcpStream> {
    let network = std::fs::File::open(format!("/proc/{}/ns/net", member_processes(tag).first()?)).ok()?;
    let connecting = std::thread::spawn(move || {
        nix::sched::setns(&network, nix::sched::CloneFlags::CLONE_NEWNET).ok()?;
        TcpStream::connect_timeout(&address, Duration::from_secs(2)).ok()
    });

    let stream = connecting.join().expect("it does not panic")?;
    stream.set_nonblocking(true).ok()?;
    // The container may be gone, and then nothing answers.
    let keepalive =
        socket2::TcpKeepalive::new().with_time(Duration::from_secs(2)).with_interval(Duration::from_secs(1));
    let socket = socket2::SockRef::from(&stream);
    socket.set_tcp_keepalive(&keepalive).ok()?;
    socket.set_tcp_user_timeout(Some(Duration::from_secs(5))).ok()?;
    Some(stream)
}

fn first_value(messages: &[SimpleQueryMessage]) -> String {
    let value = messages.iter().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    value.expect("a value").to_owned()
}

/// Returns the first violation: an acknowledged commit that is not among `stored`, or two members that acknowledged
/// commits at the same time.
pub fn check(commits: &[Commit], stored: &BTreeSet<u64>) -> Result<(), String> {
    let lost: Vec<&Commit> = commits.iter().filter(|commit| !stored.contains(&commit.id)).collect();
    if let Some(first) = lost.first() {
        return Err(format!("{} acknowledged commits are lost, the first being {first:?}", lost.len()));
    }

    let (mut members, mut first_acknowledged) = (BTreeMap::new(), BTreeMap::new());
    for commit in commits {
        let at = first_acknowledged.entry(commit.timeline).or_insert(commit.acknowledged_at);
        *at = commit.acknowledged_at.min(*at);
        if let Some(member) = &commit.member
            && let Some(other) = members.insert(commit.timeline, member).filter(|other| *other != member)
        {
            return Err(format!(
                "{other} and {member} both acknowledged commits on timeline {}",
                commit.timeline
            ));
        }
    }

    for commit in commits {
        if let Some((later, _)) =
            first_acknowledged.range(commit.timeline + 1..).find(|(_, at)| **at < commit.sent_at)
        {
            return Err(format!("{commit:?} was acknowledged although timeline {later} had taken over"));
        }
    }
    Ok(())
}

#[test]
fn checker_detects_lost_commits_and_two_primaries() {
    let start = Instant::now();
    let commit = |id: u64, timeline, member: &str| Commit {
        id,
        timeline,
        member: Some(member.to_owned()),
        sent_at: start + Duration::from_secs(2 * id),
        acknowledged_at: start + Duration::from_secs(2 * id + 1),
    };
    let stored = BTreeSet::from([1, 2]);

    assert_eq!(check(&[commit(1, 1, "a"), commit(2, 2, "b")], &stored), Ok(()));
    for (commits, expected) in [
        ([commit(1, 1, "a"), commit(3, 1, "a")], "1 acknowledged commits are lost"),
        ([commit(1, 1, "a"), commit(2, 1, "b")], "a and b both acknowledged"),
        ([commit(1, 2, "b"), commit(2, 1, "a")], "although timeline 2 had taken over"),
    ] {
        let violation = check(&commits, &stored).unwrap_err();
        assert!(violation.contains(expected), "{violation}");
    }
}
