//! Sends the latest status report of each instance to the cluster, one batch at a time, retrying
//! until accepted. Local consumers see reports immediately.

use super::StatusSink;
use nodectl_model::command::Report;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::Observed;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// Leader failover takes a second or two, and retrying this often is cheap.
pub const RETRY_EVERY: Duration = Duration::from_millis(250);

/// Pending and sent reports. Free of I/O, so the simulator uses it too.
#[derive(Default)]
pub struct Queue {
    waiting: BTreeMap<InstanceId, Observed>,
    /// The (attempt, step) last sent for each instance, to suppress duplicates.
    taken: BTreeMap<InstanceId, (u32, u32)>,
    in_flight: bool,
}

impl Queue {
    /// Queues a report unless it was already sent. Returns whether it was queued.
    pub fn put(&mut self, instance: InstanceId, observed: Observed) -> bool {
        let version = (observed.attempt, observed.step);
        if self.taken.get(&instance).is_some_and(|taken| *taken >= version) {
            return false;
        }
        self.waiting.insert(instance, observed);
        true
    }

    pub fn forget(&mut self, instance: InstanceId) {
        self.waiting.remove(&instance);
        self.taken.remove(&instance);
    }

    /// Whether the cluster has accepted every queued report.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && !self.in_flight
    }

    /// Returns the next batch, which is empty while another is in flight.
    pub fn take(&mut self) -> Vec<Report> {
        if self.in_flight {
            return Vec::new();
        }

        let waiting = std::mem::take(&mut self.waiting);
        let mut reports = Vec::with_capacity(waiting.len());
        for (instance, observed) in waiting {
            self.taken.insert(instance, (observed.attempt, observed.step));
            reports.push(Report { instance, observed });
        }

        self.in_flight = !reports.is_empty();
        reports
    }

    /// Marks the in-flight batch as accepted by the cluster.
    pub fn carried(&mut self) {
        self.in_flight = false;
    }
}

/// The part of an instance's status that the local proxy needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sighting {
    pub attempt: u32,
    pub step: u32,
    pub ready: bool,
    pub address: Option<SocketAddr>,
}

pub type Sightings = BTreeMap<InstanceId, Sighting>;

#[derive(Clone, Default)]
pub struct Reporter {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Notify,
    seen: watch::Sender<Sightings>,
}

impl Reporter {
    pub fn put(&self, instance: InstanceId, observed: Observed) {
        let Observed { attempt, step, address, .. } = observed;
        // Only the cluster knows whether a busy instance is the last of its process, so the cluster unroutes it.
        let ready = observed.ready || observed.is_busy();
        let sighting = Sighting { attempt, step, ready, address };
        self.shared.seen.send_if_modified(|seen| seen.insert(instance, sighting.clone()) != Some(sighting));
        if self.queue().put(instance, observed) {
            self.shared.wake.notify_one();
        }
    }

    pub fn forget(&self, instance: InstanceId) {
        self.shared.seen.send_if_modified(|seen| seen.remove(&instance).is_some());
        self.queue().forget(instance);
    }

    pub fn seen(&self) -> watch::Receiver<Sightings> {
        self.shared.seen.subscribe()
    }

    pub fn is_idle(&self) -> bool {
        self.queue().is_idle()
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.shared.queue.lock().expect("no panic while it is held")
    }

    /// Sends reports until its task is dropped.
    pub async fn run(self, sink: impl StatusSink) {
        loop {
            let reports = self.queue().take();
            if reports.is_empty() {
                self.shared.wake.notified().await;
                continue;
            }
            while let Err(error) = sink.report(reports.clone()).await {
                tracing::debug!(%error, "could not send status reports; retrying");
                tokio::time::sleep(RETRY_EVERY).await;
            }
            self.queue().carried();
        }
    }
}
