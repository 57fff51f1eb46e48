//! Follows one database: polls its members, and proposes one change at a time.

use super::{Members, conditions, regrowth, relocation, replacement};
use crate::store::Store;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::database::failover::{ASYNCHRONOUS_REPORT_LIFETIME, Decider, REPORT_LIFETIME};
use nodectl_model::database::manifest::Size;
use nodectl_model::database::protocol::{Directive, Report, directive};
use nodectl_model::database::roles::Phase;
use nodectl_model::database::{Change, Database};
use nodectl_model::ids::{AppKey, InstanceId};
use nodectl_model::instance::Instance;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// One member that serves has no standby to fail over to.
const SINGLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// While clients wait, each step of the protocol costs up to one interval.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After a change; a step that takes longer is a long one.
const FAST_POLL_PERIOD: Duration = Duration::from_secs(3);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
const AUTHOR: &str = "controller";

struct Supervisor<'a> {
    store: &'a dyn Store,
    members: &'a dyn Members,
    decider: Decider,
    polls: BTreeMap<InstanceId, Poll>,
    exchanges: FuturesUnordered<BoxFuture<'a, (InstanceId, Option<Report>)>>,
    /// At most one. The members are polled meanwhile, or a slow commit would make them look silent.
    proposals: FuturesUnordered<BoxFuture<'a, ()>>,
    started_at: Instant,
    /// The record's last change, and when it was first seen.
    changed: (u64, Instant),
}

/// The exchanges with one instance.
#[derive(Default)]
struct Poll {
    is_in_flight: bool,
    /// The end of the last exchange, and its report.
    last: Option<(Instant, Option<Report>)>,
}

/// Returns the database's id once it is gone, or has no roles any more.
pub(super) async fn run(store: &dyn Store, members: &dyn Members, key: AppKey, id: String) -> String {
    let mut supervisor = Supervisor::new(store, members);
    loop {
        let state = store.view().state;
        let Some(database) = state.database_with_roles(&key).filter(|database| database.id == id).cloned()
        else {
            tracing::info!(
                database = key.qualified(),
                "the database has no roles any more; ending its supervision"
            );
            return id;
        };

        let interval = if state.app(&key).is_some_and(|app| !app.stopped && !app.removing) {
            supervisor.step(&state, &database)
        } else {
            supervisor = Supervisor::new(store, members);
            POLL_INTERVAL
        };
        drop(state);
        supervisor.wait(interval).await;
    }
}

impl<'a> Supervisor<'a> {
    fn new(store: &'a dyn Store, members: &'a dyn Members) -> Self {
        Self {
            store,
            members,
            decider: Decider::default(),
            polls: BTreeMap::new(),
            exchanges: FuturesUnordered::new(),
            proposals: FuturesUnordered::new(),
            started_at: Instant::now(),
            changed: (0, Instant::now()),
        }
    }

    /// Returns the time until the next step is due.
    fn step(&mut self, state: &ClusterState, database: &Database) -> Duration {
        if self.changed.0 != database.modified {
            self.changed = (database.modified, Instant::now());
        }
        let interval = match database.roles.phase {
            Phase::Serving if database.members == 1 && !database.is_asynchronous() => SINGLE_POLL_INTERVAL,
            Phase::Serving => POLL_INTERVAL,
            _ if self.changed.1.elapsed() < FAST_POLL_PERIOD => FAST_POLL_INTERVAL,
            _ => POLL_INTERVAL,
        };
        let (reports, next_poll) = self.poll(state, database, interval);

        // A new leader must not take members for silent before it has asked them.
        let has_asked = self.polls.values().all(|poll| poll.last.is_some())
            || self.started_at.elapsed() >= report_lifetime(database);
        if has_asked && self.proposals.is_empty() {
            self.decide(state, database, reports);
        }
        next_poll
    }

    /// Starts the exchanges that are due. Returns the current reports by slot, and the time until the next exchange.
    fn poll(
        &mut self,
        state: &ClusterState,
        database: &Database,
        interval: Duration,
    ) -> (BTreeMap<u32, Report>, Duration) {
        let instances = state.member_instances(database);
        self.polls.retain(|id, _| instances.values().any(|instance| instance.id == *id));

        let (mut reports, mut next_poll) = (BTreeMap::new(), interval);
        for (slot, instance) in instances {
            let poll = self.polls.entry(instance.id).or_default();
            if let Some((at, Some(report))) = &poll.last
                && at.elapsed() < report_lifetime(database)
            {
                reports.insert(slot, report.clone());
            }
            if poll.is_in_flight {
                continue;
            }

            let is_up_to_date = |at: &Instant| *at >= self.changed.1;
            let last_at = poll.last.as_ref().map(|(at, _)| *at).filter(is_up_to_date);
            let due_in = last_at.map_or(Duration::ZERO, |at| interval.saturating_sub(at.elapsed()));
            if !due_in.is_zero() {
                next_poll = next_poll.min(due_in);
            } else if let Some(directive) = full_directive(state, database, instance) {
                let (members, instance) = (self.members, instance.clone());
                poll.is_in_flight = true;
                self.exchanges.push(Box::pin(async move {
                    (instance.id, members.exchange(&instance, &directive).await)
                }));
            }
        }
        (reports, next_poll)
    }

    fn decide(&mut self, state: &ClusterState, database: &Database, reports: BTreeMap<u32, Report>) {
        let inputs = super::inputs(state, database, reports, self.started_at.elapsed());
        let action = match self.decider.decide(&inputs) {
            Some(decision) => {
                let (name, roles, event) = (database.key.qualified(), decision.roles, decision.event);
                tracing::info!(database = name, phase = ?roles.phase, version = ?roles.version, event, "changing roles");
                let change = Change::SetRoles { roles: Box::new(roles), modified: database.modified, event };
                Some(change.of(&database.key, Vec::new()))
            }
            None => conditions::plan(state, database, &inputs)
                .or_else(|| relocation::plan(state, database, &inputs, self.changed.1.elapsed()))
                .or_else(|| replacement::plan(state, database, &inputs, self.store.now()))
                .or_else(|| regrowth::plan(state, database)),
        };

        if let Some(action) = action {
            self.proposals.push(Box::pin(propose(self.store, action)));
        }
    }

    async fn wait(&mut self, timeout: Duration) {
        tokio::select! {
            Some((id, report)) = self.exchanges.next() => {
                if let Some(poll) = self.polls.get_mut(&id) {
                    *poll = Poll { is_in_flight: false, last: Some((Instant::now(), report)) };
                }
            }
            Some(()) = self.proposals.next() => {}
            () = tokio::time::sleep(timeout) => {}
        }
    }
}

fn report_lifetime(database: &Database) -> Duration {
    if database.is_asynchronous() { ASYNCHRONOUS_REPORT_LIFETIME } else { REPORT_LIFETIME }
}

fn full_directive(state: &ClusterState, database: &Database, instance: &Instance) -> Option<Directive> {
    let size = state.release(&instance.app, instance.release).and_then(|release| Size::of(&release.spec));
    Some(Directive {
        parameters: state.database_parameters(database).map(|parameters| parameters.current),
        memory_bytes: size.map(|size| size.memory_bytes),
        ..directive(state, instance)?
    })
}

/// A proposal that fails or is applied late does no harm, because it names the record that it was decided on.
async fn propose(store: &dyn Store, action: Action) {
    let error = match tokio::time::timeout(PROPOSE_TIMEOUT, store.propose(AUTHOR, action)).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    tracing::debug!(error, "could not change a database's members");
    tokio::time::sleep(POLL_INTERVAL).await;
}
