//! The steps of a planned stop: drain the requests, run `pre_stop`, signal, and stop the sidecars.
//!
//! Requests may take their route's timeout, and streams only the shorter drain time.
//!
//! A stop is *urgent* if the replacement cannot start beside the instance, or no other instance serves meanwhile.
//! It still waits for the proxy's requests and downloads, but not for endless streams. On other connections the two
//! look alike, so it waits only for a first response.

use super::{Containers, Gate, busy, requests};
use nodectl_model::app::StopPolicy;
use nodectl_model::ids::InstanceId;
use nodectl_model::project::Assignment;
use nodectl_model::reason::{KILLED_AFTER_GRACE, Reason};
use nodectl_model::syntax::quantity::Span;
use nodectl_runtime::network::incoming::Incoming;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time for a signalled app to close its own streams. Many servers wait for them instead, until they are killed.
const STREAM_GRACE: Duration = Duration::from_secs(1);
/// The wait for a connection that may be an endless stream. Visitors wait meanwhile, so this is well below the time for
/// which the proxy queues them.
const STREAM_WAIT_MAX: Duration = Duration::from_secs(5);
/// Each listing walks the host's whole table of connections.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Stop<'a, C, G> {
    pub containers: &'a C,
    pub gate: &'a G,
    pub instance: InstanceId,
    pub attempt: u32,
    /// `None` if the cluster no longer lists the instance.
    pub assignment: Option<Assignment>,
    pub drain_deadline: Instant,
}

impl<C: Containers, G: Gate> Stop<'_, C, G> {
    /// Returns when the container is gone, with the failure of `pre_stop` and the need for a kill, for users.
    pub async fn run(&self, policy: &StopPolicy) -> Option<String> {
        tokio::select! {
            biased;
            () = self.until_urgent() => self.drain_urgently().await,
            () = self.drain() => {}
        }
        let failure = self.containers.pre_stop(self.instance, self.attempt, policy).await;

        let signalled_at = Instant::now();
        let mut stopping = std::pin::pin!(self.containers.stop(self.instance, self.attempt, policy));
        tokio::select! {
            () = &mut stopping => {}
            () = self.end_streams_if_urgent() => stopping.await,
        }

        let was_killed = !policy.grace.is_zero() && signalled_at.elapsed() >= policy.grace;
        self.containers.stop_sidecars(self.instance).await;

        let is_of_project =
            self.assignment.as_ref().is_some_and(|it| it.release.spec.project_name().is_some());
        let kill = was_killed.then(|| kill_message(policy.grace, is_of_project));
        failure.into_iter().chain(kill).reduce(|failure, kill| format!("{failure}; {kill}"))
    }

    /// The assignment does not show the next release's strategy, but `recreate` leaves the process unserved.
    async fn until_urgent(&self) {
        let Some(assignment) = &self.assignment else { return std::future::pending().await };
        let blocks_replacement = assignment.process().is_some_and(|process| process.stops_first())
            || assignment.instance.cause.reason.has(Reason::MakesRoom);
        if !blocks_replacement {
            self.gate.until_unserved(&assignment.instance.process_key()).await;
        }
    }

    async fn drain(&self) {
        let closed_at = Instant::now();
        self.gate.close(self.instance, self.attempt, self.time_left()).await;
        let Some(assignment) = self.assignment.as_ref().filter(|it| busy::serves_http(it)) else {
            let is_request = |it: &Incoming| it.sent_bytes > 0 || requests::is_first_request(it);
            return self
                .await_connections(self.drain_deadline, requests::awaits_first_response, is_request)
                .await;
        };
        self.await_connections(self.drain_deadline, requests::is_active, |it| !requests::is_one_way(it))
            .await;

        let deadline = closed_at + busy::request_timeout(assignment);
        // The proxy's timer may end a moment early.
        let has_run_out = self.time_left() < POLL_INTERVAL;
        if has_run_out && Instant::now() < deadline {
            self.gate.close_ignoring_streams(self.instance, self.attempt, deadline - Instant::now()).await;
            self.await_connections(deadline, requests::awaits_first_response, requests::is_first_request)
                .await;
        }
    }

    async fn drain_urgently(&self) {
        self.gate.close_ignoring_streams(self.instance, self.attempt, self.time_left()).await;
        if self.assignment.as_ref().is_some_and(busy::is_only_tcp) {
            self.await_connections(self.drain_deadline, requests::awaits_first_response, |_| false).await;
        } else {
            self.await_connections(
                self.drain_deadline,
                requests::awaits_first_response,
                requests::is_first_request,
            )
            .await;
        }
    }

    /// Waits for the present requests that the proxy cannot see. A connection gets [`STREAM_WAIT_MAX`] from the last
    /// moment at which it was clearly a request. A managed database ends its sessions itself.
    async fn await_connections(
        &self,
        deadline: Instant,
        is_awaited: fn(&Incoming) -> bool,
        is_request: fn(&Incoming) -> bool,
    ) {
        if self.assignment.as_ref().and_then(Assignment::process).is_none_or(|it| it.is_database_server()) {
            return;
        }

        let mut awaited = self.containers.connections(self.instance, self.attempt).await;
        awaited.retain(is_awaited);
        let mut last_request = Instant::now();
        while !awaited.is_empty() && Instant::now() < deadline && last_request.elapsed() < STREAM_WAIT_MAX {
            sleep(POLL_INTERVAL).await;
            let open = self.containers.connections(self.instance, self.attempt).await;
            let open: BTreeMap<u64, Incoming> = open.into_iter().map(|it| (it.id, it)).collect();
            awaited
                .retain(|earlier| open.get(&earlier.id).is_some_and(|now| requests::continues(earlier, now)));
            if awaited.iter().filter_map(|earlier| open.get(&earlier.id)).any(is_request) {
                last_request = Instant::now();
            }
        }
    }

    async fn end_streams_if_urgent(&self) {
        sleep(STREAM_GRACE).await;
        self.until_urgent().await;
        self.gate.end_streams(self.instance, self.attempt).await;
    }

    fn time_left(&self) -> Duration {
        self.drain_deadline.saturating_duration_since(Instant::now())
    }
}

/// Names the keys of the file that the app comes from.
fn kill_message(grace: Duration, is_of_project: bool) -> String {
    let settings = match is_of_project {
        true => "set `init: true`, or raise stop_grace_period in the Compose file",
        false => "set init = true, or raise stop.grace",
    };
    format!("{KILLED_AFTER_GRACE} {} after the stop signal; handle that signal, {settings}", Span(grace))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_kill_names_the_keys_of_the_apps_own_file() {
        let message = |is_of_project| super::kill_message(std::time::Duration::from_secs(10), is_of_project);
        assert!(message(false).ends_with("set init = true, or raise stop.grace"));
        assert!(message(true).ends_with("raise stop_grace_period in the Compose file"));
    }
}
