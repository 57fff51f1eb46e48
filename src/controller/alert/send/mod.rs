//! Performs deliveries, each in its own task and with a deadline.

mod batch;
mod http;
mod smtp;

pub(crate) use self::http::readable;

use super::chat::Chat;
use super::outbox::{Item, Notification, Outbox, Outcome};
use super::receiver::{Endpoint, Kind, Receiver};
use super::records::{Alert, plain_text, receiver_key};
use super::{destination, lifecycle, message};
use crate::vault::Vault;
use batch::Batches;
use nodectl_base::background;
use nodectl_base::clock;
use nodectl_base::outbound::tls;
use nodectl_model::ClusterState;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// For one HTTP request or one mail. It fits twice into the CLI's deadline for `alert test`.
const TIMEOUT: Duration = Duration::from_secs(14);
const ERROR_BYTES_MAX: usize = 500;
/// The error of a tenant's receiver that the list of destinations has stopped covering.
pub const BLOCKED: &str = "its destination is no longer allowed: see `nodectl alert destination ls`";

/// A message that was not accepted.
#[derive(Debug, Default)]
struct Failure {
    /// Not redacted yet.
    reason: String,
    /// Whether a smaller message might be accepted.
    may_be_too_large: bool,
    retry_after: Duration,
    is_gone: bool,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Failure { reason, ..Failure::default() }
    }
}

/// The deliveries in progress, by receiver. Dropping it cancels them.
#[derive(Default)]
pub(super) struct Sender {
    /// Each with the state in which it began.
    tasks: BTreeMap<String, (AbortOnDropHandle<Outcome>, ClusterState)>,
}

impl Sender {
    pub fn start(&mut self, state: &ClusterState, vault: &Vault, notification: Notification) {
        let name = notification.name.clone();
        let endpoint = allowed_endpoint(state, vault, (name.as_str(), &notification.receiver));
        let task = background::spawn(deliver(notification, endpoint, cluster_label(state)));
        self.tasks.insert(name, (AbortOnDropHandle::new(task), state.clone()));
    }

    /// Reports the finished deliveries to `outbox`, without waiting for the others. Returns the receiver of each,
    /// the state in which it began, and its error.
    pub async fn collect(
        &mut self,
        outbox: &mut Outbox,
        now: Timestamp,
    ) -> Vec<(String, ClusterState, Option<String>)> {
        let finished: Vec<_> = self.tasks.extract_if(.., |_, (task, _)| task.is_finished()).collect();
        let mut results = Vec::new();
        for (receiver, (task, state)) in finished {
            let outcome = task
                .await
                .unwrap_or_else(|error| Outcome { error: Some(error.to_string()), ..Outcome::default() });
            if let Some(error) = &outcome.error {
                tracing::warn!(%receiver, %error, "could not deliver to an alert receiver");
            }
            results.push((receiver.clone(), state, outcome.error.clone()));
            outbox.finish(&receiver, outcome, now, clock::random_u64());
        }
        results
    }
}

/// Sends a test alert, or one heartbeat. A webhook also gets the resolved notice, so that no
/// incident stays open.
pub async fn send_test(
    state: &ClusterState,
    vault: &Vault,
    (name, receiver): (&str, &Receiver),
    now: Timestamp,
) -> Result<(), String> {
    let alert = Alert::new("test", None, name, "this is a test from `nodectl alert test`");
    let default_team = if receiver.owner.is_some() { String::new() } else { alert.team.clone() };
    let team = receiver.teams.first().cloned().unwrap_or(default_team);
    let firing = lifecycle::start(&Alert { team, ..alert }, None, now);
    let resolved =
        (receiver.kind == Kind::Webhook).then(|| Alert { resolved_ms: Some(now.unix_ms), ..firing.clone() });
    let items = [Some(firing), resolved].into_iter().flatten();
    let items = items.map(|alert| Item { alert: Arc::new(alert), affected: Default::default() }).collect();
    let notification = Notification { name: name.to_owned(), receiver: receiver.clone(), items, at: now };
    let endpoint = allowed_endpoint(state, vault, (name, receiver));
    deliver(notification, endpoint, cluster_label(state)).await.error.map_or(Ok(()), Err)
}

/// Whether this is a tenant's receiver that none of `destinations` covers.
pub fn is_blocked(
    state: &ClusterState,
    vault: &Vault,
    destinations: &[String],
    (name, receiver): (&str, &Receiver),
) -> bool {
    receiver.owner.is_some()
        && endpoint(state, vault, name)
            .is_ok_and(|endpoint| !destination::is_allowed(destinations, receiver, &endpoint))
}

fn allowed_endpoint(
    state: &ClusterState,
    vault: &Vault,
    (name, receiver): (&str, &Receiver),
) -> Result<Endpoint, String> {
    state.check_outside_effect("send alerts").map_err(|refusal| refusal.to_string())?;
    let endpoint = endpoint(state, vault, name)?;
    let is_allowed =
        receiver.owner.is_none() || destination::is_allowed(&destination::list(state), receiver, &endpoint);
    if is_allowed { Ok(endpoint) } else { Err(BLOCKED.to_owned()) }
}

fn endpoint(state: &ClusterState, vault: &Vault, name: &str) -> Result<Endpoint, String> {
    let secret = vault.open_setting(state, &receiver_key(name)).map_err(|error| error.to_string())?;
    Endpoint::from_secret(&secret).ok_or_else(|| "its stored URL is invalid: add the receiver again".into())
}

/// Tells apart clusters that share a receiver.
fn cluster_label(state: &ClusterState) -> String {
    hex::encode(&state.cluster_id.to_be_bytes()[..4])
}

async fn deliver(notification: Notification, endpoint: Result<Endpoint, String>, cluster: String) -> Outcome {
    let endpoint = match endpoint {
        Ok(endpoint) => endpoint,
        Err(error) => return Outcome { error: Some(error), ..Outcome::default() },
    };

    let mut batches = Batches::new(&notification.items, notification.receiver.kind, &cluster);
    let result = transmit(&notification, &endpoint, &cluster, &mut batches).await;

    let accepted = batches.accepted();
    match result {
        Ok(pause) => Outcome { accepted, error: None, retry_after: pause, is_gone: false },
        Err(Failure { reason, retry_after, is_gone, .. }) => {
            let hint = if tls::is_untrusted(&reason) {
                "; to trust this certificate or its CA, use --ca FILE"
            } else {
                ""
            };
            let error = plain_text(&endpoint.redact(&reason), ERROR_BYTES_MAX).replace('\n', " ") + hint;
            Outcome { accepted, error: Some(error), retry_after, is_gone }
        }
    }
}

/// Sends one message after another, and stops at the first that cannot be delivered. A chat service gets only one
/// message, and the result is the pause that it needs before the next.
async fn transmit(
    notification: &Notification,
    endpoint: &Endpoint,
    cluster: &str,
    batches: &mut Batches<'_>,
) -> Result<Duration, Failure> {
    let Notification { name, receiver, .. } = notification;
    let client = (receiver.kind != Kind::Email).then(|| http::client(receiver, endpoint)).transpose()?;

    if let (Kind::Heartbeat, Some(client)) = (receiver.kind, &client) {
        let mut sent = http::send(client, receiver.kind, endpoint, None).await;
        // A tenant must not read the error pages of an internal service with it.
        if let (Err(failure), Some(_)) = (&mut sent, &receiver.owner) {
            failure.reason = failure.reason.split(": ").next().unwrap_or_default().to_owned();
        }
        return sent.map(|_| Duration::ZERO);
    }

    let chat = Chat::of(receiver.kind);
    let mut refused_recipients = BTreeSet::new();
    while let Some(items) = batches.current() {
        let sent = match &client {
            Some(client) => {
                let url = &endpoint.url;
                let post = match (chat, receiver.kind) {
                    (Some(chat), _) => chat
                        .request(url, &items, cluster)
                        .ok_or_else(|| format!("its URL must be {}", chat.example))?,
                    (None, Kind::Slack) => (url.clone(), message::slack(&items, cluster)),
                    (None, _) => (url.clone(), message::alertmanager(&items[0], name, cluster)),
                };
                http::send(client, receiver.kind, endpoint, Some(post)).await
            }
            None => {
                let (subject, body) = message::email(&items, cluster);
                let sent = tokio::time::timeout(TIMEOUT, smtp::send(receiver, endpoint, subject, body)).await;
                let sent = sent.map_err(|_| format!("{}: check the port and --tls", timed_out()))?;
                sent.map(|refused| refused_recipients.extend(refused)).map(|()| Duration::ZERO)
            }
        };

        match sent {
            Ok(requested_pause) => {
                batches.accept(items.len());
                if let Some(chat) = chat {
                    return Ok(chat.pause.max(requested_pause));
                }
            }
            Err(failure) if failure.may_be_too_large && batches.shrink(&items) => {}
            Err(failure) => {
                let pause = chat.map_or(Duration::ZERO, |chat| chat.pause);
                return Err(Failure { retry_after: failure.retry_after.max(pause), ..failure });
            }
        }
    }

    match Vec::from_iter(refused_recipients).join(", ") {
        refused if refused.is_empty() => Ok(Duration::ZERO),
        refused => Err(format!("the mail was sent, except to {refused}").into()),
    }
}

fn timed_out() -> String {
    format!("no response within {} s", TIMEOUT.as_secs())
}
