//! Slow links: what nodes send arrives late, or is lost. Neither is a fault that a cluster of that
//! timing may take for the death of its leader.

use super::leaders::{nothing_is_lost, sockets};
use super::linear;
use crate::harness::wait_for;
use crate::load::{Clients, Writers};
use crate::stage::{SOON, Stage, with_nodes, with_nodes_and};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Of a round trip in which half of the packets are lost, each with its repetition a second and more
/// later; an election takes several, and so does a write that only one other can confirm.
const LONG: u64 = 300;

/// How late this machine itself was at most, as a thread sees it that wants to wake often. A node
/// on a machine that stood still for as long as an election may well hold one.
struct Punctuality {
    stop: Arc<AtomicBool>,
    worst_ms: Arc<AtomicU64>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Punctuality {
    fn watch() -> Punctuality {
        const EVERY: Duration = Duration::from_millis(5);

        let (stop, worst_ms) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, worst) = (stop.clone(), worst_ms.clone());
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                let before = Instant::now();
                std::thread::sleep(EVERY);
                let late = before.elapsed().saturating_sub(EVERY);
                worst.fetch_max(late.as_millis() as u64, Ordering::Relaxed);
            }
        });
        Punctuality { stop, worst_ms, thread: Some(thread) }
    }

    fn worst_ms(&self) -> u64 {
        self.worst_ms.load(Ordering::Relaxed)
    }
}

impl Drop for Punctuality {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(std::thread::JoinHandle::join);
    }
}

/// The leader and its term.
fn reign(stage: &Stage) -> (String, u64) {
    reign_at(stage, &stage.leader(), SOON)
}

/// The leader and its term, as `node` knows them. Unlike [`Stage::leader`], this works on a lossy link: the
/// development cluster gives a node three seconds to answer, and the answer needs a round trip to a quorum.
fn reign_at(stage: &Stage, node: &str, deadline: u64) -> (String, u64) {
    wait_for("the term", deadline, || {
        let output = stage.at(node, &["cluster", "show", "-o", "json"]);
        let status: serde_json::Value =
            serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
        let term = status["term"].as_u64().ok_or_else(|| status.to_string())?;
        let leads = status["leader"].as_str().unwrap_or_default().to_owned();
        if leads.is_empty() { Err("nobody leads".into()) } else { Ok((leads, term)) }
    })
}

#[test]
#[ignore = "long: just test-full"]
fn lan_timing_keeps_the_leader_with_50_ms_latency() {
    with_nodes(3, |stage| {
        stage.chaos("slow node-1 node-2 node-3 --delay 50ms");
        let slow = stage.addresses()["node-1"];
        let inside = stage.inside();
        let shaken = std::thread::spawn(move || {
            inside.enter();
            let began = Instant::now();
            std::net::TcpStream::connect((slow, 7400)).map(|_| began.elapsed())
        });
        let took = shaken.join().expect("no panic").expect("it listens");
        assert!(took >= Duration::from_millis(50), "a handshake over a slow link took {took:?}");

        let writers = Writers::start(sockets(stage));
        let clients = Clients::start(sockets(stage), "node-1", 2);
        writers.wait_for_more(20);

        let mut spans = Vec::new();
        loop {
            let (watch, before) = (Punctuality::watch(), reign(stage));
            writers.wait_for_more(60);
            clients.wait_for_more(60);

            let after = reign(stage);
            if before == after {
                break;
            }
            spans.push(format!("{before:?} to {after:?}, {} ms late", watch.worst_ms()));

            // Half of the least time after which a server stands for election. What it does not see
            // is a disk that stood still: twice, that is believed.
            let was_late = watch.worst_ms() > 125;
            assert!(
                (was_late || spans.len() < 3) && spans.len() < 5,
                "leaders changed without a fault: {spans:?}"
            );
        }

        let leader = stage.leader();
        stage.chaos(&format!("kill {leader}"));
        writers.wait_for_more(30);
        clients.wait_for_more(30);
        assert_ne!(stage.leader(), leader);

        stage.chaos(&format!("restart {leader}"));
        stage.wait_for_voters(3);
        linear::check(&clients.stop()).unwrap_or_else(|reason| panic!("{reason}"));
        nothing_is_lost(stage, &writers.stop());
    });
}

#[test]
#[ignore = "long: just test-full"]
fn wan_timing_loses_no_writes_with_200_ms_latency_and_30_percent_loss() {
    with_nodes_and(3, &["--timing", "wan"], |stage| {
        let (first_leader, first) = reign(stage);
        stage.chaos("slow node-1 node-2 node-3 --delay 200ms --loss 30%");

        // Many at once: each waits long, and they don't wait for each other.
        let writers = Writers::start([(); 8].map(|()| sockets(stage)).concat());
        let clients = Clients::start(sockets(stage), "node-1", 2);
        writers.wait_for_more_within(30, LONG);
        clients.wait_for_more_within(20, LONG);

        let (leader, last) = reign_at(stage, &first_leader, LONG);
        // A heartbeat that is lost again and again may cost a leader its place, now and then.
        assert!(last <= first + 8, "terms {first} to {last} without a fault");

        stage.chaos(&format!("kill {leader}"));
        writers.wait_for_more_within(20, LONG);
        clients.wait_for_more_within(10, LONG);
        let survivor = if leader == "node-1" { "node-2" } else { "node-1" };
        assert_ne!(reign_at(stage, survivor, LONG).0, leader);

        stage.chaos("heal");
        stage.chaos(&format!("restart {leader}"));
        stage.wait_for_voters(3);
        linear::check(&clients.stop()).unwrap_or_else(|reason| panic!("{reason}"));
        nothing_is_lost(stage, &writers.stop());
    });
}
