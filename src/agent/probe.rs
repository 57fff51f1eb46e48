//! Schedules health checks: every 100 ms or `start_interval` until the first success, then at the configured interval.
//! A separate liveness check, if any, starts after that success.

use super::activity::ExecNotice;
use super::busy::{Timeouts, Traffic, Verdict};
use super::track::Seen;
use super::{Answer, Containers, visitor};
use nodectl_base::clock;
use nodectl_model::app::{Check, Health};
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Probe interval until the first success.
const WHILE_STARTING: Duration = Duration::from_millis(100);
/// Interval of the first probes. Most servers listen within milliseconds, and any delay here adds to every
/// deploy.
const EAGER: Duration = Duration::from_millis(5);
const EAGER_FOR: u32 = 40;
/// Docker's default `start_interval`. Checks written for Docker can be costly, or harm a server that has just started.
const PROJECT_START_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq)]
pub struct Probe {
    pub instance: InstanceId,
    pub attempt: u32,
    pub address: Option<SocketAddr>,
    pub health: Health,
    pub liveness: Option<Health>,
    /// The attempt was ready before this node process started.
    pub proved: bool,
}

/// Defaults the Host header to the process's first route: frameworks reject hosts they don't serve.
/// In a project, a command also needs the port open, since a database's check may pass while it initializes.
pub(super) fn with_defaults(health: &Health, assignment: &Assignment) -> Health {
    let mut health = health.clone();
    let route_host = || assignment.release.spec.health_check_host(&assignment.instance.process);
    health.target.host = health.target.host.or_else(route_host);
    health.target.visitor_scheme = visitor::scheme_of(&health, assignment);

    if assignment.release.spec.network.project.is_some() && matches!(health.check, Check::Command { .. }) {
        health.target.port = assignment.process().and_then(|process| process.port);
        health.start_interval.get_or_insert(health.interval.min(PROJECT_START_INTERVAL));
    }
    health
}

/// The delay after probe number `probes_sent`. `proved` is whether any probe has succeeded.
pub fn pause(health: &Health, proved: bool, probes_sent: u32) -> Duration {
    match (proved, health.start_interval) {
        (true, _) => health.interval,
        (false, Some(interval)) => interval,
        (false, None) if probes_sent <= EAGER_FOR => EAGER,
        (false, None) => WHILE_STARTING,
    }
}

/// Probes and passes each result to `report`, until it returns `false` or the task is dropped.
pub async fn run<C: Containers>(
    containers: Arc<C>,
    probe: Probe,
    report: impl Fn(Seen) -> bool + Send + Sync,
) {
    run_with_traffic(containers, probe, None, report).await;
}

/// As [`run`]. With `traffic`, timeouts do not count toward a restart while the instance may only be busy.
pub(crate) async fn run_with_traffic<C: Containers>(
    containers: Arc<C>,
    probe: Probe,
    traffic: Option<Traffic>,
    report: impl Fn(Seen) -> bool + Send + Sync,
) {
    let long_check = |health: &Health, timeout: Duration| {
        let containers = Arc::clone(&containers);
        let probe = probe.clone();
        let health = Health { timeout, ..health.clone() };
        async move { run_check(&*containers, &probe, &health).await }
    };

    let is_up = Notify::new();
    if probe.proved {
        is_up.notify_one();
    }

    let health = async {
        let mut proved = probe.proved;
        let mut probes_sent = 0u32;
        // A command runs in the container, so its own work would be an excuse.
        let is_command = matches!(probe.health.check, Check::Command { .. });
        let mut timeouts = Timeouts::new(traffic.as_ref(), !is_command);
        let mut notice = ExecNotice::default();
        if let Some(interval) = probe.health.start_interval.filter(|_| !proved) {
            tokio::time::sleep(interval).await;
        }

        loop {
            let answer = run_check(&*containers, &probe, &probe.health).await;
            // Cheap probes of healthy instances share a wake-up. Commands would all compete for the CPU.
            let shares_tick = proved && answer.serves() && !is_command;
            proved |= answer.serves();
            if !answer.is_failure() {
                is_up.notify_one();
            }

            let verdict = match proved {
                true => timeouts.judge(&answer, |timeout| long_check(&probe.health, timeout)).await,
                false => Verdict::Counts(1),
            };
            // With a liveness probe, this one restarts nothing.
            notice.update(timeouts.awaits_exec && probe.liveness.is_none(), &report);
            let answers = match (verdict, answer) {
                (Verdict::Counts(times), answer) => vec![answer; times],
                (_, Answer::Timeout(reason)) => vec![Answer::Busy(reason)],
                (_, answer) => vec![answer],
            };
            if !answers.into_iter().map(Seen::Probed).all(&report) {
                return;
            }
            probes_sent = probes_sent.saturating_add(1);
            let pause = pause(&probe.health, proved, probes_sent);
            if shares_tick { clock::tick(pause) } else { tokio::time::sleep(pause) }.await;
        }
    };
    let Some(liveness) = &probe.liveness else { return health.await };

    let life = async {
        is_up.notified().await;
        // Its owner wants an endless loop to be restarted quickly.
        let mut timeouts = Timeouts::new(traffic.as_ref(), false);
        let mut notice = ExecNotice::default();
        loop {
            let answer = run_check(&*containers, &probe, liveness).await;
            let answers = match timeouts.judge(&answer, |timeout| long_check(liveness, timeout)).await {
                Verdict::Counts(times) => vec![answer; times],
                Verdict::Undecided => Vec::new(),
                Verdict::Late(answer) => vec![answer],
            };
            notice.update(timeouts.awaits_exec, &report);
            if !answers.into_iter().map(Seen::Lives).all(&report) {
                return;
            }
            tokio::time::sleep(liveness.interval).await;
        }
    };
    tokio::select! {
        () = health => {}
        () = life => {}
    }
}

/// Repeats a check that failed while the instance was paused for a backup.
async fn run_check(containers: &impl Containers, probe: &Probe, health: &Health) -> Answer {
    let is_paused_after =
        |moment: std::time::Instant| containers.paused_until(probe.instance).is_some_and(|end| end > moment);
    loop {
        let began = std::time::Instant::now();
        let answer = check_once(containers, probe, health).await;
        if !answer.is_failure() || !is_paused_after(began) {
            return answer;
        }

        while is_paused_after(std::time::Instant::now()) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

async fn check_once(containers: &impl Containers, probe: &Probe, health: &Health) -> Answer {
    let check = containers.probe(probe.instance, probe.attempt, probe.address, health);
    let limit = health.timeout + Duration::from_millis(500);
    let answer = tokio::time::timeout(limit, check).await;
    answer.unwrap_or_else(|_| {
        Answer::Timeout(format!("it did not answer within {} ms", health.timeout.as_millis()).into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::app::StopPolicy;
    use nodectl_model::app::front_page::{FrontPage, PageOutcome};
    use nodectl_model::app::uptest::UptestResult;
    use nodectl_model::app::volume::layer_files::KeptLayer;
    use nodectl_runtime::network::incoming::Incoming;
    use std::net::IpAddr;
    use std::time::Instant;

    /// Instance 1 is paused until this time and healthy afterwards. Others always fail.
    struct Paused(Instant);

    impl Containers for Paused {
        async fn start(&self, _: &Assignment, _: u32) -> Result<Option<SocketAddr>, String> {
            Ok(None)
        }

        async fn stop(&self, _: InstanceId, _: u32, _: &StopPolicy) {}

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

        async fn probe(&self, instance: InstanceId, _: u32, _: Option<SocketAddr>, _: &Health) -> Answer {
            match instance == InstanceId(1) && Instant::now() > self.0 {
                true => Answer::Well,
                false => Answer::Failed("no answer".into()),
            }
        }

        fn paused_until(&self, _: InstanceId) -> Option<Instant> {
            Some(self.0)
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

        async fn connections(&self, _: InstanceId, _: u32) -> Vec<Incoming> {
            Vec::new()
        }
    }

    #[tokio::test]
    async fn check_that_fails_during_a_pause_is_repeated_once_after_it() {
        for (instance, is_healthy) in [(InstanceId(1), true), (InstanceId(2), false)] {
            let containers = Paused(Instant::now() + Duration::from_millis(100));
            let health = Health::default();
            let probe = Probe { instance, attempt: 1, address: None, health, liveness: None, proved: true };

            assert_eq!(run_check(&containers, &probe, &probe.health).await.serves(), is_healthy);
        }
    }
}
