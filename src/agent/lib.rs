//! Makes this host match its assignments: starts, probes, restarts and stops instances, and
//! reports what it sees. It reads a watch of assignments and writes to a sink of reports; it
//! knows neither Raft nor the API, and keeps running without either.
//!
//! `answer.rs` interprets health check responses, `track.rs` holds per-instance state, `step.rs` decides,
//! `engine.rs` combines the two, `run.rs` performs the effects, and `containers.rs` wraps the runtime and the
//! image store. `engine`, `step`, `track` and the report queue are public for the simulator, which performs
//! the effects itself.

mod activity;
mod answer;
mod busy;
mod check;
pub mod containers;
pub mod disk;
pub mod engine;
mod front_page;
mod grpc_check;
pub mod layers;
pub mod leases;
pub mod probe;
pub mod redact;
pub mod reporter;
mod requests;
mod run;
pub mod scaling;
pub mod step;
mod stop;
pub mod task;
#[cfg(test)]
mod tests;
pub mod track;
mod visitor;
pub mod volumes;

pub use activity::Activity;
pub use answer::Answer;
pub use run::{Agent, Config, acted, spawn};

use nodectl_model::app::front_page::{FrontPage, PageOutcome};
use nodectl_model::app::sidecar::SidecarStatus;
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::app::volume::layer_files::KeptLayer;
use nodectl_model::app::{Health, StopPolicy};
use nodectl_model::command::Report;
use nodectl_model::ids::{InstanceId, ProcessKey};
use nodectl_model::instance::Exit;
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::routes::counted::Unanswered;
use nodectl_runtime::network::incoming::Incoming;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::sync::watch;

/// A container that was found running when the agent came up.
#[derive(Clone, Debug)]
pub struct Adopted {
    pub instance: InstanceId,
    pub attempt: u32,
    pub ip: Option<IpAddr>,
}

/// An attempt that exited on its own and has been cleaned up.
#[derive(Clone, Debug)]
pub struct Ended {
    pub instance: InstanceId,
    pub attempt: u32,
    pub exit: Exit,
    pub log_tail: Vec<String>,
}

/// The status of the sidecars of each instance that has any on this node.
pub type Sidecars = BTreeMap<InstanceId, Vec<SidecarStatus>>;

/// The agent's operations on this host's containers. Each is complete when it returns.
pub trait Containers: Send + Sync + 'static {
    /// Fetches, unpacks, creates and starts. Leaves nothing behind on an error, except sidecars.
    fn start(
        &self,
        assignment: &Assignment,
        attempt: u32,
    ) -> impl Future<Output = Result<Option<SocketAddr>, String>> + Send;
    /// Signals, waits, kills and removes. An unknown attempt counts as stopped.
    fn stop(
        &self,
        instance: InstanceId,
        attempt: u32,
        policy: &StopPolicy,
    ) -> impl Future<Output = ()> + Send;
    /// Stops the instance's sidecars, which outlast its attempts.
    fn stop_sidecars(&self, _instance: InstanceId) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
    fn sidecars(&self) -> watch::Receiver<Sidecars> {
        watch::channel(Sidecars::new()).1
    }
    /// Called with the current view before each step.
    fn follow(&self, _assigned: &Assignments) {}
    /// Runs the attempt's `pre_stop` command within its time limit, unless it has none or it has run. Returns
    /// its failure, for users.
    fn pre_stop(
        &self,
        instance: InstanceId,
        attempt: u32,
        policy: &StopPolicy,
    ) -> impl Future<Output = Option<String>> + Send;
    /// Kills immediately. The exit is reported like any other, and the users of an `exec` get the `reason`.
    fn kill(&self, instance: InstanceId, attempt: u32, reason: String) -> impl Future<Output = ()> + Send;
    /// The last lines that the attempt has logged, oldest first.
    fn last_words(&self, instance: InstanceId, attempt: u32) -> Vec<String>;
    /// Runs the instance's uptests up to the first failure. `None`: the instance or the node stopped.
    fn uptest(&self, assignment: &Assignment) -> impl Future<Output = Option<Vec<UptestResult>>> + Send;
    /// Runs one health check, bounded by its timeout.
    fn probe(
        &self,
        instance: InstanceId,
        attempt: u32,
        address: Option<SocketAddr>,
        health: &Health,
    ) -> impl Future<Output = Answer> + Send;
    /// Sends the attempt a visitor's `GET /`. The caller sets the deadline.
    fn request_page(
        &self,
        instance: InstanceId,
        attempt: u32,
        address: SocketAddr,
        page: &FrontPage,
    ) -> impl Future<Output = PageOutcome> + Send;
    /// Whether [`Self::request_page`] has had an HTTP response from the attempt.
    fn has_answered(&self, instance: InstanceId, attempt: u32) -> bool;
    /// The IP address of the attempt's container, while it has one.
    fn ip(&self, instance: InstanceId, attempt: u32) -> Option<IpAddr>;
    /// Called before each report that the attempt is ready. The first call ends its start-up.
    fn note_ready(&self, assignment: &Assignment, attempt: u32);
    /// The kept layers that belong in the instance's reports.
    fn kept_layers(&self, instance: InstanceId) -> Vec<KeptLayer>;
    /// The TCP connections that the attempt serves; empty if they cannot be listed.
    fn connections(&self, instance: InstanceId, attempt: u32) -> impl Future<Output = Vec<Incoming>> + Send;
    /// The attempt's signs of work; none if it has ended.
    fn activity(&self, instance: InstanceId, attempt: u32) -> Activity;
    /// The end of the instance's latest pause for a backup, which is in the future while it lasts.
    fn paused_until(&self, instance: InstanceId) -> Option<std::time::Instant>;
}

/// The proxy's admission gate: an attempt receives requests until its gate is closed.
pub trait Gate: Send + Sync + 'static {
    /// Stops admitting requests, and returns when those in flight finish or after `drain`.
    fn close(&self, instance: InstanceId, attempt: u32, drain: Duration) -> impl Future<Output = ()> + Send;
    /// As [`Self::close`], but does not wait for WebSockets and event streams.
    fn close_ignoring_streams(
        &self,
        instance: InstanceId,
        attempt: u32,
        drain: Duration,
    ) -> impl Future<Output = ()> + Send;
    /// Ends the attempt's WebSockets and event streams.
    fn end_streams(&self, instance: InstanceId, attempt: u32) -> impl Future<Output = ()> + Send;
    /// Returns once the process has stopping instances but none that takes requests, or its app is removed.
    fn until_unserved(&self, process: &ProcessKey) -> impl Future<Output = ()> + Send;
    /// Whether the attempt has requests in flight. `None` if that is unknown, as it is outside of routing.
    fn has_requests(&self, instance: InstanceId, attempt: u32) -> impl Future<Output = Option<bool>> + Send;
    /// `None` if the attempt has sent a response since its last request.
    fn unanswered(
        &self,
        instance: InstanceId,
        attempt: u32,
    ) -> impl Future<Output = Option<Unanswered>> + Send;
    /// Whether the attempt has sent part of a long response within `period`.
    fn has_streamed(
        &self,
        instance: InstanceId,
        attempt: u32,
        period: Duration,
    ) -> impl Future<Output = bool> + Send;
}

/// The destination of status reports.
pub trait StatusSink: Send + Sync + 'static {
    fn report(&self, reports: Vec<Report>) -> impl Future<Output = Result<(), String>> + Send;
}
