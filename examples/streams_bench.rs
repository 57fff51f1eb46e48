//! Workers without machines: enrols as many as are asked for with a worker token, and holds their
//! projection streams over mTLS, each on a connection of its own. They start nothing: whatever is
//! assigned to them they report as ready at once, or as gone. `bench/streams.py` runs the server and
//! makes the changes; it talks with this program in lines on the standard streams:
//!
//! ```text
//! streams_bench ADDRESS TOKEN SERVER_PID WORKERS ──► "following" once every stream has its first part
//! idle SECONDS         ──► what the server takes when nothing changes
//! mark                 ──► "marked": the change begins
//! settle               ──► once nothing has come for a second: what came since, as JSON
//! check                ──► the workers' tables compared with each other
//! ```

use anyhow::{Context, bail, ensure};
use nix::time::{ClockId, clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;
use nodectl_base::clock;
use nodectl_model::command::Report;
use nodectl_model::ids::{InstanceId, NodeId, ProcessKey, ViewVersion};
use nodectl_model::instance::{Desired, Phase};
use nodectl_model::project::Assignments;
use nodectl_model::resources::Resources;
use nodectl_model::routes::RoutingTable;
use nodectl_pki::mesh::{Dialer, Timing, dial_pinned};
use nodectl_pki::{Request, Rotating, Token};
use nodectl_proto::convert::routes as wire;
use nodectl_proto::v1;
use nodectl_proto::v1::agents_client::AgentsClient;
use prost::Message;
use std::collections::BTreeMap;
use std::io::{BufRead, Write};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A change is over when no stream has had anything for so long.
const QUIET: Duration = Duration::from_secs(1);
/// As on a wide network, like the server's and the pings: 300 nodes' share of one machine.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(2);
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Enrolments at a time: the server lets in few strangers at once.
const AT_ONCE: usize = 4;

/// What all streams have had.
#[derive(Default)]
struct Seen {
    parts: u64,
    bytes: u64,
    /// Of each worker's stream.
    most_bytes: BTreeMap<usize, u64>,
    last_at: Option<Instant>,
    following: usize,
    tables: Vec<Arc<Mutex<RoutingTable>>>,
    /// Streams that ended and were begun anew, reports that were not taken.
    failures: Vec<String>,
}

type Meter = Arc<Mutex<Seen>>;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [address, token, pid, workers] = &args[..] else {
        bail!("streams_bench ADDRESS TOKEN SERVER_PID WORKERS: bench/streams.py runs it")
    };
    let token: Token = token.parse().map_err(|error| anyhow::anyhow!("the token: {error}"))?;
    let (pid, workers): (i32, usize) = (pid.parse()?, workers.parse()?);
    let server = Process(clock_getcpuclockid(Pid::from_raw(pid))?);
    let meter = Meter::default();
    let began = Instant::now();
    let numbers: Vec<usize> = (0..workers).collect();
    let mut enrolled = Vec::new();
    for some in numbers.chunks(AT_ONCE) {
        let joins = some.iter().map(|at| Worker::join(*at, address, &token, meter.clone()));
        for worker in futures_util::future::try_join_all(joins).await? {
            tokio::spawn(beat(worker.dialer.clone(), worker.server));
            enrolled.push(worker);
        }
    }
    // Only then: each that enrols is told to all who follow.
    enrolled.into_iter().for_each(|worker| drop(tokio::spawn(worker.live())));
    while lock(&meter).following < workers {
        tokio::time::sleep(Duration::from_millis(50)).await;
        ensure!(began.elapsed() < Duration::from_secs(600), "not all follow: {:?}", lock(&meter).failures);
    }
    say(&format!("following {:.1}", began.elapsed().as_secs_f64()));
    // Reading a line blocks; the workers have the other threads.
    tokio::task::spawn_blocking(move || converse(&server, &meter)).await?
}

fn say(line: &str) {
    println!("{line}");
    let _ = std::io::stdout().flush();
}

fn lock(meter: &Meter) -> std::sync::MutexGuard<'_, Seen> {
    meter.lock().expect("no panic while it is locked")
}

struct Process(ClockId);

impl Process {
    /// Processor time of all its threads, in milliseconds.
    fn spent_ms(&self) -> anyhow::Result<f64> {
        let spent = Duration::from(clock_gettime(self.0).context("the server is gone")?);
        Ok(spent.as_secs_f64() * 1e3)
    }
}

fn converse(server: &Process, meter: &Meter) -> anyhow::Result<()> {
    let mut began = (Instant::now(), server.spent_ms()?);
    for line in std::io::stdin().lock().lines() {
        let line = line?;
        let (verb, rest) = line.split_once(' ').unwrap_or((&line, ""));
        match verb {
            "idle" => {
                let seconds: f64 = rest.parse()?;
                let before = server.spent_ms()?;
                std::thread::sleep(Duration::from_secs_f64(seconds));
                say(&format!("{:.3}", (server.spent_ms()? - before) / seconds));
            }
            "mark" => {
                let mut seen = lock(meter);
                (seen.parts, seen.bytes, seen.last_at) = (0, 0, None);
                seen.most_bytes.clear();
                began = (Instant::now(), server.spent_ms()?);
                say("marked");
            }
            "settle" => {
                let last = settled(meter, began.0);
                let (spent, took) = (server.spent_ms()? - began.1, began.0.elapsed().as_secs_f64());
                let seen = lock(meter);
                let most = seen.most_bytes.values().max().copied().unwrap_or(0);
                let broken = seen.failures.len();
                say(&format!(
                    "{{\"cpu_ms\": {spent:.3}, \"seconds\": {took:.3}, \"last_s\": {:.3}, \"parts\": {}, \
                     \"bytes\": {}, \"most_bytes\": {most}, \"broken\": {broken}}}",
                    last.as_secs_f64(),
                    seen.parts,
                    seen.bytes,
                ));
            }
            "check" => say(&check(&lock(meter))),
            _ => bail!("what is {verb}?"),
        }
    }
    Ok(())
}

/// Waits until nothing comes any more; how long after `began` the last came.
fn settled(meter: &Meter, began: Instant) -> Duration {
    loop {
        let last = lock(meter).last_at;
        if last.unwrap_or(began).elapsed() >= QUIET {
            return last.map_or(Duration::ZERO, |last| last.duration_since(began));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A table without what is each node's own.
fn common(table: &RoutingTable) -> impl PartialEq + use<> {
    type Backends = Vec<(InstanceId, u32)>;
    let services: Vec<(ProcessKey, Backends, bool)> = table
        .services
        .iter()
        .map(|(key, service)| {
            let backends = service.backends.iter().map(|backend| (backend.instance, backend.attempt));
            (key.clone(), backends.collect(), service.expected)
        })
        .collect();
    (table.rules.clone(), services, table.internal.clone())
}

fn check(seen: &Seen) -> String {
    let tables: Vec<RoutingTable> =
        seen.tables.iter().map(|table| table.lock().expect("no panic while it is locked").clone()).collect();
    let Some(first) = tables.first() else { return "no worker has a table".into() };
    let differing = tables.iter().filter(|table| common(table) != common(first)).count();
    let backends: usize = first.services.values().map(|service| service.backends.len()).sum();
    match differing {
        0 => format!("same {} services {backends} backends", first.services.len()),
        _ => format!(
            "{differing} tables differ; what broke: {:?}",
            seen.failures.iter().take(3).collect::<Vec<_>>()
        ),
    }
}

async fn beat(dialer: Dialer, server: NodeId) {
    loop {
        let mut client = AgentsClient::new(dialer.channel(server));
        let beat =
            client.heartbeat(v1::HeartbeatRequest { wall_ms: clock::now().unix_ms, counts: Vec::new() });
        let _ = tokio::time::timeout(HEARTBEAT_EVERY * 2, beat).await;
        tokio::time::sleep(HEARTBEAT_EVERY).await;
    }
}

struct Worker {
    at: usize,
    node: NodeId,
    server: NodeId,
    dialer: Dialer,
    meter: Meter,
    table: Arc<Mutex<RoutingTable>>,
    assigned: Assignments,
}

impl Worker {
    /// As `node::enrol::join` does it, without a folder.
    async fn join(at: usize, address: &str, token: &Token, meter: Meter) -> anyhow::Result<Worker> {
        let request = Request::generate()?;
        let (channel, pinned) = dial_pinned(address, token.pin).await?;
        let capacity = Resources { cpu_milli: 64_000, memory_bytes: 64 << 30, disk_bytes: 0 };
        let facts = v1::NodeFacts {
            name: format!("sim-{at}"),
            zone: ["a", "b", "c"][at % 3].into(),
            capacity: Some(capacity.into()),
            platform: "linux/amd64".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            // Nobody is there: what dials them fails at once, in a namespace without routes.
            addresses: vec![format!("192.0.2.{}:7400", at % 250 + 1)],
            hops: vec![format!("192.0.2.{}:7401", at % 250 + 1)],
            ..v1::NodeFacts::default()
        };
        let asked = v1::JoinRequest {
            token_id: token.id.clone(),
            secret: bytes::Bytes::copy_from_slice(token.secret()),
            wish: v1::Wish::Worker.into(),
            certificate_request: bytes::Bytes::copy_from_slice(request.der()),
            facts: Some(facts.clone()),
            ..Default::default()
        };
        let joined = v1::access_client::AccessClient::new(channel).join(asked).await?.into_inner();
        let (server, authority) = pinned.found().context("the server did not say who it is")?;
        let credentials = request.into_credentials(joined.certificate.to_vec().into(), authority)?;
        let dialer = Dialer::new(Rotating::new(credentials), Timing::WAN);
        dialer.know(NodeId(server.id), vec![address.to_owned()]);
        // The capacity in a join request is ignored.
        let facts = v1::NodeFacts { id: joined.node_id.clone(), ..facts };
        let registration = v1::RegisterRequest { facts: Some(facts), new_incarnation: false };
        AgentsClient::new(dialer.channel(NodeId(server.id))).register(registration).await?;
        let node = joined.node_id.parse().ok().context("an id that makes no sense")?;
        let table = Arc::default();
        lock(&meter).tables.push(Arc::clone(&table));
        Ok(Worker {
            at,
            node,
            server: NodeId(server.id),
            dialer,
            meter,
            table,
            assigned: Assignments::default(),
        })
    }

    async fn live(mut self) {
        loop {
            if let Err(error) = self.follow().await {
                lock(&self.meter).failures.push(format!("sim-{}: {error:#}", self.at));
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
    }

    async fn follow(&mut self) -> anyhow::Result<()> {
        let mut client =
            AgentsClient::new(self.dialer.channel(self.server)).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut parts = client.project(v1::ProjectRequest::default()).await?.into_inner();
        let mut is_first = true;
        while let Some(part) = parts.message().await? {
            let bytes = part.encoded_len() as u64;
            let has_assignments = part.assignments.is_some();
            self.take(part)?;
            {
                let mut seen = lock(&self.meter);
                seen.parts += 1;
                seen.bytes += bytes;
                *seen.most_bytes.entry(self.at).or_default() += bytes;
                seen.last_at = Some(Instant::now());
                seen.following += usize::from(std::mem::take(&mut is_first));
            }
            if has_assignments {
                self.report().await;
            }
        }
        bail!("the stream ended")
    }

    /// As `node::worker::Link::take`.
    fn take(&mut self, part: v1::Projection) -> anyhow::Result<()> {
        use v1::projection::Routes;
        let version: ViewVersion = part.version.unwrap_or_default().into();
        if let Some(list) = part.assignments {
            self.assigned = wire::assignments(list, version)?;
        }
        let mut held = self.table.lock().expect("no panic while it is locked");
        match part.routes {
            None => {}
            Some(Routes::Table(table)) => *held = RoutingTable::try_from(table)?,
            Some(Routes::Delta(delta)) => held.apply(delta.try_into()?)?,
        }
        Ok(())
    }

    /// What is to run is ready, what is to stop is gone: nothing is ever started.
    async fn report(&mut self) {
        let reports: Vec<Report> =
            self.assigned.instances.iter().filter_map(|assigned| self.news(assigned)).collect();
        if reports.is_empty() {
            return;
        }
        let mut client = AgentsClient::new(self.dialer.channel(self.server));
        let reports = reports.iter().map(Into::into).collect();
        let sent = client.report(v1::Observe { node_id: self.node.to_string(), reports }).await;
        if let Err(status) = sent {
            lock(&self.meter).failures.push(format!("sim-{} reported in vain: {status}", self.at));
        }
    }

    fn news(&self, assigned: &nodectl_model::project::Assignment) -> Option<Report> {
        let instance = &assigned.instance;
        let mut observed = instance.observed.clone();
        match instance.desired {
            Desired::Run if observed.phase != Phase::Running || !observed.ready => {
                (observed.phase, observed.ready, observed.attempt) =
                    (Phase::Running, true, observed.attempt.max(1));
                let [_, _, high, low] = (instance.id.0 as u32).to_be_bytes();
                observed.address = Some(([10, 0, high, low], 8080).into());
                observed.started_at = Some(clock::now());
            }
            Desired::Stop if observed.phase != Phase::Stopped => {
                (observed.phase, observed.ready) = (Phase::Stopped, false);
            }
            _ => return None,
        }
        observed.step += 1;
        Some(Report { instance: instance.id, observed })
    }
}
