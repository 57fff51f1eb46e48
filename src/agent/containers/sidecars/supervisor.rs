//! Keeps one sidecar running, or runs one step. A [`Track`] judges it, so its readiness, kills and restart delays are
//! those of an instance.

use super::Group;
use crate::containers::probe::probe_from_inside;
use crate::containers::{Given, Host, exit_of, remove, start_failure, with_secrets};
use crate::redact::hide;
use crate::track::{Seen, State, Track};
use crate::{Answer, Containers, probe};
use nodectl_base::{background, clock};
use nodectl_model::app::sidecar::{DEFAULT_STEP_TIMEOUT, Sidecar, SidecarStatus};
use nodectl_model::app::{Check, ProcessSpec};
use nodectl_model::instance::{Exit, Observed, Phase};
use nodectl_model::syntax::quantity::Span;
use nodectl_runtime::{Container, MountSource};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// They are part of the instance's failure, which is replicated and shown on one line.
const LAST_LINES: usize = 3;
const LINE_CHARS_MAX: usize = 160;
/// The track kills a sidecar that is late, and says more than a timeout could. This leaves it the time.
const KILL_MARGIN: Duration = Duration::from_secs(5);

/// A handle to the task that supervises a sidecar. Dropping it changes nothing.
#[derive(Clone)]
pub(super) struct Supervisor {
    stop: CancellationToken,
    /// Closed once the task has ended, and its container is removed.
    observed: watch::Receiver<Observed>,
}

/// The occasion of a supervisor.
pub(super) enum Occasion {
    /// The start of the process, whose reservation keeps backups from pausing its volumes.
    Start,
    /// With the sidecar's container, unless that has gone.
    Adoption(Option<Container>),
}

struct Supervision {
    host: Host,
    group: Arc<Group>,
    position: usize,
    sidecar: Sidecar,
    track: Track,
    was_ready: bool,
    /// See [`Occasion::Start`].
    is_reserved: bool,
    stop: CancellationToken,
    observed: watch::Sender<Observed>,
}

impl Supervisor {
    pub fn is_ready(&self) -> bool {
        self.observed.borrow().ready
    }

    /// Returns when the sidecar is ready, or the step has succeeded. An error follows the sidecar's name.
    pub async fn wait_for_start(&self, sidecar: &Sidecar) -> Result<(), String> {
        let process = &sidecar.process;
        let limit = match process.once {
            true => sidecar.timeout.unwrap_or(DEFAULT_STEP_TIMEOUT),
            false => process.health.start_time_limit() + process.health.timeout + KILL_MARGIN,
        };

        // The download of its image does not count.
        self.wait_until(|it| !matches!(it.phase, Phase::Pending | Phase::Preparing)).await;
        let _ = tokio::time::timeout(limit, self.wait_until(|it| it.ready || it.last_exit.is_some())).await;

        let observed = self.observed.borrow().clone();
        match &observed.last_exit {
            _ if observed.ready => Ok(()),
            Some(Exit::Code(0)) if process.once => Ok(()),
            Some(exit) => Err(describe_failure(exit, &observed.log_tail)),
            None if process.once => Err(format!("did not end within {}; raise its timeout", Span(limit))),
            None => Err(format!("was not ready within {}: {}", Span(limit), observed.message)),
        }
    }

    /// Returns when the sidecar has stopped by its own policy.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.wait_until(|_| false).await;
    }

    /// Also returns when the task has ended.
    async fn wait_until(&self, condition: fn(&Observed) -> bool) {
        let mut observed = self.observed.clone();
        let _ = observed.wait_for(condition).await;
    }
}

impl Host {
    /// Starts the sidecar, or takes over its container. `None` if the group is stopping.
    pub(super) fn spawn_supervisor(
        &self,
        group: &Arc<Group>,
        position: usize,
        sidecar: &Sidecar,
        occasion: Occasion,
    ) -> Option<Supervisor> {
        let now = clock::now();
        let track = if matches!(occasion, Occasion::Adoption(Some(_))) {
            let ready = Observed {
                attempt: 1,
                phase: Phase::Running,
                ready: true,
                started_at: Some(now),
                ..Observed::default()
            };
            Track::adopted(group.id(), ready.attempt, None, &ready, now)
        } else {
            Track::absent(group.id(), &Observed::default(), now)
        };
        let (sender, observed) = watch::channel(track.observed());
        let supervisor = Supervisor { stop: CancellationToken::new(), observed };

        let mut members = group.members();
        if members.is_stopping {
            return None;
        }
        members.supervisors.insert(position, supervisor.clone());
        drop(members);

        let supervision = Supervision {
            host: self.clone(),
            group: group.clone(),
            position,
            sidecar: sidecar.clone(),
            was_ready: track.ready,
            is_reserved: matches!(occasion, Occasion::Start),
            track,
            stop: supervisor.stop.clone(),
            observed: sender,
        };
        background::spawn(supervision.run(occasion));
        Some(supervisor)
    }
}

impl Supervision {
    async fn run(mut self, occasion: Occasion) {
        match occasion {
            Occasion::Start => self.run_attempt().await,
            Occasion::Adoption(Some(container)) => self.follow(container).await,
            Occasion::Adoption(None) => {}
        }
        self.is_reserved = false;

        // A step's track is gone after its only attempt.
        while let State::Idle { not_before } = self.track.state {
            if self.stop.run_until_cancelled(sleep(not_before.since(clock::now()))).await.is_none() {
                return;
            }
            self.run_attempt().await;
        }
    }

    async fn run_attempt(&mut self) {
        self.track.begin_attempt();
        self.publish();
        match Box::pin(self.start()).await {
            Ok((container, _pin)) => {
                self.see(Seen::Started { address: None });
                self.follow(container).await;
            }
            Err(why) => self.see(Seen::StartFailed { why }),
        }
    }

    async fn start(&self) -> Result<(Container, nodectl_images::Pin), String> {
        let launch =
            self.stop.run_until_cancelled(self.host.launch_sidecar(&self.group, &self.sidecar)).await;
        let (launch, pin) = launch.ok_or("it was stopped")??;

        // A backup's pause would not include a container that starts during it.
        let has_volume = launch.mounts.iter().any(|mount| matches!(mount.source, MountSource::Volume { .. }));
        let _turn = if has_volume && !self.is_reserved {
            let turn = self.stop.run_until_cancelled(self.host.pauses.turn.lock()).await;
            self.host.pauses.note_mount();
            Some(turn.ok_or("it was stopped")?)
        } else {
            None
        };

        let container =
            self.host.runtime.start_in_group(launch, &self.group.holder).await.map_err(start_failure)?;
        self.group.members().containers.insert(container.attempt(), container.clone());
        Ok((container, pin))
    }

    /// Checks the container until it ends or is stopped, and removes it.
    async fn follow(&mut self, container: Container) {
        let stop = self.stop.clone();
        let exit = tokio::select! {
            exit = container.wait() => exit,
            () = self.check_until_dead(&container) => container.kill().await,
            // The disk floor holds a container that must write no more.
            () = stop.cancelled() => match container.is_held() {
                true => container.kill().await,
                false => container.stop(None, None).await,
            },
        };

        let exit = exit_of(exit);
        let dir = self.host.runtime.log_dir(container.name()).unwrap_or_default();
        let lines = nodectl_runtime::logs::reader::last_words(&dir, container.key(), LAST_LINES);
        let log_tail = self.secrets().map(|given| hide(lines, &given)).unwrap_or_default();
        remove(&container).await;
        self.group.members().containers.remove(&container.attempt());

        self.track.see(Seen::Exited { exit, log_tail }, Some(&self.sidecar.process), clock::now());
        let is_restarted = self.was_ready && !stop.is_cancelled();
        if is_restarted {
            tracing::info!(container = container.name(), "restarting a sidecar that has ended");
        }
        self.publish_with(u32::from(is_restarted));
    }

    /// Returns once the track wants the container killed.
    async fn check_until_dead(&mut self, container: &Container) {
        if !Track::is_asked(&self.sidecar.process) {
            while let Some(at) = self.track.settle(Some(&self.sidecar.process), clock::now()) {
                sleep(at.since(clock::now())).await;
            }
            self.publish();
            return std::future::pending().await;
        }

        let process = self.with_secret_check();
        let mut proved = self.track.ready;
        let mut probes_sent = 0u32;
        loop {
            let began = Instant::now();
            let answer = probe_from_inside(container, &process, Ipv4Addr::LOCALHOST).await;
            let was_paused =
                container.is_held() || self.host.paused_until(self.group.id()).is_some_and(|end| end > began);
            proved |= answer.serves();
            if !(answer.is_failure() && was_paused) {
                let answer = self.without_secrets(answer);
                self.see(Seen::Probed(answer));
            }
            if self.track.take_kill() {
                return;
            }

            probes_sent = probes_sent.saturating_add(1);
            sleep(probe::pause(&process.health, proved, probes_sent)).await;
        }
    }

    fn see(&mut self, seen: Seen) {
        if self.track.see(seen, Some(&self.sidecar.process), clock::now()) {
            self.publish();
        }
    }

    fn publish(&mut self) {
        self.publish_with(0);
    }

    fn publish_with(&mut self, new_restarts: u32) {
        let observed = self.track.observed();
        self.was_ready |= observed.ready;

        self.host.sidecar_statuses.send_if_modified(|all| {
            let Some(status) = all.get_mut(&self.group.id()).and_then(|list| list.get_mut(self.position))
            else {
                return false;
            };
            let next = SidecarStatus {
                name: status.name.clone(),
                phase: observed.phase,
                ready: observed.ready,
                restarts: status.restarts.saturating_add(new_restarts),
                failures: observed.failures,
                started_at: observed.started_at,
                last_exit: observed.last_exit.clone(),
                message: observed.message.to_string(),
            };
            std::mem::replace(status, next) != *status
        });
        self.observed.send_replace(observed);
    }

    /// Those of the whole instance; `None` if they cannot be determined.
    fn secrets(&self) -> Option<Given> {
        match &self.host.secrets {
            Some(secrets) => secrets.open(&self.group.assignment()?).ok(),
            None => Some(Given::new()),
        }
    }

    /// The sidecar's settings, with the secrets in the arguments of its health check.
    fn with_secret_check(&self) -> ProcessSpec {
        let mut process = self.sidecar.process.clone();
        if let Check::Command { command } = &mut process.health.check {
            *command = with_secrets(command, &self.secrets().unwrap_or_default());
        }
        process
    }

    /// The failure of a command has its output.
    fn without_secrets(&self, answer: Answer) -> Answer {
        match answer {
            Answer::Failed(reason) if matches!(self.sidecar.process.health.check, Check::Command { .. }) => {
                let text = self.secrets().map(|given| hide(vec![reason.to_string()], &given).concat());
                Answer::Failed(reason.reworded(text.unwrap_or_else(|| "the check failed".to_owned())))
            }
            answer => answer,
        }
    }
}

/// Completes the sentence "its sidecar NAME …".
fn describe_failure(exit: &Exit, log_tail: &[String]) -> String {
    let text = match exit {
        Exit::Code(_) | Exit::StartFailed(_) => exit.to_string(),
        _ => format!("was {exit}"),
    };
    let shorten =
        |line: &String| line.trim().chars().filter(|c| !c.is_control()).take(LINE_CHARS_MAX).collect();
    let lines: Vec<String> = log_tail.iter().map(shorten).collect();
    if lines.is_empty() { text } else { format!("{text}: {}", lines.join(" | ")) }
}
