//! Performs deliveries, each in its own task and with a deadline.

mod http;
mod smtp;

use super::outbox::{Item, Notification, Outbox, Outcome};
use super::receiver::{Endpoint, Kind, Receiver};
use super::records::{Alert, RECEIVERS, plain_text};
use super::{lifecycle, message};
use crate::vault::Vault;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// For one HTTP request or one mail. It fits twice into the CLI's deadline for `alert test`.
const TIMEOUT: Duration = Duration::from_secs(14);
const ERROR_BYTES_MAX: usize = 500;

/// The deliveries in progress, by receiver. Dropping it cancels them.
#[derive(Default)]
pub(super) struct Sender {
    tasks: BTreeMap<String, AbortOnDropHandle<Outcome>>,
}

impl Sender {
    pub fn start(&mut self, state: &ClusterState, vault: &Vault, notification: Notification) {
        let (name, endpoint) = (notification.name.clone(), endpoint(state, vault, &notification.name));
        let task = tokio::spawn(deliver(notification, endpoint, cluster_label(state)));
        self.tasks.insert(name, AbortOnDropHandle::new(task));
    }

    /// Reports the finished deliveries to `outbox`, without waiting for the others.
    pub async fn collect(&mut self, outbox: &mut Outbox, now: Timestamp) {
        let finished: Vec<_> = self.tasks.extract_if(.., |_, task| task.is_finished()).collect();
        for (receiver, task) in finished {
            let outcome =
                task.await.unwrap_or_else(|error| Outcome { accepted: 0, error: Some(error.to_string()) });
            if let Some(error) = &outcome.error {
                tracing::warn!(%receiver, %error, "could not deliver to an alert receiver");
            }
            outbox.finish(&receiver, outcome, now, clock::random_u64());
        }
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
    let team = receiver.teams.first().unwrap_or(&alert.team).clone();
    let firing = lifecycle::start(&Alert { team, ..alert }, None, now);
    let resolved =
        (receiver.kind == Kind::Webhook).then(|| Alert { resolved_ms: Some(now.unix_ms), ..firing.clone() });
    let items = [Some(firing), resolved].into_iter().flatten();
    let items = items.map(|alert| Item { alert: Arc::new(alert), affected: Default::default() }).collect();
    let notification = Notification { name: name.to_owned(), receiver: receiver.clone(), items, at: now };
    deliver(notification, endpoint(state, vault, name), cluster_label(state)).await.error.map_or(Ok(()), Err)
}

fn endpoint(state: &ClusterState, vault: &Vault, name: &str) -> Result<Endpoint, String> {
    let secret =
        vault.open_setting(state, &format!("{RECEIVERS}{name}")).map_err(|error| error.to_string())?;
    Endpoint::from_secret(&secret).ok_or_else(|| "its stored URL is invalid: add the receiver again".into())
}

/// Tells apart clusters that share a receiver.
fn cluster_label(state: &ClusterState) -> String {
    hex::encode(&state.cluster_id.to_be_bytes()[..4])
}

async fn deliver(notification: Notification, endpoint: Result<Endpoint, String>, cluster: String) -> Outcome {
    let endpoint = match endpoint {
        Ok(endpoint) => endpoint,
        Err(error) => return Outcome { accepted: 0, error: Some(error) },
    };

    let mut accepted = 0;
    match transmit(&notification, &endpoint, &cluster, &mut accepted).await {
        Ok(()) => Outcome { accepted: notification.items.len(), error: None },
        Err(error) => {
            let error = plain_text(&endpoint.redact(&error), ERROR_BYTES_MAX).replace('\n', " ");
            Outcome { accepted, error: Some(error) }
        }
    }
}

/// On an error, `accepted` is the number of items that need no retry.
async fn transmit(
    notification: &Notification,
    endpoint: &Endpoint,
    cluster: &str,
    accepted: &mut usize,
) -> Result<(), String> {
    let Notification { name, receiver, items, .. } = notification;
    if receiver.kind == Kind::Email {
        let (subject, body) = message::email(items, cluster);
        let sent = tokio::time::timeout(TIMEOUT, smtp::send(receiver, endpoint, subject, body)).await;
        let refused = sent.map_err(|_| format!("{}: check the port and --tls", timed_out()))??;
        *accepted = items.len();
        return match refused.is_empty() {
            true => Ok(()),
            false => Err(format!("the mail was sent, except to {}", refused.join(", "))),
        };
    }

    let bodies: Vec<Option<serde_json::Value>> = match receiver.kind {
        Kind::Webhook => items.iter().map(|item| Some(message::alertmanager(item, name, cluster))).collect(),
        Kind::Slack => vec![Some(message::slack(items, cluster))],
        Kind::Heartbeat | Kind::Email => vec![None],
    };
    let client = http::client(receiver, endpoint)?;
    for body in bodies {
        http::send(&client, endpoint, body).await?;
        *accepted += 1;
    }

    Ok(())
}

fn timed_out() -> String {
    format!("no response within {} s", TIMEOUT.as_secs())
}
