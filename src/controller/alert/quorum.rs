//! Reports a lost quorum, when there is no leader to evaluate rules and no log to record them.
//!
//! The reachable voter with the lowest id delivers the alert from memory. When the quorum returns,
//! it stores the alert as resolved, which emits the events and leaves the notice to the leader.

use super::outbox::Outbox;
use super::records::{Alert, Records};
use super::send::Sender;
use super::{AUTHOR, TICK, lifecycle};
use crate::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::cluster::condition::Condition;
use nodectl_model::command::Action;
use nodectl_model::ids::RaftId;
use nodectl_model::time::Timestamp;
use nodectl_raft::Handle;
use std::sync::Arc;
use std::time::Duration;

/// Each check is a linearizable read.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Outlasts an election, and servers that start a few seconds apart.
const DELAY: Duration = Duration::from_secs(15);

pub(crate) async fn watch(raft: &Handle, vault: &Vault) {
    let mut lost_since: Option<Timestamp> = None;
    let mut outage: Option<Outage> = None;
    loop {
        tokio::time::sleep(if lost_since.is_some() { TICK } else { CHECK_INTERVAL }).await;
        let Some(missing) = raft.lost_quorum().await else {
            lost_since = None;
            if let Some(ended) = &mut outage
                && ended.record(raft).await
            {
                tracing::info!("recorded the alert for the lost quorum");
                outage = None;
            }
            continue;
        };

        let (state, now) = (raft.view().state, raft.now());
        if now.since(*lost_since.get_or_insert(now)) >= DELAY && outage.is_none() {
            outage = Outage::report(raft, &state, &missing, now);
        }

        if let Some(outage) = &mut outage {
            let records = outage.collect(&state, now).await;
            for notification in outage.outbox.plan(&records, now) {
                // Heartbeats stay silent.
                if !notification.items.is_empty() {
                    outage.outbox.begin(&notification);
                    outage.sender.start(&state, vault, notification);
                }
            }
        }
    }
}

struct Outage {
    alert: Alert,
    outbox: Outbox,
    sender: Sender,
}

impl Outage {
    /// `None` if reporting it is another server's task.
    fn report(raft: &Handle, state: &ClusterState, missing: &[u64], now: Timestamp) -> Option<Self> {
        let voters = raft.metrics().voters;
        let reporter = voters.iter().copied().filter(|id| !missing.contains(id)).min()?;
        if reporter != raft.raft_id() {
            return None;
        }

        let name = &state.servers().find(|node| node.raft_id == Some(RaftId(reporter)))?.name;
        let missing: Vec<RaftId> = missing.iter().copied().map(RaftId).collect();
        let Condition { kind, message, .. } = Condition::quorum_lost(state, &missing, voters.len());
        let alert = Alert::new(kind.as_str(), None, name.as_str(), &format!("{message} from {name}"));
        let alert = lifecycle::start(&alert.critical(true), None, now);
        Some(Self { alert, outbox: Outbox::default(), sender: Sender::default() })
    }

    /// Adds finished deliveries to the alert, and returns records in which it is the only one.
    async fn collect(&mut self, state: &ClusterState, now: Timestamp) -> Records {
        self.sender.collect(&mut self.outbox, now).await;
        let mut records = Records::of(state);
        records.alerts = [(self.alert.id.clone(), Arc::new(self.alert.clone()))].into();
        if let Some(delivered) = self.outbox.unrecorded(&records).remove(&self.alert.id) {
            self.alert = delivered;
        }
        records
    }

    /// Returns whether the alert is now stored.
    async fn record(&mut self, raft: &Handle) -> bool {
        let Ok(view) = raft.read().await else { return false };
        let now = raft.now();
        self.collect(&view.state, now).await;

        let records = Records::of(&view.state);
        let mut resolved = lifecycle::resolve(&self.alert, &records, now);
        if let Some(stored) = records.alerts.get(&resolved.id) {
            if stored.started_ms == resolved.started_ms {
                return true;
            }
            resolved.version = stored.version;
            resolved.owed.extend(stored.owed.iter().cloned());
        }

        let ago_s = now.unix_ms.saturating_sub(resolved.started_ms) / 1000;
        let notices =
            vec![self.alert.notice(&format!("firing since {ago_s} s ago")), resolved.notice("resolved")];
        raft.propose(AUTHOR, Action::Record { changes: vec![resolved.write()], notices }).await.is_ok()
    }
}
