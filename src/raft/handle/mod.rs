//! The store's public handle: view, watch, membership and metrics. Writes are in `propose.rs` and
//! linearizable reads in `reads.rs`.

mod quorum;
mod time;

use super::batch::Batches;
use super::error::ProposeError;
use super::hub::{Hub, Subscription, View};
use super::machine::Machine;
use super::propose::{Calls, propose_error};
use super::reads::Rounds;
use super::silent_leader::{self, LeaderContact};
use super::storage::disk::Disk;
use super::storage::snapshot_store::Snapshots;
use super::storage::writer::Queue;
use super::types::{Member, TypeConfig, vote_to_wire};
use super::{heartbeats, leader_monitor, network};
use nodectl_model::ids::NodeId;
use nodectl_model::time::Timestamp;
use nodectl_pki::mesh::Dialer;
use nodectl_proto::v1;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::Fatal;
use openraft::{Instant as _, RaftMetrics, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot, watch};

/// How many election periods a caller waits for a leader. After a caller times out, later callers wait only
/// one, so they fail fast while the outage lasts.
const ELECTIONS_WAITED: u32 = 5;
/// Minimum interval between polls of Raft's metrics.
const FIGURES_EVERY: Duration = Duration::from_millis(1);
/// How often a snapshot that did not fit is tried again. Each attempt encodes the whole state.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// This server's view of leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// This server leads, and its view has everything that former leaders had acknowledged.
    pub is_leader: bool,
}

/// Metrics for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metrics {
    pub raft_id: u64,
    pub term: u64,
    pub is_leader: bool,
    pub leader: Option<u64>,
    pub last_log_index: u64,
    pub applied_index: u64,
    pub snapshot_index: Option<u64>,
    pub purged_index: Option<u64>,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    /// Whether the newest membership is committed and not joint, so another change is allowed.
    pub membership_settled: bool,
    /// On the leader: the highest log index known to match on each other server.
    pub matched: BTreeMap<u64, u64>,
    /// On the leader: when each other server last responded.
    pub heard: BTreeMap<u64, Instant>,
    /// Size of the log on disk.
    pub log_bytes: u64,
    /// The fatal error that stopped Raft on this server, if any.
    pub failure: Option<String>,
}

type Engine = openraft::Raft<TypeConfig, Machine>;

/// The replicated store. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    pub(super) inner: Arc<Inner>,
}

/// The result of dialling every voter.
#[derive(Clone)]
struct VoterProbe {
    silent: Vec<u64>,
    started_at: Instant,
    ended_at: Instant,
}

/// A leader and its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leader {
    pub raft_id: u64,
    pub term: u64,
}

/// Runtime settings of a store.
pub(super) struct Setting {
    pub raft_id: u64,
    pub dialer: Option<Dialer>,
    pub snapshot_dir: PathBuf,
    /// The longest a normal election takes. A leader that no quorum has acknowledged for longer has lost
    /// leadership.
    pub election: Duration,
    pub heartbeat_interval: Duration,
}

pub(super) struct Inner {
    raft: Engine,
    setting: Setting,
    /// Notified when the leader's connection to this server breaks.
    broken: Arc<Notify>,
    pub(super) contact: Arc<LeaderContact>,
    pub(super) calls: Calls,
    pub(super) batches: Batches,
    pub(super) rounds: Rounds,
    /// The time of the last probe and the servers it found unreachable, shared by all waiting callers.
    silent: tokio::sync::Mutex<Option<VoterProbe>>,
    /// The last known leader. Receivers are notified only when it changes.
    pub(super) leader: watch::Receiver<Option<Leader>>,
    /// Whether the last caller that waited for a leader timed out.
    last_wait_timed_out: AtomicBool,
    /// The cluster time agreed from the servers' clocks, and when it was set. It advances with the monotonic
    /// clock, which cannot be adjusted.
    agreed: Mutex<Option<(Timestamp, Instant)>>,
    /// Whether a leader holds back its commands until the cluster time is known.
    awaits_time: watch::Sender<bool>,
    /// When that wait ended.
    time_known_at: OnceLock<Instant>,
    /// Stops a leader's heartbeats, which openraft's own switch does not.
    #[cfg(test)]
    pub(super) is_silenced: AtomicBool,
    /// Whether this leader is setting cluster time back.
    is_rewinding: AtomicBool,
    pub(super) hub: Hub,
    pub(super) snapshots: Arc<Snapshots>,
    leadership: watch::Receiver<Leadership>,
    disk: Weak<dyn Disk>,
    /// See [`Queue::failed`].
    write_failure: Arc<OnceLock<String>>,
    /// Taken by `shutdown`.
    open: Mutex<Option<Open>>,
}

struct Open {
    held: StoreResources,
    maintenance_task: tokio::task::JoinHandle<()>,
}

/// The files and lock of a running store, in drop order.
pub(super) struct StoreResources {
    pub queue: Queue,
    /// Resolves when the disk's files are closed.
    pub released: oneshot::Receiver<()>,
    pub _lock: super::open::DirectoryLock,
}

impl Drop for Open {
    fn drop(&mut self) {
        // The task holds Raft, which would otherwise outlive the last handle.
        self.maintenance_task.abort();
    }
}

impl Handle {
    pub(super) fn start(
        raft: Engine,
        setting: Setting,
        hub: Hub,
        snapshots: Arc<Snapshots>,
        too_much: Arc<Notify>,
        disk: Weak<dyn Disk>,
        held: StoreResources,
    ) -> Handle {
        let (sender, leadership) = watch::channel(Leadership::default());
        let (leader_sender, leader) = watch::channel(None);
        let notifiers = Notifiers { leadership: sender, leader: leader_sender };
        let maintenance_task = tokio::spawn(take_care(raft.clone(), snapshots.clone(), too_much, notifiers));
        let write_failure = held.queue.failed.clone();
        let open = Mutex::new(Some(Open { held, maintenance_task }));
        let broken = Arc::new(Notify::new());
        let agreed = Mutex::default();
        let broken_too = broken.clone();

        let inner = Arc::new(Inner {
            raft,
            contact: Arc::new(LeaderContact::new(setting.heartbeat_interval)),
            setting,
            broken,
            agreed,
            awaits_time: watch::Sender::new(false),
            time_known_at: OnceLock::new(),
            #[cfg(test)]
            is_silenced: AtomicBool::new(false),
            is_rewinding: AtomicBool::new(false),
            calls: Calls::default(),
            batches: Batches::default(),
            rounds: Rounds::default(),
            silent: tokio::sync::Mutex::default(),
            leader,
            last_wait_timed_out: AtomicBool::new(false),
            hub,
            snapshots,
            leadership,
            disk,
            write_failure,
            open,
        });
        tokio::spawn(leader_monitor::keep(Arc::downgrade(&inner), broken_too));
        tokio::spawn(silent_leader::keep(Arc::downgrade(&inner)));
        tokio::spawn(heartbeats::send(Arc::downgrade(&inner), inner.setting.heartbeat_interval));

        Handle { inner }
    }

    /// Waits until the whole log is applied, if this server is the only voter. With several voters it returns
    /// at once: startup must not wait for the others.
    pub(super) async fn caught_up(&self, timeout: Duration) -> Result<(), String> {
        let raft = &self.inner.raft;
        let raft_id = self.raft_id();
        let only_voter = raft
            .with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([raft_id]))
            .await
            .map_err(|e| e.to_string())?;
        if !only_voter {
            return Ok(());
        }

        let mut metrics = raft.metrics();
        if metrics.borrow_watched().state != ServerState::Leader {
            // No other server can win, so skip the election timeout.
            let _ = raft.trigger().elect(false).await;
        }

        let arrived = async {
            loop {
                {
                    let now = metrics.borrow_watched();
                    if let Err(e) = &now.running_state {
                        return Err(e.to_string());
                    }
                    if leadership(&now).is_leader && now.last_applied.map(|id| id.index) == now.last_log_index
                    {
                        return Ok(());
                    }
                }
                metrics.changed().await.map_err(|_| "it ended at once".to_owned())?;
            }
        };

        let settled = async {
            arrived.await?;
            let mut published = self.leadership();
            let led = published.wait_for(|now| now.is_leader).await.map(drop);
            led.map_err(|_| "it ended at once".to_owned())
        };
        let explained = async {
            let Err(error) = settled.await else { return Ok(()) };
            // A closed channel does not say why Raft stopped, such as a full disk, but a call does.
            Err(raft.with_raft_state(|_| ()).await.err().map_or(error, |fatal| fatal.to_string()))
        };
        tokio::time::timeout(timeout, explained)
            .await
            .unwrap_or_else(|_| Err(format!("the log was not applied within {} s", timeout.as_secs())))
    }

    /// The error for callers, if a full disk has stopped the store. Raft itself may report only that it stopped.
    pub(super) fn full_disk_message(&self) -> Option<String> {
        let cause = self.inner.write_failure.get().filter(|cause| super::error::is_full(cause))?;
        Some(format!(
            "this server's disk is full, so its Raft log cannot grow ({cause}): free some space on it, start the \
             node again, and check whether the change was applied"
        ))
    }

    pub(super) fn of(inner: Arc<Inner>) -> Handle {
        Handle { inner }
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.inner.raft
    }

    pub fn raft_id(&self) -> u64 {
        self.inner.setting.raft_id
    }

    pub(super) fn dialer(&self) -> Option<&Dialer> {
        self.inner.setting.dialer.as_ref()
    }

    pub(super) fn snapshot_dir(&self) -> &Path {
        &self.inner.setting.snapshot_dir
    }

    /// The signal that the leader's append streams to this server raise when they break.
    pub(super) fn broken(&self) -> Arc<Notify> {
        self.inner.broken.clone()
    }

    /// The node id of a Raft member.
    pub fn node_of(&self, raft_id: u64) -> Option<NodeId> {
        self.members().get(&raft_id).and_then(|member| member.node_id.parse().ok())
    }

    pub(super) fn channel_of(&self, leader: &Leader) -> Option<tonic::transport::Channel> {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        let member = now.membership_config.membership().get_node(&leader.raft_id)?;
        network::channel(self.dialer()?, member)
    }

    /// The leader, if one is known and it is another server.
    pub(super) fn other_leader(&self) -> Option<Leader> {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        let raft_id = now.current_leader.filter(|id| *id != self.raft_id())?;
        Some(Leader { raft_id, term: now.current_term })
    }

    /// The deadline for a caller that is waiting for a leader.
    pub(super) fn give_up(&self) -> tokio::time::Instant {
        let elections = if self.inner.last_wait_timed_out.load(Relaxed) { 1 } else { ELECTIONS_WAITED };
        tokio::time::Instant::now() + self.inner.setting.election * elections
    }

    /// Records a successful request, which restores the full wait for a leader.
    pub(super) fn answered(&self) {
        if self.inner.last_wait_timed_out.load(Relaxed) {
            self.inner.last_wait_timed_out.store(false, Relaxed);
        }
    }

    /// Waits for a leader change or a short delay. Fails once `give_up` has passed.
    pub(super) async fn wait_for_leader_change(&self, give_up: tokio::time::Instant) -> Result<(), ()> {
        if self.dialer().is_none() {
            return Err(());
        }
        if tokio::time::Instant::now() >= give_up {
            self.inner.last_wait_timed_out.store(true, Relaxed);
            return Err(());
        }

        let mut metrics = self.inner.raft.metrics();
        let before = metrics.borrow_watched().current_leader;
        let leader_changed = async {
            while metrics.borrow_watched().current_leader == before {
                // Raft has stopped, so no leader will appear.
                metrics.changed().await.map_err(drop)?;
            }
            Ok(())
        };
        // The same leader may become reachable again without a change in the metrics.
        tokio::time::timeout(Duration::from_millis(50), leader_changed).await.unwrap_or(Ok(()))
    }

    /// Waits until the entry at `index` is applied locally, and returns whether it was. The deadline keeps a
    /// partitioned server from blocking its caller forever.
    pub(super) async fn applied_to(&self, index: u64, give_up: tokio::time::Instant) -> bool {
        tokio::time::timeout_at(give_up, self.inner.hub.reached(index)).await.is_ok()
    }

    pub(super) fn applied_index(&self) -> u64 {
        self.inner.hub.applied()
    }

    /// The newest state that was applied here. A follower's may be behind the leader's.
    pub fn view(&self) -> View {
        self.inner.hub.view()
    }

    /// Like [`Handle::view`], with one reference count instead of one for each table.
    pub fn shared_view(&self) -> Arc<View> {
        self.inner.hub.shared_view()
    }

    /// Adds `raft_id` as a learner if it is not one yet; returns when the change is committed.
    ///
    /// # Errors
    /// This server is not the leader, or another membership change is in progress.
    pub async fn add_learner(&self, raft_id: u64, member: Member) -> Result<(), ProposeError> {
        let added = self.inner.raft.add_learner(raft_id, member, false).await;
        added.map(drop).map_err(propose_error)
    }

    /// Replaces the set of voters. Removed voters remain as learners.
    ///
    /// # Errors
    /// As [`Handle::add_learner`].
    pub async fn set_voters(&self, voters: BTreeSet<u64>) -> Result<(), ProposeError> {
        self.inner.raft.change_membership(voters, true).await.map(drop).map_err(propose_error)
    }

    /// The target of a voter change that stopped half way, in a joint configuration. Until
    /// [`Handle::set_voters`] finishes it, the cluster needs a majority of the old voters as well.
    pub fn unfinished_voters(&self) -> Option<BTreeSet<u64>> {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        let is_committed = now.membership_config == now.committed_membership_config;
        now.membership_config.get_joint_config().get(1..)?.last().filter(|_| is_committed).cloned()
    }

    /// Takes a learner out of the membership.
    ///
    /// # Errors
    /// As [`Handle::add_learner`].
    pub async fn remove_learner(&self, raft_id: u64) -> Result<(), ProposeError> {
        let change = openraft::ChangeMembers::RemoveNodes(BTreeSet::from([raft_id]));
        self.inner.raft.change_membership(change, true).await.map(drop).map_err(propose_error)
    }

    /// Transfers leadership to another voter, if this server is the leader.
    pub async fn hand_over(&self, to: u64) {
        let _ = self.inner.raft.trigger().transfer_leader(to).await;
    }

    /// Starts a snapshot of the applied state. [`Metrics::snapshot_index`] shows when it is stored.
    pub async fn start_snapshot(&self) {
        let _ = self.inner.raft.trigger().snapshot().await;
    }

    /// Asks the voter `to` to stand for election at once. Unlike [`Handle::hand_over`], this leader goes on
    /// sending appends, so it learns the outcome although it can receive no request, and recovers if `to` fails.
    pub async fn request_takeover(&self, to: u64) {
        let member = self.members().remove(&to);
        let Some(channel) = self.dialer().zip(member).and_then(|(dialer, to)| network::channel(dialer, &to))
        else {
            return;
        };

        let vote = self.inner.raft.metrics().borrow_watched().vote;
        let request = v1::TransferLeaderRequest { to, from: Some(vote_to_wire(&vote)), last: None };
        let mut client = network::client(channel);
        let _ = tokio::time::timeout(self.inner.setting.election, client.transfer_leader(request)).await;
    }

    /// The members of the newest membership.
    pub fn members(&self) -> BTreeMap<u64, Member> {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        now.membership_config.nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Follows the state; the first [`Subscription::changed`] returns at once.
    pub fn subscribe(&self) -> Subscription {
        self.inner.hub.subscribe()
    }

    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    pub fn metrics(&self) -> Metrics {
        let is_followed = self.check_quorum().is_ok();
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        Metrics {
            raft_id: self.raft_id(),
            term: now.current_term,
            is_leader: leadership(&now).is_leader && is_followed,
            leader: now.current_leader.filter(|id| *id != self.raft_id() || is_followed),
            last_log_index: now.last_log_index.unwrap_or(0),
            applied_index: now.last_applied.map_or(0, |id| id.index),
            snapshot_index: now.snapshot.map(|id| id.index),
            purged_index: now.purged.map(|id| id.index),
            voters: now.membership_config.voter_ids().collect(),
            learners: now.membership_config.membership().non_write_voter_ids().collect(),
            membership_settled: now.membership_config == now.committed_membership_config
                && now.membership_config.get_joint_config().len() < 2,
            matched: now
                .replication
                .iter()
                .flatten()
                .filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)))
                .collect(),
            heard: now
                .heartbeat
                .iter()
                .flatten()
                .filter_map(|(id, at)| {
                    // openraft uses tokio's `Instant`; convert to the standard one by age.
                    Some((*id, Instant::now().checked_sub(at.as_ref()?.elapsed())?))
                })
                .collect(),
            log_bytes: self.inner.disk.upgrade().map_or(0, |disk| disk.size_bytes()),
            failure: match &now.running_state {
                Ok(()) | Err(Fatal::Stopped) => None,
                Err(e) => Some(e.to_string()),
            },
        }
    }

    /// Stops Raft. When this returns, everything is on disk and the directory is unlocked. Other clones of
    /// the handle return errors from then on.
    pub async fn shutdown(self) {
        let Some(mut open) = self.inner.open.lock().ok().and_then(|mut open| open.take()) else { return };
        open.maintenance_task.abort();

        // A task that panicked was reported when it did; there is nothing left to stop.
        let _ = self.inner.raft.shutdown().await;
        self.inner.hub.close();
        self.inner.snapshots.close().await;
        if let Err(e) = open.held.queue.close().await {
            tracing::error!(error = %e, "the store was not closed cleanly");
        }

        // Raft's tasks release the disk shortly after they end, and openraft offers no way to wait for the
        // last of them.
        if tokio::time::timeout(Duration::from_secs(5), &mut open.held.released).await.is_err() {
            tracing::warn!("the store's files are still open");
        }
    }
}

fn leadership(metrics: &RaftMetrics<TypeConfig>) -> Leadership {
    let term = metrics.current_term;
    // Once a leader has applied the first entry of its term, it has applied all older entries.
    let settled = metrics.last_applied.is_some_and(|id| id.leader_id.term == term);
    Leadership { term, is_leader: metrics.state == ServerState::Leader && settled }
}

/// Publishes leadership changes, triggers a snapshot when the log has grown large, has plain files or the last
/// one did not fit, and purges the entries that the oldest retained snapshot covers. Ends when Raft stops.
async fn take_care(raft: Engine, snapshots: Arc<Snapshots>, too_much: Arc<Notify>, notifiers: Notifiers) {
    let mut metrics = raft.metrics();
    let mut purge_requested = None;
    loop {
        // Under load the metrics change thousands of times a second, nearly always for log progress.
        let pace = tokio::time::Instant::now() + FIGURES_EVERY;
        let (now, leader, applied, snapshot, purged) = {
            let metrics = metrics.borrow_watched();
            let term = metrics.current_term;
            let leader = metrics.current_leader.map(|raft_id| Leader { raft_id, term });
            (leadership(&metrics), leader, metrics.last_applied, metrics.snapshot, metrics.purged)
        };
        notifiers.leadership.send_if_modified(|published| std::mem::replace(published, now) != now);
        notifiers.leader.send_if_modified(|published| std::mem::replace(published, leader) != leader);

        // Raft purges no further than the snapshot that it knows of.
        let purgeable = snapshots.purge_up_to().min(snapshot);
        if let Some(upto) = purgeable.filter(|_| purgeable > purged.max(purge_requested)) {
            purge_requested = purgeable;
            let _ = raft.trigger().purge_log(upto.index).await;
        }
        if applied > snapshot && snapshots.keeps_plain_files() && !snapshots.is_postponed() {
            let _ = raft.trigger().snapshot().await;
        }

        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { break },
            () = too_much.notified() => drop(raft.trigger().snapshot().await),
            () = nodectl_base::clock::tick(SNAPSHOT_RETRY_INTERVAL) => if snapshots.is_postponed() {
                let _ = raft.trigger().snapshot().await;
            },
        }
        tokio::time::sleep_until(pace).await;
    }
}

struct Notifiers {
    leadership: watch::Sender<Leadership>,
    leader: watch::Sender<Option<Leader>>,
}

impl Drop for Notifiers {
    /// A stopped server is not the leader, however it stopped.
    fn drop(&mut self) {
        self.leadership.send_modify(|published| published.is_leader = false);
    }
}

pub(super) fn fatal(e: &Fatal<TypeConfig>) -> Option<String> {
    match e {
        Fatal::Stopped => None,
        other => Some(other.to_string()),
    }
}
