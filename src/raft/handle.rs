//! The store's public handle: view, watch, membership and metrics. Writes are in `propose.rs` and
//! linearizable reads in `reads.rs`.

use super::batch::Batches;
use super::disk::Disk;
use super::error::ProposeError;
use super::hub::{Hub, Subscription, View};
use super::machine::{Machine, Snapshots};
use super::propose::{Calls, propose_error};
use super::reads::Rounds;
use super::types::{Member, TypeConfig};
use super::writer::Queue;
use super::{leader_monitor, network};
use crate::clock;
use crate::mesh::Dialer;
use crate::model::ids::NodeId;
use crate::model::time::Timestamp;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::Fatal;
use openraft::{Instant as _, RaftMetrics, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot, watch};

/// How many elections a caller waits for there to be a leader. After one that has waited in vain, one: whoever asks
/// again, or something else, hears soon that nothing has changed.
const ELECTIONS_WAITED: u32 = 5;
/// How often Raft's figures are looked at while they change all the time.
const FIGURES_EVERY: Duration = Duration::from_millis(1);

/// Who leads, as this server knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    /// This server leads, and its view has everything that former leaders had acknowledged.
    pub is_leader: bool,
}

/// Figures for operators.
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
    /// Whether the newest membership is committed and not joint: another change may be made.
    pub membership_settled: bool,
    /// On the leader: up to where each other server's log is known to match.
    pub matched: BTreeMap<u64, u64>,
    /// On the leader: when each other server was last heard.
    pub heard: BTreeMap<u64, Instant>,
    /// The log's file on disk.
    pub log_bytes: u64,
    /// Why this server has stopped taking part.
    pub failure: Option<String>,
}

type Engine = openraft::Raft<TypeConfig, Machine>;

/// The replicated store. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    pub(super) inner: Arc<Inner>,
}

/// Who leads, in which term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leader {
    pub raft_id: u64,
    pub term: u64,
}

/// What a store is run with.
pub(super) struct Setting {
    pub raft_id: u64,
    pub dialer: Option<Dialer>,
    pub snapshot_dir: PathBuf,
    /// The most an election takes in the ordinary way; a leader that no quorum has answered for
    /// longer does not lead.
    pub election: Duration,
}

pub(super) struct Inner {
    raft: Engine,
    setting: Setting,
    /// The leader's connection to this server broke.
    broken: Arc<Notify>,
    pub(super) calls: Calls,
    pub(super) batches: Batches,
    pub(super) rounds: Rounds,
    /// The servers that did not answer when it was last looked, for all who wait.
    silent: tokio::sync::Mutex<Option<(Instant, Vec<u64>)>>,
    /// Who leads, as this server last knew: told only when it is another.
    pub(super) leader: watch::Receiver<Option<Leader>>,
    /// Whether the last caller who waited did so in vain.
    in_vain: AtomicBool,
    /// Cluster time, as the servers' clocks together had it, and when: it goes on by the steady
    /// clock, which nobody sets.
    agreed: Mutex<Option<(Timestamp, Instant)>>,
    hub: Hub,
    leadership: watch::Receiver<Leadership>,
    disk: Weak<dyn Disk>,
    /// Taken by `shutdown`.
    open: Mutex<Option<Open>>,
}

struct Open {
    held: StoreResources,
    caretaker: tokio::task::JoinHandle<()>,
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
        // It holds Raft, which would otherwise outlive the last handle.
        self.caretaker.abort();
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
        let (tell, leadership) = watch::channel(Leadership::default());
        let (tell_leader, leader) = watch::channel(None);
        let tellers = Notifiers { leadership: tell, leader: tell_leader };
        let caretaker = tokio::spawn(take_care(raft.clone(), snapshots, too_much, tellers));
        let open = Mutex::new(Some(Open { held, caretaker }));
        let broken = Arc::new(Notify::new());
        let agreed = Mutex::default();
        let broken_too = broken.clone();
        let inner = Arc::new(Inner {
            raft,
            setting,
            broken,
            agreed,
            calls: Calls::default(),
            batches: Batches::default(),
            rounds: Rounds::default(),
            silent: tokio::sync::Mutex::default(),
            leader,
            in_vain: AtomicBool::new(false),
            hub,
            leadership,
            disk,
            open,
        });
        tokio::spawn(leader_monitor::keep(Arc::downgrade(&inner), broken_too));
        Handle { inner }
    }

    /// Waits until everything that was in the log is applied, if this server can know that by
    /// itself: a member among several must not wait for the others.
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
            // Nobody else can win: no need to sit out the election timeout.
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
            let mut told = self.leadership();
            let led = told.wait_for(|now| now.is_leader).await.map(drop);
            led.map_err(|_| "it ended at once".to_owned())
        };
        tokio::time::timeout(timeout, settled)
            .await
            .unwrap_or_else(|_| Err(format!("the log was not applied within {} s", timeout.as_secs())))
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

    /// For the streams of a leader to this server.
    pub(super) fn broken(&self) -> Arc<Notify> {
        self.inner.broken.clone()
    }

    /// The machine of a server of the membership.
    pub fn node_of(&self, raft_id: u64) -> Option<NodeId> {
        self.members().get(&raft_id).and_then(|member| member.node_id.parse().ok())
    }

    pub(super) fn channel_of(&self, leader: &Leader) -> Option<tonic::transport::Channel> {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        let member = now.membership_config.membership().get_node(&leader.raft_id)?;
        network::channel(self.dialer()?, member)
    }

    /// Who leads another server's way; `None` while nobody is known to.
    pub(super) fn other_leader(&self) -> Option<Leader> {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        let raft_id = now.current_leader.filter(|id| *id != self.raft_id())?;
        Some(Leader { raft_id, term: now.current_term })
    }

    /// When a caller that finds no leader has waited long enough.
    pub(super) fn give_up(&self) -> tokio::time::Instant {
        let elections = if self.inner.in_vain.load(Relaxed) { 1 } else { ELECTIONS_WAITED };
        tokio::time::Instant::now() + self.inner.setting.election * elections
    }

    /// The cluster has done what somebody asked.
    pub(super) fn answered(&self) {
        if self.inner.in_vain.load(Relaxed) {
            self.inner.in_vain.store(false, Relaxed);
        }
    }

    /// The cluster's time is `now`: a leader's finding, or what the leader said.
    pub fn set_time(&self, now: Timestamp) {
        *self.inner.agreed.lock().expect("no panic while it is locked") = Some((now, Instant::now()));
    }

    /// Cluster time, as this server would stamp it: never earlier than what was applied. This
    /// machine's own clock is one of several, and may be wrong by any amount: it counts alone only
    /// where there is no other.
    pub fn now(&self) -> Timestamp {
        let (applied, ago) = self.inner.hub.clock();
        let agreed = *self.inner.agreed.lock().expect("no panic while it is locked");
        let now = match agreed {
            Some((then, at)) => then.saturating_add(at.elapsed()),
            None if self.dialer().is_none() || applied == Timestamp::default() => clock::now(),
            // A little late, after a start of all servers, until their clocks are heard.
            None => applied.saturating_add(ago),
        };
        // Where what was applied is ahead, time goes on from there: one that stood still until the
        // clocks came up to it would let nothing come due.
        now.max(applied.saturating_add(ago))
    }

    /// Something that may mean another leader, or a moment; an error once it is too late.
    pub(super) async fn wait_for_news(&self, give_up: tokio::time::Instant) -> Result<(), ()> {
        if self.dialer().is_none() {
            return Err(());
        }
        if tokio::time::Instant::now() >= give_up {
            self.inner.in_vain.store(true, Relaxed);
            return Err(());
        }
        let mut metrics = self.inner.raft.metrics();
        let before = metrics.borrow_watched().current_leader;
        let news = async {
            while metrics.borrow_watched().current_leader == before {
                // Raft has ended: there will be none.
                metrics.changed().await.map_err(drop)?;
            }
            Ok(())
        };
        // The leader may be back without our hearing of any change.
        tokio::time::timeout(Duration::from_millis(50), news).await.unwrap_or(Ok(()))
    }

    /// Waits until what lies at `index` is applied here, and says whether it is; a server that is
    /// cut off just now need not hold its caller up for ever.
    pub(super) async fn applied_to(&self, index: u64, give_up: tokio::time::Instant) -> bool {
        tokio::time::timeout_at(give_up, self.inner.hub.reached(index)).await.is_ok()
    }

    /// Those who do not answer, if this server leads and no quorum has answered it of late.
    pub(super) fn check_quorum(&self) -> Result<(), Vec<u64>> {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        let limit = self.inner.setting.election * 2;
        let answered = now.last_quorum_acked.as_ref().is_none_or(|at| at.elapsed() < limit);
        let alone = now.membership_config.voter_ids().count() < 2;
        let Some(heard) = now.heartbeat.as_ref().filter(|_| !answered && !alone) else { return Ok(()) };
        let is_silent = |id: &u64| {
            *id != self.raft_id()
                && heard.get(id).and_then(Option::as_ref).is_none_or(|at| at.elapsed() >= limit)
        };
        Err(now.membership_config.voter_ids().filter(is_silent).collect())
    }

    /// Resolves once so many of the servers do not answer this one that nothing can be decided: with their
    /// RaftIds. Who asks a leader that is gone learns it no sooner than from its silence.
    pub async fn majority_lost(&self) -> Vec<u64> {
        let Some(dialer) = self.dialer() else { return std::future::pending().await };
        let pause = self.inner.setting.election * 2;
        let mut was_lost = false;
        loop {
            // An election may be all that is needed, and on a busy machine a little patience.
            tokio::time::sleep(pause).await;
            let voters = self.metrics().voters;
            let silent = self.silent_voters(dialer, &voters, pause).await;
            let is_lost = voters.len() - silent.len() <= voters.len() / 2;
            if is_lost && was_lost {
                return silent;
            }
            was_lost = is_lost;
        }
    }

    /// The unreachable voters, if too few are left for a quorum right now.
    pub(crate) async fn lost_quorum(&self) -> Option<Vec<u64>> {
        let (dialer, election) = (self.dialer()?, self.inner.setting.election);
        // A confirmed read proves a quorum more cheaply than dialling every voter.
        if let Ok(Ok(_)) = tokio::time::timeout(election / 4, self.read()).await {
            return None;
        }
        let voters = self.metrics().voters;
        let silent = self.silent_voters(dialer, &voters, election * 2).await;
        (!silent.is_empty() && silent.len() * 2 >= voters.len()).then_some(silent)
    }

    /// Those of `voters` who do not answer. One look serves all who ask within `fresh`: on a busy cluster many wait.
    async fn silent_voters(&self, dialer: &Dialer, voters: &[u64], fresh: Duration) -> Vec<u64> {
        let mut last = self.inner.silent.lock().await;
        if let Some((_, silent)) = last.as_ref().filter(|(at, _)| at.elapsed() < fresh) {
            return silent.clone();
        }
        let others = voters.iter().filter(|id| **id != self.raft_id());
        let asked = others.map(async |id| match self.node_of(*id) {
            Some(node) if dialer.answers(node).await => None,
            _ => Some(*id),
        });
        let silent: Vec<u64> = futures_util::future::join_all(asked).await.into_iter().flatten().collect();
        *last = Some((Instant::now(), silent.clone()));
        silent
    }

    pub(super) fn applied_index(&self) -> u64 {
        self.inner.hub.applied()
    }

    /// The newest state that was applied here. A follower's may be behind the leader's.
    pub fn view(&self) -> View {
        self.inner.hub.view()
    }

    /// Makes `raft_id` a learner, where it is none; returns when that is committed.
    ///
    /// # Errors
    /// This server does not lead, or another change is under way.
    pub async fn add_learner(&self, raft_id: u64, member: Member) -> Result<(), ProposeError> {
        let added = self.inner.raft.add_learner(raft_id, member, false).await;
        added.map(drop).map_err(propose_error)
    }

    /// Replaces where a member is said to be.
    ///
    /// # Errors
    /// As [`Handle::add_learner`].
    pub async fn set_member(&self, raft_id: u64, member: Member) -> Result<(), ProposeError> {
        let nodes = BTreeMap::from([(raft_id, member)]);
        let change = openraft::ChangeMembers::SetNodes(nodes);
        self.inner.raft.change_membership(change, true).await.map(drop).map_err(propose_error)
    }

    /// These servers vote, and no other; who votes no more stays a learner.
    ///
    /// # Errors
    /// As [`Handle::add_learner`].
    pub async fn set_voters(&self, voters: BTreeSet<u64>) -> Result<(), ProposeError> {
        self.inner.raft.change_membership(voters, true).await.map(drop).map_err(propose_error)
    }

    /// The target of a voter change that stopped half way, in a joint configuration. Until
    /// [`Handle::set_voters`] finishes it, the cluster needs a majority of the old voters as well.
    pub(crate) fn unfinished_voters(&self) -> Option<BTreeSet<u64>> {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        let is_committed = now.membership_config == now.committed_membership_config;
        now.membership_config.get_joint_config().get(1).filter(|_| is_committed).cloned()
    }

    /// Takes a learner out of the membership.
    ///
    /// # Errors
    /// As [`Handle::add_learner`].
    pub async fn remove_learner(&self, raft_id: u64) -> Result<(), ProposeError> {
        let change = openraft::ChangeMembers::RemoveNodes(BTreeSet::from([raft_id]));
        self.inner.raft.change_membership(change, true).await.map(drop).map_err(propose_error)
    }

    /// Hands the lead to another voter, if this server has it.
    pub async fn hand_over(&self, to: u64) {
        let _ = self.inner.raft.trigger().transfer_leader(to).await;
    }

    /// The members, as the newest membership says.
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
            learners: now.membership_config.membership().learner_ids().collect(),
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
                    // Its clock is tokio's, ours the standard one: their age is the same.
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

    /// Stops taking part. When this returns everything is on disk and the folder is free.
    /// Other clones of the handle get errors from then on.
    pub async fn shutdown(self) {
        let Some(mut open) = self.inner.open.lock().ok().and_then(|mut open| open.take()) else { return };
        open.caretaker.abort();
        // A task that panicked was reported when it did; there is nothing left to stop.
        let _ = self.inner.raft.shutdown().await;
        self.inner.hub.close();
        if let Err(e) = open.held.queue.close().await {
            tracing::error!(error = %e, "the store was not closed cleanly");
        }
        // Raft's tasks let go of the disk a moment after they end, and it has no way to wait
        // for the last of them.
        if tokio::time::timeout(Duration::from_secs(5), &mut open.held.released).await.is_err() {
            tracing::warn!("the store's files are still open");
        }
    }
}

fn leadership(metrics: &RaftMetrics<TypeConfig>) -> Leadership {
    let term = metrics.current_term;
    // A leader's first entry of its term, once applied, has everything older behind it.
    let settled = metrics.last_applied.is_some_and(|id| id.leader_id.term == term);
    Leadership { term, is_leader: metrics.state == ServerState::Leader && settled }
}

/// Tells of leadership, takes snapshots when the log has grown by much, and deletes what the
/// older of the two snapshots holds. Ends with Raft.
async fn take_care(raft: Engine, snapshots: Arc<Snapshots>, too_much: Arc<Notify>, tellers: Notifiers) {
    let mut metrics = raft.metrics();
    let mut newest = None;
    loop {
        // Under load there are thousands of figures a second, nearly all of them about the log.
        let pace = tokio::time::Instant::now() + FIGURES_EVERY;
        let (now, leader, snapshot, purged) = {
            let metrics = metrics.borrow_watched();
            let term = metrics.current_term;
            let leader = metrics.current_leader.map(|raft_id| Leader { raft_id, term });
            (leadership(&metrics), leader, metrics.snapshot, metrics.purged)
        };
        tellers.leadership.send_if_modified(|told| std::mem::replace(told, now) != now);
        tellers.leader.send_if_modified(|told| std::mem::replace(told, leader) != leader);
        if snapshot != newest {
            newest = snapshot;
            if let Some(upto) = snapshots.purge_up_to().filter(|upto| Some(*upto) > purged) {
                let _ = raft.trigger().purge_log(upto.index).await;
            }
        }
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { break },
            () = too_much.notified() => drop(raft.trigger().snapshot().await),
        }
        tokio::time::sleep_until(pace).await;
    }
}

struct Notifiers {
    leadership: watch::Sender<Leadership>,
    leader: watch::Sender<Option<Leader>>,
}

impl Drop for Notifiers {
    /// Whoever has stopped does not lead, however it stopped.
    fn drop(&mut self) {
        self.leadership.send_modify(|told| told.is_leader = false);
    }
}

pub(super) fn fatal(e: &Fatal<TypeConfig>) -> Option<String> {
    match e {
        Fatal::Stopped => None,
        other => Some(other.to_string()),
    }
}
