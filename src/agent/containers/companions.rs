//! Runs the other services of a project beside the instance of a drill, which may need them to start.

use super::{Scratch, ScratchError, ScratchOutcome};
use nodectl_base::background::blocking;
use nodectl_runtime::network::private;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The order of the services is unknown, so each is tried again as the others come up.
const HEAD_START: Duration = Duration::from_secs(3);
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// Time for a database to recover from its log.
const COMPANION_WAIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Scratch {
    /// Only this instance decides the outcome. Must be polled to completion.
    pub(crate) async fn run_with(
        mut self,
        mut others: Vec<Scratch>,
        cancel: &CancellationToken,
    ) -> Result<ScratchOutcome, ScratchError> {
        if !others.is_empty() {
            self.connect(&mut others).await?;
        }
        let health: Vec<AtomicBool> = others.iter().map(|_| AtomicBool::new(false)).collect();
        let stop = cancel.child_token();
        let mut companions = Vec::new();
        for (other, is_healthy) in others.iter().zip(&health) {
            companions.push(other.keep_running(is_healthy, &stop));
        }

        let checked = async {
            let result = Box::pin(self.check(&health, cancel)).await;
            stop.cancel();
            result
        };
        tokio::join!(checked, futures_util::future::join_all(companions)).0
    }

    async fn connect(&mut self, others: &mut [Scratch]) -> Result<(), ScratchError> {
        let count = others.len() + 1;
        let ports = blocking(move || private::create(count), std::io::Error::other)
            .await
            .map_err(|source| ScratchError::Io { operation: "create a private network", source })?;

        let mut all: Vec<&mut Scratch> = others.iter_mut().collect();
        all.insert(0, self);
        let mut peers = Vec::new();
        for (scratch, port) in all.iter().zip(&ports) {
            let names = scratch.assignment.release.spec.network.project.iter().flat_map(|it| &it.names);
            peers.extend(names.map(|name| (IpAddr::from(port.address()), name.clone())));
        }
        for (index, (scratch, port)) in all.into_iter().zip(ports).enumerate() {
            scratch.name = scratch.name.replace('.', &format!("-{index}."));
            scratch.port = Some(port);
            scratch.peers.clone_from(&peers);
        }
        Ok(())
    }

    async fn check(
        &self,
        health: &[AtomicBool],
        cancel: &CancellationToken,
    ) -> Result<ScratchOutcome, ScratchError> {
        let mut healthy = await_healthy(health, health.len(), HEAD_START, cancel).await;
        loop {
            let outcome = self.host.run_scratch(self, None, cancel).await?;
            if outcome.failure.is_none() || healthy == health.len() {
                return Ok(outcome);
            }
            let before = healthy;
            healthy = await_healthy(health, before + 1, COMPANION_WAIT, cancel).await;
            if healthy <= before {
                return Ok(outcome);
            }
        }
    }

    async fn keep_running(&self, is_healthy: &AtomicBool, stop: &CancellationToken) {
        while !stop.is_cancelled() {
            if let Err(reason) = self.host.run_scratch(self, Some(is_healthy), stop).await {
                tracing::debug!(app = %self.assignment.instance.app, %reason, "a companion of a drill has ended");
                return;
            }
            stop.run_until_cancelled(tokio::time::sleep(RESTART_DELAY)).await;
        }
    }
}

/// Returns the number of healthy companions, once it is `wanted` or the time is up.
async fn await_healthy(
    health: &[AtomicBool],
    wanted: usize,
    limit: Duration,
    cancel: &CancellationToken,
) -> usize {
    let began = Instant::now();
    loop {
        let count = health.iter().filter(|it| it.load(Ordering::Relaxed)).count();
        if count >= wanted || began.elapsed() >= limit || cancel.is_cancelled() {
            return count;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
