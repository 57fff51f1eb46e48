//! Stops and health checks of an instance that has requests and streams.

use super::*;
use crate::busy::{Timeouts, Traffic, Verdict};
use crate::stop::Stop;
use crate::{Containers, Gate};
use nodectl_model::app::front_page::{FrontPage, PageOutcome};
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::app::volume::layer_files::KeptLayer;
use nodectl_model::app::{Check, Health, StopPolicy};
use nodectl_model::reason::{Message, Reason};
use nodectl_model::routes::counted::Unanswered;
use nodectl_runtime::network::incoming::Incoming;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use tokio::sync::Notify;

/// A container and its gate, which record their calls.
#[derive(Default)]
struct Fake {
    calls: Mutex<Vec<&'static str>>,
    is_unserved: bool,
    /// The app exits only once its streams have ended.
    streams_ended: Option<Notify>,
    /// Each listing takes one.
    connections: Mutex<Vec<Incoming>>,
}

impl Fake {
    fn record(&self, call: &'static str) {
        self.calls.lock().unwrap().push(call);
    }

    async fn calls_in_stop(self, story: Story) -> Vec<&'static str> {
        self.calls_in_drain_of(Duration::from_secs(60), story).await
    }

    async fn calls_in_drain_of(self, drain: Duration, mut story: Story) -> Vec<&'static str> {
        let assignment = story.assigned.instances.pop();
        let drain_deadline = tokio::time::Instant::now() + drain;
        let stop =
            Stop { containers: &self, gate: &self, instance: ID, attempt: 1, assignment, drain_deadline };
        tokio::time::timeout(Duration::from_secs(60), stop.run(&StopPolicy::default())).await.unwrap();
        self.calls.into_inner().unwrap()
    }
}

impl Gate for Fake {
    async fn close(&self, _: InstanceId, _: u32, _: Duration) {
        self.record("drain all");
    }

    async fn close_ignoring_streams(&self, _: InstanceId, _: u32, _: Duration) {
        self.record("drain requests");
    }

    async fn end_streams(&self, _: InstanceId, _: u32) {
        self.record("end streams");
        self.streams_ended.iter().for_each(Notify::notify_one);
    }

    async fn until_unserved(&self, _: &ProcessKey) {
        if !self.is_unserved {
            std::future::pending::<()>().await;
        }
    }

    async fn has_requests(&self, _: InstanceId, _: u32) -> Option<bool> {
        Some(false)
    }

    async fn unanswered(&self, _: InstanceId, _: u32) -> Option<Unanswered> {
        None
    }

    async fn has_streamed(&self, _: InstanceId, _: u32, _: Duration) -> bool {
        false
    }
}

impl Containers for Fake {
    async fn start(&self, _: &Assignment, _: u32) -> Result<Option<SocketAddr>, String> {
        Ok(None)
    }

    async fn stop(&self, _: InstanceId, _: u32, _: &StopPolicy) {
        self.record("signal");
        if let Some(ended) = &self.streams_ended {
            ended.notified().await;
        }
    }

    async fn kill(&self, _: InstanceId, _: u32, _: String) {}

    fn activity(&self, _: InstanceId, _: u32) -> crate::Activity {
        crate::Activity::default()
    }

    fn last_words(&self, _: InstanceId, _: u32) -> Vec<String> {
        Vec::new()
    }

    async fn uptest(&self, _: &Assignment) -> Option<Vec<UptestResult>> {
        None
    }

    async fn probe(&self, _: InstanceId, _: u32, _: Option<SocketAddr>, _: &Health) -> Answer {
        Answer::Well
    }

    async fn connections(&self, _: InstanceId, _: u32) -> Vec<Incoming> {
        self.connections.lock().unwrap().pop().inspect(|_| self.record("open")).into_iter().collect()
    }

    async fn pre_stop(&self, _: InstanceId, _: u32, _: &StopPolicy) -> Option<String> {
        None
    }

    async fn request_page(&self, _: InstanceId, _: u32, _: SocketAddr, _: &FrontPage) -> PageOutcome {
        PageOutcome::Closed
    }

    fn has_answered(&self, _: InstanceId, _: u32) -> bool {
        false
    }

    fn ip(&self, _: InstanceId, _: u32) -> Option<IpAddr> {
        None
    }

    fn note_ready(&self, _: &Assignment, _: u32) {}

    fn kept_layers(&self, _: InstanceId) -> Vec<KeptLayer> {
        Vec::new()
    }

    fn paused_until(&self, _: InstanceId) -> Option<std::time::Instant> {
        None
    }
}

fn request() -> Incoming {
    Incoming { received_bytes: 80, ..Incoming::default() }
}

#[tokio::test]
async fn streams_are_awaited_only_if_the_replacement_runs_beside_them() {
    assert_eq!(Fake::default().calls_in_stop(Story::serving()).await, ["drain all", "signal"]);

    let mut exclusive = ProcessSpec::default();
    exclusive.placement.exclusive = true;
    let mut in_place = Story::serving();
    in_place.change(|instance| instance.cause.reason = Message::new(Reason::MakesRoom, "in the way"));
    for story in [Story::new(exclusive), in_place] {
        assert_eq!(Fake::default().calls_in_stop(story).await, ["drain requests", "signal"]);
    }

    let recreated = Fake { is_unserved: true, streams_ended: Some(Notify::new()), ..Fake::default() };
    assert_eq!(recreated.calls_in_stop(Story::serving()).await, ["drain requests", "signal", "end streams"]);
}

#[tokio::test]
async fn requests_outlast_the_drain_time_unless_the_stop_is_urgent() {
    let calls = Fake::default().calls_in_drain_of(Duration::ZERO, Story::serving()).await;
    assert_eq!(calls, ["drain all", "drain requests", "signal"]);

    let urgent = Fake { is_unserved: true, ..Fake::default() };
    assert_eq!(
        urgent.calls_in_drain_of(Duration::ZERO, Story::serving()).await,
        ["drain requests", "signal"]
    );
}

#[tokio::test]
async fn an_urgent_stop_waits_for_a_direct_request_but_not_for_a_direct_stream() {
    let with =
        |connection| Fake { is_unserved: true, connections: vec![connection; 2].into(), ..Fake::default() };
    let calls = with(request()).calls_in_stop(Story::serving()).await;
    assert_eq!(calls, ["drain requests", "open", "open", "signal"]);

    let calls = with(Incoming { sent_bytes: 500, ..request() }).calls_in_stop(Story::serving()).await;
    assert_eq!(calls, ["drain requests", "open", "signal"]);
}

#[tokio::test]
async fn a_direct_request_excuses_a_timeout_but_another_check_does_not() {
    let health = Health { check: Check::Http { path: "/".into() }, ..Health::default() };
    let story = Story::new(ProcessSpec { port: Some(8080), health, ..ProcessSpec::default() });
    let timeout = Answer::Timeout("GET / did not answer within 1000 ms".into());

    for (is_from_host, expected) in [(false, Verdict::Undecided), (true, Verdict::Counts(1))] {
        let connections = vec![Incoming { is_from_host, ..request() }].into();
        let fake = Arc::new(Fake { connections, ..Fake::default() });
        let traffic = Traffic::of(&story.assigned.instances[0], 1, Arc::clone(&fake), fake);
        assert_eq!(
            Timeouts::new(traffic.as_ref(), true).judge(&timeout, |_| std::future::pending()).await,
            expected
        );
    }
}

#[tokio::test]
async fn a_long_direct_request_is_awaited_but_a_one_way_stream_is_not() {
    // Six seconds of polls.
    const LISTINGS: usize = 30;
    let is_awaited = async |is_unserved: bool, connection: Incoming| {
        let fake = Fake { is_unserved, connections: vec![connection; LISTINGS].into(), ..Fake::default() };
        let calls = fake.calls_in_stop(Story::serving()).await;
        calls.iter().filter(|call| **call == "open").count() == LISTINGS
    };

    let syslog = Incoming { since_sent: Duration::from_hours(1), ..request() };
    let awaited =
        tokio::join!(is_awaited(true, request()), is_awaited(true, syslog), is_awaited(false, syslog));
    assert_eq!(awaited, (true, false, false));
}
