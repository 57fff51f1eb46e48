//! Proposes commands locally or through the leader, retrying on the next leader if the outcome is
//! unknown. Idempotency keys (`model/idempotency.rs`) ensure they are applied once.

use super::batch::{self, ProposalResult};
use super::error::ProposeError;
use super::forward::{self, Forwarded};
use super::handle::{Handle, fatal};
use super::types::{Encoded, Response, TypeConfig};
use bytes::Bytes;
use futures_util::StreamExt;
use nodectl_base::clock;
use nodectl_base::telemetry::figures;
use nodectl_model::cluster::features;
use nodectl_model::command::{Action, Command, Outcome, Rejection, Reply};
use nodectl_model::idempotency::Call;
use nodectl_proto::{levels, v1};
use openraft::error::{ClientWriteError, RaftError};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Maximum size of an encoded command. A manifest with a megabyte of environment fits.
pub const COMMAND_BYTES_MAX: usize = 3 << 19;

/// How long a leader waits for a quorum to commit a change.
const COMMIT_PATIENCE: Duration = Duration::from_secs(5);

/// This server's calls in flight.
pub(super) struct Calls {
    /// A random id for this run of the server.
    caller: u64,
    numbers: Mutex<Numbers>,
}

#[derive(Default)]
struct Numbers {
    last: u64,
    open: BTreeSet<u64>,
}

impl Default for Calls {
    fn default() -> Self {
        Self { caller: clock::random_u64(), numbers: Mutex::default() }
    }
}

/// Registers a call until it is dropped.
struct PendingCall<'a> {
    calls: &'a Calls,
    name: Call,
}

impl Calls {
    fn begin(&self) -> PendingCall<'_> {
        let mut numbers = self.numbers.lock().expect("no panic while the list is locked");
        numbers.last += 1;
        let number = numbers.last;
        numbers.open.insert(number);
        let settled = numbers.open.first().copied().unwrap_or(number);
        PendingCall { calls: self, name: Call { caller: self.caller, number, settled } }
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if let Ok(mut numbers) = self.calls.numbers.lock() {
            numbers.open.remove(&self.name.number);
        }
    }
}

impl Handle {
    /// Proposes a change, here or at the leader, and waits until it is durable, committed and
    /// applied here.
    ///
    /// # Errors
    /// See [`ProposeError`].
    ///
    /// # Cancel safety
    /// If cancelled, the change may or may not be applied.
    pub async fn propose(&self, by: &str, action: Action) -> Result<Reply, ProposeError> {
        Ok(self.propose_outcome(by, action).await?.into_result()?)
    }

    /// Like [`Handle::propose`], but returns the full outcome, which includes any rejection.
    ///
    /// # Errors
    /// See [`ProposeError`]; `Rejected` only if the command needs an unreadable record.
    pub async fn propose_outcome(&self, by: &str, action: Action) -> Result<Outcome, ProposeError> {
        self.propose_command(Command::new(self.now(), by, action)).await
    }

    /// Like [`Handle::propose_outcome`], for a command that is built already.
    pub async fn propose_command(&self, command: Command) -> Result<Outcome, ProposeError> {
        let call = self.inner.calls.begin();
        let command = self.encode(&call, command)?;
        self.inner.hub.recorders.register(call.name);
        let give_up = self.give_up();
        let known = |outcome: Outcome| match outcome.reply {
            Reply::Forgotten => Err(ProposeError::Unknown),
            _ => Ok(outcome),
        };

        // Whether an attempt may have been written. If so, any later failure is reported as `Unknown`.
        let mut is_unknown = false;
        loop {
            let leader = *self.inner.leader.borrow();
            let failed = match batch::carry(self, &command).await {
                Ok((_, outcome)) => {
                    self.answered();
                    return known(outcome);
                }
                Err(failed) => failed,
            };
            if let Some(message) = self.full_disk_message() {
                return Err(ProposeError::Storage(message));
            }
            is_unknown |= failed == ProposeError::Unknown;

            let may_come = is_unknown || matches!(failed, ProposeError::NoLeader { .. });
            let has_new_leader = self.inner.leader.borrow().is_some_and(|now| Some(now) != leader);
            if may_come && has_new_leader && tokio::time::Instant::now() < give_up {
                continue;
            }
            if !may_come || self.wait_for_leader_change(give_up).await.is_err() {
                return Err(if is_unknown { ProposeError::Unknown } else { failed });
            }
        }
    }

    /// Proposes locally and never forwards. For a leader's own decisions, which the next leader would reach
    /// independently.
    ///
    /// # Errors
    /// See [`ProposeError`]. There are no retries.
    pub async fn propose_as_leader(&self, by: &str, action: Action) -> Result<Reply, ProposeError> {
        let call = self.inner.calls.begin();
        let command = self.encode(&call, Command::new(self.now(), by, action))?;
        let proposed = self.propose_all_here(vec![command]).await.pop().unwrap_or(Err(ProposeError::Unknown));
        let (_, outcome) = proposed?;
        Ok(outcome.into_result()?)
    }

    fn encode(&self, call: &PendingCall<'_>, command: Command) -> Result<Encoded, ProposeError> {
        let view = self.shared_view();
        view.state.check_floor(&command.action).map_err(ProposeError::FeatureLevel)?;
        view.state.check_records(&command.action).map_err(Rejection::from)?;

        let command = Encoded::new(&Command { call: Some(call.name), ..command });
        if command.len() > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge {
                size_bytes: command.len() as u64,
                limit_bytes: COMMAND_BYTES_MAX as u64,
            });
        }
        self.check_feature_level(&command)?;
        Ok(command)
    }

    /// Runs before forwarding, because the leader may be the outdated server. The level never falls,
    /// so a stale view can only refuse too much.
    fn check_feature_level(&self, command: &Encoded) -> Result<(), ProposeError> {
        let view = self.shared_view();
        let state = &view.state;
        if state.feature_level < features::NEWEST
            && let Some(member) = levels::first_above(command.bytes(), state.feature_level.max(1))
        {
            state
                .require_level(member.level, &format!("this change ({})", member.name))
                .map_err(ProposeError::FeatureLevel)?;
        }
        Ok(())
    }

    /// Proposes locally or forwards to the leader. Returns one result per command, in order.
    pub(super) async fn propose_all(&self, commands: Vec<Encoded>) -> Vec<ProposalResult> {
        if self.other_leader().is_none() {
            let here = self.propose_all_here(commands.clone()).await;
            let is_elsewhere = here.iter().all(|one| matches!(one, Err(ProposeError::NoLeader { .. })));
            if !is_elsewhere {
                return here;
            }
        }

        let Some(leader) = self.other_leader() else {
            return vec![Err(ProposeError::NoLeader { leader: None }); commands.len()];
        };

        let many = commands.len();
        let bytes = commands.into_iter().map(|command| command.bytes().clone()).collect();
        let response = forward::propose(self, &leader, bytes).await;

        let failed = |failed: Forwarded| match failed {
            Forwarded::Failed(error) => error,
            Forwarded::Unknown => ProposeError::Unknown,
            Forwarded::NotLeader => ProposeError::NoLeader { leader: Some(leader.raft_id) },
        };
        match response {
            Ok(results) => results.into_iter().map(|result| result.map_err(failed)).collect(),
            Err(error) => vec![Err(failed(error)); many],
        }
    }

    /// Proposes locally if this server leads, with one message to Raft and one append.
    async fn propose_all_here(&self, mut commands: Vec<Encoded>) -> Vec<ProposalResult> {
        let many = commands.len();
        if let Err(missing) = self.check_quorum() {
            return vec![Err(ProposeError::NoQuorum { missing }); many];
        }

        self.wait_for_time().await;
        commands.iter_mut().for_each(|command| self.restamp(command));

        let began = Instant::now();
        let give_up = tokio::time::Instant::now() + COMMIT_PATIENCE;
        let mut results = Vec::with_capacity(many);
        match tokio::time::timeout_at(give_up, self.engine().client_write_many(commands, Default::default()))
            .await
        {
            Ok(Ok(mut written)) => {
                while let Ok(Some(next)) = tokio::time::timeout_at(give_up, written.next()).await {
                    let next =
                        next.map_err(RaftError::Fatal).and_then(|next| next.map_err(RaftError::APIError));
                    let next = next.map_err(propose_error);
                    results.push(next.and_then(|next| carried_out(next.log_id.index, next.response)));
                }
            }
            Ok(Err(fatal)) => results = vec![Err(propose_error(RaftError::Fatal(fatal))); many],
            Err(_) => {}
        }

        // Commands without a result are in this server's log and may still be committed.
        results.resize(many, Err(ProposeError::Unknown));
        results.iter().for_each(|result| count(result, began));
        results
    }

    /// Proposes commands forwarded by another server, stamped with the leader's time.
    pub(super) async fn propose_for_another(&self, commands: Vec<Bytes>) -> v1::ProposeReplies {
        let at = self.now();
        let stamped: Vec<Result<Encoded, ProposeError>> = commands
            .into_iter()
            .map(|bytes| {
                let command = Encoded::of(bytes).with_time(at);
                // A command that cannot be decoded would halt every server that applies it.
                command.decode().map_err(|fault| ProposeError::Storage(fault.to_string()))?;
                Ok(command)
            })
            .collect();

        let good = stamped.iter().flatten().cloned().collect();
        // Batch them with local commands, so that one append covers all.
        let mut proposed = match self.other_leader() {
            None => batch::carry_all(self, good).await,
            Some(leader) => vec![Err(ProposeError::NoLeader { leader: Some(leader.raft_id) }); good.len()],
        }
        .into_iter();
        let results = stamped
            .into_iter()
            .map(|stamped| stamped.and_then(|_| proposed.next().unwrap_or(Err(ProposeError::Unknown))));
        v1::ProposeReplies { replies: results.map(forward::reply).collect() }
    }
}

fn count(result: &ProposalResult, began: Instant) {
    match result {
        Ok(_) => figures::PROPOSALS.took(began.elapsed()),
        // The leader that takes the command counts it.
        Err(ProposeError::NoLeader { .. }) => {}
        Err(_) => figures::PROPOSALS_FAILED.add(1),
    }
}

fn carried_out(index: u64, Response(outcome): Response) -> ProposalResult {
    let missing = || ProposeError::Storage("a command was applied without an outcome".into());
    outcome.map(|outcome| (index, outcome)).ok_or_else(missing)
}

pub(super) fn propose_error(e: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match e {
        RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => {
            ProposeError::NoLeader { leader: to.leader_id }
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => ProposeError::Unknown,
        RaftError::APIError(other) => ProposeError::Storage(other.to_string()),
        RaftError::Fatal(e) => fatal(&e).map_or(ProposeError::ShuttingDown, ProposeError::Storage),
    }
}
