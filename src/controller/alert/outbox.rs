//! Plans notifications: which alerts each receiver is due, and when to retry. Pure.
//!
//! Each receiver has its own backoff and at most one delivery in progress, which keeps its
//! notifications in order and independent of other receivers.

use super::receiver::{Kind, Receiver};
use super::records::{Alert, Delivery, Records};
use nodectl_model::backoff::Backoff;
use nodectl_model::ids::AppKey;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Two blocks for each alert stay within Slack's limit of 50.
const BATCH_MAX: usize = 20;
const REPEAT_MAX_MS: u64 = 24 * 3_600_000;
/// The least time between two notifications about changes to one alert.
const UPDATE_INTERVAL_MS: u64 = 5 * 60_000;
const RETRY: Backoff = Backoff::from_secs(1, 60);
/// A mistaken `Retry-After` must not hold back alerts for days.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// One delivery to one receiver. A heartbeat has no items.
#[derive(Clone)]
pub(super) struct Notification {
    pub name: String,
    pub receiver: Receiver,
    pub items: Vec<Item>,
    pub at: Timestamp,
}

#[derive(Clone)]
pub(super) struct Item {
    pub alert: Arc<Alert>,
    /// The apps whose alerts this one covers, as far as the receiver selects them.
    pub affected: BTreeSet<String>,
}

/// The result of a delivery.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// The number of leading items that the receiver accepted.
    pub accepted: usize,
    pub error: Option<String>,
    /// The pause that the receiver asked for, or that its service needs between messages.
    pub retry_after: Duration,
    /// The service has deleted the receiver's URL, and forbids further requests to it.
    pub is_gone: bool,
}

#[derive(Default)]
pub(super) struct Outbox {
    channels: BTreeMap<String, Channel>,
    /// Accepted deliveries that the state does not show yet, by alert and receiver.
    receipts: BTreeMap<(String, String), Receipt>,
}

#[derive(Default)]
struct Channel {
    receiver_version: u64,
    in_flight: Option<Notification>,
    not_before: Timestamp,
    /// Consecutive failed deliveries.
    failures: u32,
}

struct Receipt {
    /// Identifies the occurrence.
    started_ms: u64,
    /// `None` for a resolved notice.
    delivery: Option<Delivery>,
}

impl Outbox {
    /// Returns a notification for each idle receiver that is due one.
    pub fn plan(&self, records: &Records, now: Timestamp) -> Vec<Notification> {
        let mut notifications = Vec::new();
        for (name, receiver) in &records.receivers {
            let is_busy = self.channels.get(name).is_some_and(|channel| channel.in_flight.is_some());
            let channel = self.channel(name, receiver);
            if is_busy || channel.is_some_and(|channel| now < channel.not_before) {
                continue;
            }

            let mut items = self.due(records, name, receiver, now);
            if items.is_empty() && receiver.takes_alerts() {
                continue;
            }
            items.sort_by_key(|item| (!item.alert.is_critical, item.alert.started_ms));

            // An alert that the receiver always refuses must not block those behind it.
            let first = channel.map_or(0, |channel| channel.failures as usize) % items.len().max(1);
            items.rotate_left(first);
            items.truncate(BATCH_MAX);

            notifications.push(Notification {
                name: name.clone(),
                receiver: receiver.clone(),
                items,
                at: now,
            });
        }

        notifications
    }

    pub fn begin(&mut self, notification: &Notification) {
        let channel = self.channels.entry(notification.name.clone()).or_default();
        if channel.receiver_version != notification.receiver.version {
            *channel = Channel { receiver_version: notification.receiver.version, ..Channel::default() };
        }
        channel.in_flight = Some(notification.clone());
    }

    /// `random` spreads the retries.
    pub fn finish(&mut self, name: &str, outcome: Outcome, now: Timestamp, random: u64) {
        let Some(channel) = self.channels.get_mut(name) else { return };
        let Some(Notification { receiver, items, at, .. }) = channel.in_flight.take() else { return };

        for Item { alert, .. } in items.iter().take(outcome.accepted) {
            let delivery = alert.is_firing().then(|| Delivery {
                count: alert.deliveries.get(name).map_or(0, |last| last.count) + 1,
                at_ms: at.unix_ms,
                revision: alert.revision,
                receiver_version: receiver.version,
            });
            let receipt = Receipt { started_ms: alert.started_ms, delivery };
            self.receipts.insert((alert.id.clone(), name.to_owned()), receipt);
        }

        let beat_ms = (receiver.kind == Kind::Heartbeat).then_some(receiver.interval_ms);
        if outcome.is_gone {
            // A replaced receiver gets a new channel.
            channel.not_before = now.saturating_add(Duration::MAX);
        } else if outcome.error.is_some() {
            let backoff_ms = RETRY.delay_ms(channel.failures).min(beat_ms.unwrap_or(u64::MAX));
            let retry_at = Timestamp::from_unix_ms(now.unix_ms + backoff_ms - random % (backoff_ms / 4 + 1));
            channel.not_before = retry_at.max(now.saturating_add(outcome.retry_after.min(RETRY_AFTER_MAX)));
            channel.failures = channel.failures.saturating_add(1);
        } else {
            channel.not_before = Timestamp::from_unix_ms(at.unix_ms + beat_ms.unwrap_or(0));
            if !outcome.retry_after.is_zero() {
                channel.not_before = now.saturating_add(outcome.retry_after.min(RETRY_AFTER_MAX));
            }
            channel.failures = 0;
        }
    }

    /// Returns the stored alerts that lack accepted deliveries, with those added. A receipt is kept
    /// until the state shows it.
    pub fn unrecorded(&mut self, records: &Records) -> BTreeMap<String, Alert> {
        self.channels
            .retain(|name, channel| channel.in_flight.is_some() || records.receivers.contains_key(name));

        let mut changed: BTreeMap<String, Alert> = BTreeMap::new();
        self.receipts.retain(|(id, name), receipt| {
            let Some(stored) = records.alerts.get(id).filter(|alert| receipt.is_missing_from(alert, name))
            else {
                return false;
            };

            let alert = changed.entry(id.clone()).or_insert_with(|| Alert::clone(stored));
            match receipt.delivery {
                Some(delivery) => {
                    alert.deliveries.insert(name.clone(), delivery);
                    if !alert.is_firing() {
                        alert.owed.insert(name.clone());
                    }
                }
                None => {
                    alert.owed.remove(name);
                }
            }

            true
        });

        changed
    }

    /// `None` also if the receiver was replaced since the last delivery.
    fn channel(&self, name: &str, receiver: &Receiver) -> Option<&Channel> {
        self.channels.get(name).filter(|channel| channel.receiver_version == receiver.version)
    }

    fn due(&self, records: &Records, name: &str, receiver: &Receiver, now: Timestamp) -> Vec<Item> {
        let is_audible = |alert: &Alert| alert.is_firing() && !records.is_silenced(alert, now.unix_ms);
        // An outage names nodes and other tenants' apps, so a tenant gets the alerts that it covers instead.
        let sees_outages = receiver.owner.is_none();
        let mut outages: BTreeMap<&str, Affected<'_>> = BTreeMap::new();
        for alert in records.alerts.values().filter(|_| sees_outages) {
            if let (Some(cause), Some(key)) = (&alert.covered_by, &alert.app)
                && receiver.selects(name, alert)
                && is_audible(alert)
            {
                let since_ms = outages.entry(cause).or_default().entry(key).or_insert(u64::MAX);
                *since_ms = alert.started_ms.min(*since_ms);
            }
        }

        let item = |alert: &Arc<Alert>| {
            let affected =
                outages.remove(alert.id.as_str()).filter(|_| alert.is_firing()).unwrap_or_default();
            let is_due = if alert.is_firing() {
                (alert.covered_by.is_none() || !sees_outages)
                    && (receiver.selects(name, alert) || !affected.is_empty())
                    && now.unix_ms >= next_notification_ms(alert, &affected, name, receiver)
                    && is_audible(alert)
            } else {
                alert.owed.contains(name) && receiver.takes_alerts()
            };
            (is_due && !self.receipts.contains_key(&(alert.id.clone(), name.to_owned()))).then(|| Item {
                alert: Arc::clone(alert),
                affected: affected.keys().map(|key| key.qualified()).collect(),
            })
        };

        records.alerts.values().filter(|alert| receiver.may_see(alert)).filter_map(item).collect()
    }
}

/// The apps whose alerts an outage covers, each with the start of its first one.
type Affected<'a> = BTreeMap<&'a AppKey, u64>;

impl Receipt {
    fn is_missing_from(&self, alert: &Alert, receiver: &str) -> bool {
        alert.started_ms == self.started_ms
            && match &self.delivery {
                Some(delivery) => alert.deliveries.get(receiver) != Some(delivery),
                None => alert.owed.contains(receiver),
            }
    }
}

/// The interval between repeats doubles up to a day. A change to the alert shortens it.
fn next_notification_ms(alert: &Alert, affected: &Affected<'_>, name: &str, receiver: &Receiver) -> u64 {
    let Some(last) = alert.deliveries.get(name).filter(|last| last.receiver_version == receiver.version)
    else {
        return 0;
    };
    let has_changed =
        last.revision != alert.revision || affected.values().any(|since_ms| *since_ms > last.at_ms);
    let repeat_ms =
        Backoff::from_millis(receiver.interval_ms, REPEAT_MAX_MS).delay_ms(last.count.saturating_sub(1));
    last.at_ms + if has_changed { repeat_ms.min(UPDATE_INTERVAL_MS) } else { repeat_ms }
}
