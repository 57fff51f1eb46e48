//! Follows a stored operation across reconnects. The leader does the work, so losing this process changes nothing.

use super::follow::{Backoff, in_words};
use super::{Channel, Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, Tone, plain, say};
use nodectl_model::operation::Step;
use nodectl_proto::v1::operations_client::OperationsClient;
use nodectl_proto::v1::{self, Operation};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tonic::{Status, Streaming};

/// A server repeats the operation every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// Outlasts the reboot of a cluster's only server.
const OUTAGE_MAX: Duration = Duration::from_mins(15);
/// Shorter waits are normal.
const REPORT_AFTER: Duration = Duration::from_secs(4);

pub async fn service(client: &Client) -> anyhow::Result<OperationsClient<Channel>> {
    Ok(OperationsClient::new(client.channel().await?))
}

/// The operations of one kind in the client's tenant or on nodes, the newest first.
pub async fn of_kind(client: &Client, kind: &str) -> anyhow::Result<Vec<Operation>> {
    let reply = service(client).await?.list(request(v1::ListOperationsRequest::default())).await;
    let v1::ListOperationsReply { mut operations, tenant } = reply.map_err(from_status)?.into_inner();
    operations.retain(|it| it.kind == kind && (it.tenant.is_empty() || it.tenant == tenant));
    Ok(operations)
}

pub fn is_advancing(operation: &Operation) -> bool {
    matches!(operation.state.as_str(), "running" | "undoing")
}

pub struct Follower<'a> {
    /// As it was last seen.
    pub operation: Operation,
    /// A step and its node, which may take the server or this machine away. A disconnect there ends the watch.
    pub disconnects_at: Option<(Step, String)>,
    /// The longest time without a connection.
    pub outage_max: Duration,
    out: &'a Out,
    client: &'a Client,
    stream: Option<Streaming<Operation>>,
    backoff: Backoff,
    shown_notes: usize,
    shown_wait: String,
    waiting_since: Instant,
    seen_deployments: BTreeSet<u64>,
}

impl<'a> Follower<'a> {
    pub fn new(out: &'a Out, client: &'a Client, operation: Operation) -> Self {
        crate::confirm::warn(&operation.warnings);
        let mut backoff = Backoff::default();
        backoff.succeeded();
        Self {
            operation,
            disconnects_at: None,
            outage_max: OUTAGE_MAX,
            out,
            client,
            stream: None,
            backoff,
            shown_notes: 0,
            shown_wait: String::new(),
            waiting_since: Instant::now(),
            seen_deployments: BTreeSet::new(),
        }
    }

    /// Names the operation, so that the user can find it again.
    pub fn announced(self) -> Self {
        self.out.note(format!("operation {} continues even if this terminal closes", self.operation.id));
        self
    }

    /// Waits for the next update, and prints its progress. Returns false if none will come. Cancel safe.
    pub async fn update(&mut self) -> anyhow::Result<bool> {
        let since = Instant::now();
        while is_advancing(&self.operation) {
            let received = tokio::time::timeout(SILENCE_MAX, self.receive()).await;
            let error =
                match received.unwrap_or_else(|_| Err(Status::unavailable("the node is silent").into())) {
                    Ok(operation) => {
                        self.backoff.succeeded();
                        self.show_progress(operation);
                        return Ok(true);
                    }
                    Err(error) => error,
                };

            self.stream = None;
            if self.may_disconnect() {
                break;
            }
            let waited = if since.elapsed() < self.outage_max {
                self.backoff.wait(error).await
            } else {
                Err(in_words(error))
            };
            waited.map_err(|error| self.continues(&format!("could not keep watching: {error}")))?;
        }
        Ok(false)
    }

    pub async fn until_over(&mut self) -> anyhow::Result<()> {
        while self.update().await? {}
        Ok(())
    }

    pub fn may_disconnect(&self) -> bool {
        let Operation { state, step, subject, .. } = &self.operation;
        state == "running"
            && self.disconnects_at.as_ref().is_some_and(|at| at.0.to_string() == *step && at.1 == *subject)
    }

    /// The rollouts that no earlier call has returned.
    pub fn new_rollouts(&mut self) -> Vec<v1::OperationRollout> {
        let rollouts = self.operation.rollouts.iter();
        rollouts.filter(|rollout| self.seen_deployments.insert(rollout.deployment)).cloned().collect()
    }

    /// After Ctrl-C: cancels the operation, and waits for its end or a second Ctrl-C. It may still succeed.
    pub async fn cancel(&mut self, abandon: bool) -> anyhow::Result<()> {
        let id = self.operation.id.clone();
        say(Tone::Warn, &format!("\ncancelling operation {id}"));
        let cancelled = async {
            let message = v1::CancelOperationRequest { tenant: String::new(), id, abandon };
            service(self.client).await?.cancel(request(message)).await.map_err(from_status)?;
            self.until_over().await
        };

        let result = tokio::select! {
            result = cancelled => result.map_err(|error| format!("interrupted: {error}")),
            _ = tokio::signal::ctrl_c() => Err("interrupted".to_owned()),
        };
        result.map_err(|message| self.continues(&message).into())
    }

    /// Fails unless the operation is done, or has reached [`Follower::disconnects_at`].
    pub fn check_done(&self) -> Result<(), Failure> {
        let Operation { id, state, step, error, .. } = &self.operation;
        let hint = match state.as_str() {
            "done" => return Ok(()),
            _ if self.may_disconnect() => return Ok(()),
            "blocked" => {
                format!(
                    "the operation is blocked at step {step}: correct the cause, then run `nodectl operation resume {id}`"
                )
            }
            _ => format!("see `nodectl operation show {id}`"),
        };
        Err(Failure::new(plain(error)).hint(hint))
    }

    fn continues(&self, message: &str) -> Failure {
        Failure::new(message)
            .hint(format!("the cluster carries on: see `nodectl operation watch {}`", self.operation.id))
    }

    async fn receive(&mut self) -> anyhow::Result<Operation> {
        let stream = match self.stream.take() {
            Some(stream) => stream,
            None => {
                let message = v1::OperationRequest { tenant: String::new(), id: self.operation.id.clone() };
                service(self.client).await?.watch(message).await?.into_inner()
            }
        };
        let received = self.stream.insert(stream).message().await?;
        Ok(received.ok_or_else(|| Status::unavailable("the watch ended early"))?)
    }

    fn show_progress(&mut self, operation: Operation) {
        if operation.waiting != self.operation.waiting {
            self.waiting_since = Instant::now();
        }
        self.operation = operation;

        let Operation { kind, subject, step, waiting, notes, omitted_notes, .. } = &self.operation;
        let omitted = *omitted_notes as usize;
        for note in notes.iter().skip(self.shown_notes.saturating_sub(omitted)) {
            self.out.note(plain(note));
        }
        self.shown_notes = omitted + notes.len();

        let line = match kind.as_str() {
            _ if waiting.is_empty() => return,
            _ if *step == Step::AwaitJobs.to_string() => format!("{subject}: waiting for {waiting}"),
            "node-reboot" => format!("{subject}: waiting: {waiting}"),
            "node-leave" => waiting.clone(),
            "volume-move" if *step == Step::CopyVolumes.to_string() => waiting.clone(),
            // The rollouts report their own progress.
            "project-rollout" if !self.seen_deployments.is_empty() => return,
            _ if self.waiting_since.elapsed() < REPORT_AFTER => return,
            _ => format!("waiting: {waiting}"),
        };
        if line != self.shown_wait {
            self.out.note(plain(&line));
            self.shown_wait = line;
        }
    }
}
