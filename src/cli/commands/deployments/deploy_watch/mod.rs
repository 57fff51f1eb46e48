//! Follows a rollout across reconnects, printing progress (`screen.rs`) or NDJSON, then the
//! result (`end.rs`). Disconnecting does not stop the rollout.

mod end;
mod screen;

use crate::client::follow::{self, Backoff};
use crate::client::{Client, request};
use crate::commands::regions::overview;
use crate::failure::Failure;
use crate::output::{Out, Tone, say, states, units};
use crate::views::{self, DeployLine};
use end::{PreviousInstances, finish, show_warning};
use nodectl_model::syntax::quantity::Span;
use nodectl_proto::v1::{DeploymentProgress, DeploymentStatus, StatusRequest, WatchDeploymentRequest};
use screen::{Screen, zones};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tonic::Status;

pub struct Rollout {
    pub app: String,
    pub release: u64,
    pub deployment: u64,
    pub urls: Vec<String>,
    /// The addresses at which containers reach the app's TCP services.
    pub inside: Vec<String>,
}

/// The exit status that a shell reports after Ctrl-C.
pub const INTERRUPTED: u8 = 130;

/// After this long without progress, the reason for the wait is printed; shorter waits are normal.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// The time between two queries during the watch, for which the API has no stream.
const WATCH_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time after the watch for which a lost node is still tried.
const WATCH_PATIENCE: Duration = Duration::from_secs(60);

/// Follows the rollout until it ends or, with `leaves_on_interrupt`, until Ctrl-C.
pub async fn follow(
    out: &Out,
    client: &Client,
    rollout: &Rollout,
    leaves_on_interrupt: bool,
) -> anyhow::Result<ExitCode> {
    let mut watch = Watch::new(out, client, rollout, Screen::new(out));
    let result = tokio::select! {
        result = watch.until_over() => Some(result),
        _ = tokio::signal::ctrl_c(), if leaves_on_interrupt => None,
    };
    watch.screen.clear();

    match result {
        Some(progress) => finish(out, rollout, &progress?, &watch.old),
        None => {
            let app = &rollout.app;
            say(
                Tone::Warn,
                &format!("\nthe rollout of {app} v{} continues in the background", rollout.release),
            );
            say(
                Tone::Plain,
                &format!(
                    "  follow it: nodectl status {app} --watch\n  cancel it: nodectl rollout abort {app}"
                ),
            );
            Ok(ExitCode::from(INTERRUPTED))
        }
    }
}

/// Follows the rollout and the watch after it, so that a revert is a failure.
pub async fn follow_through_watch(out: &Out, client: &Client, rollout: &Rollout) -> anyhow::Result<ExitCode> {
    let mut watch = Watch::new(out, client, rollout, Screen::new(out));
    let rolled_out = watch.until_over().await;
    watch.screen.clear();

    let progress = watch.until_unwatched(rolled_out?).await?;
    finish(out, rollout, &progress, &watch.old)
}

/// Waits for the watch after the app's last rollout, without showing progress.
///
/// # Errors
/// The release was reverted, or another deployment interrupted its watch.
pub async fn await_watch(out: &Out, client: &Client, app: &str) -> anyhow::Result<()> {
    let message = StatusRequest { target: app.to_owned(), ..StatusRequest::default() };
    let status = overview::query(client, message).await?.apps.into_iter().next();
    let Some(last) = status.and_then(|status| status.deployment) else { return Ok(()) };

    let rollout = Rollout {
        app: app.to_owned(),
        release: last.release,
        deployment: last.id,
        urls: Vec::new(),
        inside: Vec::new(),
    };
    let mut watch = Watch::new(out, client, &rollout, Screen::Silent);
    let rolled_out = watch.query().await?;
    let ended = watch.until_unwatched(rolled_out).await?.deployment.unwrap_or_default();
    if ended.status() != DeploymentStatus::Reverted {
        return Ok(());
    }
    let text = format!("v{} was reverted: {}", ended.release, crate::output::plain(&ended.message));
    Err(Failure::new(text).hint(format!("nodectl why {app}")).into())
}

/// The end of a rollout that [`follow_among_others`] has followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Done,
    /// It is done, and its instances have already exited with status 0.
    Completed,
    Failed,
}

/// Follows one of several rollouts that run at the same time. A failure is an error, except in JSON.
pub async fn follow_among_others(out: &Out, client: &Client, rollout: &Rollout) -> anyhow::Result<Ending> {
    let app = &rollout.app;
    let shared = Screen::Shared { app: app.clone(), reason: Default::default() };
    let mut watch = Watch::new(out, client, rollout, if out.is_json() { Screen::Silent } else { shared });
    let progress = watch.until_over().await?;

    let status = progress.deployment.as_ref().and_then(|it| DeploymentStatus::try_from(it.status).ok());
    let own = progress.instances.iter().filter(|instance| instance.release == rollout.release);
    let seen: Vec<_> = own.filter_map(|instance| instance.observed.as_ref()).collect();
    let has_completed = !seen.is_empty() && seen.iter().all(|seen| states::has_exited(seen));

    let ending = match status {
        Some(DeploymentStatus::Done) if has_completed => Ending::Completed,
        Some(DeploymentStatus::Done) => Ending::Done,
        _ => Ending::Failed,
    };
    if ending != Ending::Failed && !out.is_json() {
        out.line(format!("{} {app} v{}", out.paint.paint(Tone::Good, "done"), rollout.release))?;
    } else {
        // The caller derives its exit status from the ending.
        let _ = finish(out, rollout, &progress, &watch.old)?;
    }
    Ok(ending)
}

struct Watch<'a> {
    out: &'a Out,
    client: &'a Client,
    rollout: &'a Rollout,
    screen: Screen,
    old: PreviousInstances,
    backoff: Backoff,
    give_up_at_ms: u64,
    has_warned_of_point: bool,
}

impl<'a> Watch<'a> {
    fn new(out: &'a Out, client: &'a Client, rollout: &'a Rollout, screen: Screen) -> Self {
        let mut backoff = if screen.is_drawn() { Backoff::quiet() } else { Backoff::default() };
        // The deploy request succeeded, so reconnect if the connection is lost from now on.
        backoff.succeeded();
        // An initial limit. Each update resets it to a minute past the rollout's deadline, by which time the
        // rollout must have ended.
        let give_up_at_ms = units::now_ms() + 15 * 60_000;
        Self {
            out,
            client,
            rollout,
            screen,
            old: PreviousInstances::default(),
            backoff,
            give_up_at_ms,
            has_warned_of_point: false,
        }
    }

    /// Waits for the rollout to end and returns its final state.
    async fn until_over(&mut self) -> anyhow::Result<DeploymentProgress> {
        loop {
            let lost = match self.once().await {
                Ok(Some(last)) => return Ok(last),
                // The stream ended without a final state: treat it as a lost connection.
                Ok(None) => Status::unavailable("the watch ended early").into(),
                Err(error) => error,
            };

            if units::now_ms() > self.give_up_at_ms {
                return Err(self.give_up(lost));
            }

            self.screen.notice(follow::LOST);
            self.backoff.wait(lost).await?;
        }
    }

    /// Waits until the watch of a finished rollout has ended or reverted it, and returns its state then.
    async fn until_unwatched(
        &mut self,
        mut progress: DeploymentProgress,
    ) -> anyhow::Result<DeploymentProgress> {
        let mut deployment = progress.deployment.clone().unwrap_or_default();
        if deployment.status() != DeploymentStatus::Done || deployment.watch_ms == 0 {
            return Ok(progress);
        }
        if !self.out.is_json() {
            let watch = Span(Duration::from_millis(deployment.watch_ms));
            self.out.note(format!("v{} is rolled out; watching it for {watch}", deployment.release));
        }

        // This machine's clock may differ from the cluster's, so only durations are compared.
        let began = Instant::now();
        let mut observed = Duration::ZERO;
        while deployment.status() == DeploymentStatus::Done {
            // A crash extends the watch, and a revert at its very end takes a moment to commit.
            let length = Duration::from_millis(deployment.watch_ms) + WATCH_POLL_INTERVAL;
            if observed >= length {
                break;
            }
            tokio::time::sleep(WATCH_POLL_INTERVAL).await;

            let asked_after = began.elapsed();
            match self.query().await {
                Ok(latest) => progress = latest,
                Err(lost) if asked_after > length + WATCH_PATIENCE => return Err(self.give_up(lost)),
                Err(lost) => {
                    self.backoff.wait(lost).await?;
                    continue;
                }
            }
            self.backoff.succeeded();
            observed = asked_after;

            let latest = progress.deployment.clone().unwrap_or_default();
            if !latest.warning.is_empty() && latest.warning != deployment.warning {
                show_warning(self.rollout, &latest);
            }
            deployment = latest;
        }

        if let Some(later) = progress.watch_interrupted_by
            && deployment.status() == DeploymentStatus::Done
        {
            let text = format!(
                "v{} was rolled out, but the deployment of v{later} interrupted its watch",
                deployment.release
            );
            return Err(Failure::new(text).hint(format!("nodectl status {}", self.rollout.app)).into());
        }

        // The result must not announce a watch that is over.
        progress.deployment.get_or_insert_default().watch_ms = 0;
        Ok(progress)
    }

    /// The present state of a finished rollout. A server that lags first reports it as running.
    async fn query(&self) -> anyhow::Result<DeploymentProgress> {
        let mut stream =
            self.client.apps().await?.watch_deployment(request(self.message())).await?.into_inner();
        while let Some(progress) = stream.message().await? {
            if progress.over {
                return Ok(progress);
            }
        }
        Err(Status::unavailable("the watch ended early").into())
    }

    fn give_up(&self, lost: anyhow::Error) -> anyhow::Error {
        let app = &self.rollout.app;
        Failure::new(format!("could not keep watching the rollout of {app}: {}", follow::in_words(lost)))
            .hint(format!("nodectl status {app}"))
            .into()
    }

    fn message(&self) -> WatchDeploymentRequest {
        WatchDeploymentRequest {
            tenant: String::new(),
            app: self.rollout.app.clone(),
            deployment: self.rollout.deployment,
        }
    }

    async fn once(&mut self) -> anyhow::Result<Option<DeploymentProgress>> {
        let mut stream = self.client.apps().await?.watch_deployment(self.message()).await?.into_inner();

        let mut waiting_for = String::new();
        loop {
            let Ok(next) = tokio::time::timeout(STALLED_AFTER, stream.message()).await else {
                self.screen.show_stall(&waiting_for);
                continue;
            };
            let Some(progress) = next? else { return Ok(None) };

            waiting_for.clone_from(&progress.waiting_for);
            self.backoff.succeeded();
            self.old.record(&progress);
            if let Some(deployment) = &progress.deployment {
                self.give_up_at_ms = deployment.deadline_at_ms.max(units::now_ms()) + 60_000;
            }

            let missing_point = &progress.restore_point_warning;
            // The plan has it already, if it could be foreseen.
            if !missing_point.is_empty() && !self.has_warned_of_point && !self.out.has_warned(missing_point) {
                self.has_warned_of_point = true;
                self.screen.clear();
                crate::confirm::warn(&[format!("{}: {missing_point}", self.rollout.app)]);
            }
            self.screen.show(&progress);
            if progress.over {
                for conflict in &progress.file_conflicts {
                    self.screen.clear();
                    say(Tone::Warn, &format!("warning: conflict in {}: {conflict}", self.rollout.app));
                }
                if let Some(deployment) = progress.deployment.as_ref().filter(|it| !it.warning.is_empty()) {
                    self.screen.clear();
                    show_warning(self.rollout, deployment);
                }
                return Ok(Some(progress));
            }
            if self.out.is_json() {
                self.out.json_line(&progress_line(&progress))?;
            }
        }
    }
}

fn progress_line(progress: &DeploymentProgress) -> DeployLine {
    let nodes = views::node_names(&progress.nodes);
    let deployment = progress.deployment.clone().unwrap_or_default();
    let zone = |(zone, (ready, instances))| (zone, views::ZoneProgress { ready, instances });
    DeployLine::Progress {
        app: deployment.app.clone().unwrap_or_default().app,
        release: deployment.release,
        status: states::deployment_status(deployment.status),
        stage: states::stage(deployment.stage),
        paused: deployment.paused_at_ms.is_some(),
        waiting_for: progress.waiting_for.clone(),
        zones: zones(progress).into_iter().map(zone).collect(),
        instances: progress.instances.iter().map(|instance| views::Instance::new(instance, &nodes)).collect(),
    }
}

impl Rollout {
    /// Prints the app's URLs and internal addresses.
    pub fn show_places(&self, out: &Out) -> anyhow::Result<()> {
        for url in &self.urls {
            out.line(format!("  {url}"))?;
        }
        for name in &self.inside {
            out.line(format!("  {name} (inside containers)"))?;
        }
        Ok(())
    }

    pub fn result_line(
        &self,
        status: &'static str,
        serving: Option<u64>,
        message: String,
        duration_ms: Option<u64>,
        log_tail: Vec<String>,
    ) -> DeployLine {
        DeployLine::Result {
            app: self.app.clone(),
            release: self.release,
            deployment: self.deployment,
            status,
            serving,
            message,
            duration_ms,
            urls: self.urls.clone(),
            inside: self.inside.clone(),
            log_tail,
        }
    }
}
