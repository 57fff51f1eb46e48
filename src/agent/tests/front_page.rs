//! The requests of the default health check.

use super::*;
use crate::busy::{Timeouts, Traffic, Verdict};
use crate::front_page::hang::{HangCheck, RestartTurns, Timing};
use crate::front_page::readiness;
use crate::probe::Probe;
use crate::{Containers, Gate};
use nodectl_model::app::front_page::{FrontPage, PageOutcome};
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::app::volume::layer_files::KeptLayer;
use nodectl_model::app::{Health, StopPolicy};
use nodectl_model::routes::counted::Unanswered;
use nodectl_runtime::network::incoming::Incoming;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use tokio::time::{sleep, timeout};

const MANY_PERIODS: Duration = Duration::from_millis(200);

/// A server that listens, and has left a visitor's request unanswered.
#[derive(Default)]
struct Server {
    /// The seconds and the status of each response. Further requests get none.
    responses: Vec<(u64, u16)>,
    requests: AtomicUsize,
    has_never_answered: bool,
    is_streaming: bool,
    has_exec: bool,
    /// The CPU time that it uses between two readings.
    cpu_step: Duration,
    readings: AtomicU32,
}

impl Containers for Server {
    async fn start(&self, _: &Assignment, _: u32) -> Result<Option<SocketAddr>, String> {
        Ok(address())
    }

    async fn stop(&self, _: InstanceId, _: u32, _: &StopPolicy) {}

    async fn kill(&self, _: InstanceId, _: u32, _: String) {}

    fn activity(&self, _: InstanceId, _: u32) -> crate::Activity {
        crate::Activity {
            has_exec: self.has_exec,
            cpu: self.cpu_step * self.readings.fetch_add(1, Relaxed),
            ..Default::default()
        }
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

    async fn request_page(&self, _: InstanceId, _: u32, _: SocketAddr, _: &FrontPage) -> PageOutcome {
        let Some((seconds, status)) = self.responses.get(self.requests.fetch_add(1, Relaxed)) else {
            return std::future::pending().await;
        };
        for _ in 0..*seconds {
            sleep(Duration::from_secs(1)).await;
        }
        PageOutcome::Status(*status)
    }

    async fn pre_stop(&self, _: InstanceId, _: u32, _: &StopPolicy) -> Option<String> {
        None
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

    async fn connections(&self, _: InstanceId, _: u32) -> Vec<Incoming> {
        Vec::new()
    }

    fn paused_until(&self, _: InstanceId) -> Option<std::time::Instant> {
        None
    }
}

impl Gate for Server {
    async fn close(&self, _: InstanceId, _: u32, _: Duration) {}

    async fn unanswered(&self, _: InstanceId, _: u32) -> Option<Unanswered> {
        Some(Unanswered { requested_at_us: 2, responded_at_us: u64::from(!self.has_never_answered) })
    }

    async fn has_streamed(&self, _: InstanceId, _: u32, _: Duration) -> bool {
        self.is_streaming
    }

    async fn close_ignoring_streams(&self, instance: InstanceId, attempt: u32, drain: Duration) {
        self.close(instance, attempt, drain).await;
    }

    async fn end_streams(&self, _: InstanceId, _: u32) {}

    async fn until_unserved(&self, _: &ProcessKey) {
        std::future::pending().await
    }

    async fn has_requests(&self, _: InstanceId, _: u32) -> Option<bool> {
        Some(false)
    }
}

fn probe() -> Probe {
    Probe {
        instance: ID,
        attempt: 1,
        address: address(),
        health: Health::default(),
        liveness: None,
        proved: false,
    }
}

fn hang_check(server: &Arc<Server>, slot: u32) -> HangCheck<Server, Server> {
    let mut story = Story::serving();
    story.change(|instance| instance.slot = slot);
    HangCheck::of(&story.assigned.instances[0], &probe(), server.clone(), server.clone()).unwrap()
}

/// Runs the check with periods of a millisecond.
async fn until_hung(server: &Arc<Server>, turns: &RestartTurns, restart_gap: Duration) -> Answer {
    quick_hang_check(server, restart_gap).until_hung(turns, &|_| true).await
}

fn quick_hang_check(server: &Arc<Server>, restart_gap: Duration) -> HangCheck<Server, Server> {
    let period = Duration::from_millis(1);
    let mut check = hang_check(server, 1);
    check.timing = Timing { poll_interval: period, request_timeout: period, long_check: period, restart_gap };
    check
}

#[tokio::test]
async fn instance_that_listens_early_outlasts_its_grace_and_is_ready_below_500() {
    let server = Arc::new(Server { responses: vec![(2, 503), (0, 500), (0, 404)], ..Server::default() });
    let reports = Mutex::new(Vec::new());
    let report = |seen: Seen| {
        reports.lock().unwrap().push(seen);
        true
    };
    let page = FrontPage::new("shop.test", false);
    readiness::wait(&server, &probe(), &page, std::future::pending(), &report).await;
    assert_eq!(server.requests.load(Relaxed), 3);

    let mut story = Story::serving();
    story.step();
    story.see(Seen::Started { address: address() });
    let mut states = Vec::new();
    for seen in reports.into_inner().unwrap() {
        story.later(Duration::from_secs(20));
        story.see(seen);
        states.push(if story.observed().ready { "ready".to_owned() } else { story.observed().message.text });
    }
    states.dedup();
    assert_eq!(
        states,
        [
            "still starting: GET / has no response",
            "still starting: GET / answered 503",
            "its front page fails: GET / answered 500",
            "ready",
        ]
    );
}

#[tokio::test]
async fn busy_instance_is_not_restarted() {
    let answering = Arc::new(Server { responses: vec![(0, 500)], ..Server::default() });
    let not_http = Arc::new(Server { has_never_answered: true, ..Server::default() });
    let streaming = Arc::new(Server { is_streaming: true, ..Server::default() });
    let migrating = Arc::new(Server { has_exec: true, ..Server::default() });
    let computing = Arc::new(Server { cpu_step: Duration::from_secs(1), ..Server::default() });
    let turns = RestartTurns::default();
    for server in [&answering, &not_http, &streaming, &migrating, &computing] {
        assert!(timeout(MANY_PERIODS, until_hung(server, &turns, Duration::ZERO)).await.is_err());
    }
    assert!(answering.requests.load(Relaxed) <= 1, "one lost request is checked once");
    assert_eq!(not_http.requests.load(Relaxed), 0);
}

#[tokio::test]
async fn hung_instance_says_that_it_waits_for_an_exec() {
    let server = Arc::new(Server { has_exec: true, ..Server::default() });
    let (sender, mut reports) = tokio::sync::mpsc::unbounded_channel();
    let report = |seen: Seen| sender.send(seen).is_ok();
    let check = quick_hang_check(&server, Duration::ZERO);
    let turns = RestartTurns::default();
    let notice = tokio::select! {
        failure = check.until_hung(&turns, &report) => panic!("restarted: {failure:?}"),
        notice = reports.recv() => notice.unwrap(),
    };

    let mut story = Story::serving();
    story.bring_up();
    assert!(story.see(notice));
    story.see(Seen::Probed(Answer::Well));
    assert!(story.observed().ready);
    assert_eq!(
        story.observed().message.text,
        "it does not respond, and is not restarted while a command of `nodectl exec` runs"
    );

    assert!(story.see(Seen::AwaitsExec(false)));
    assert_eq!(story.observed().message.text, "");
}

#[tokio::test]
async fn instances_that_hang_together_restart_in_turn() {
    let server = Arc::default();
    let turns = RestartTurns::default();
    let gap = Duration::from_secs(3600);

    let mut story = Story::serving();
    story.bring_up();
    story.see(Seen::Lives(until_hung(&server, &turns, gap).await));
    assert!(story.step().contains(&Action::Kill { instance: ID, attempt: 1 }));

    assert!(timeout(MANY_PERIODS, until_hung(&server, &turns, gap)).await.is_err());
    assert_eq!([1, 2, 3].map(|slot| hang_check(&server, slot).timing.long_check.as_secs()), [60, 75, 90]);
}

#[test]
fn instance_from_before_the_upgrade_has_no_hang_check() {
    let server = Arc::new(Server::default());
    let mut story = Story::serving();
    story.change(|instance| instance.checks_hangs = false);
    assert!(HangCheck::of(&story.assigned.instances[0], &probe(), server.clone(), server).is_none());
}

#[tokio::test]
async fn timeouts_of_an_own_check_do_not_count_during_an_exec_or_work() {
    let computing = || Server { cpu_step: Duration::from_secs(1), ..Server::default() };
    for (server, heeds_work, expected) in [
        (Server::default(), true, Verdict::Counts(1)),
        (computing(), true, Verdict::Undecided),
        (computing(), false, Verdict::Counts(1)),
        (Server { has_exec: true, ..Server::default() }, false, Verdict::Undecided),
    ] {
        let has_exec = server.has_exec;
        let server = Arc::new(server);
        let traffic = Traffic::of(&Story::serving().assigned.instances[0], 1, server.clone(), server);
        let mut timeouts = Timeouts::new(traffic.as_ref(), heeds_work);
        let timeout = Answer::Timeout("no answer".into());

        timeouts.judge(&timeout, |_| std::future::pending()).await;
        assert_eq!(timeouts.judge(&timeout, |_| std::future::pending()).await, expected);
        assert_eq!(timeouts.awaits_exec, has_exec);

        timeouts.judge(&Answer::Well, |_| std::future::pending()).await;
        assert!(!timeouts.awaits_exec);
    }
}
