//! Detects a lost quorum by probing the voters.

use super::{Handle, VoterProbe};
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::Dialer;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use std::time::{Duration, Instant};

/// With WAN timing, two election periods would use up too much of a client's 30 s deadline.
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(2);

/// A probe that waited this long for a voter needs no second one to rule out a brief delay.
const CONCLUSIVE_AFTER: Duration = Duration::from_millis(2500);

/// The Raft heartbeats that a server may miss before workers avoid it. They must leave a cut-off leader before its
/// successor marks them down, which is sooner than [`Handle::check_quorum`] fails.
const CUT_OFF_HEARTBEATS: u32 = 4;

impl Handle {
    /// On the leader, the servers that have not acknowledged it lately. `None` if the others are no quorum.
    pub fn cut_off_servers(&self) -> Option<Vec<NodeId>> {
        let metrics = self.metrics();
        let limit = self.inner.setting.heartbeat_interval * CUT_OFF_HEARTBEATS;
        let is_silent = |id: &&u64| {
            **id != metrics.raft_id && metrics.heard.get(*id).is_none_or(|at| at.elapsed() >= limit)
        };

        let has_quorum = metrics.voters.iter().filter(is_silent).count() * 2 < metrics.voters.len();
        let silent = metrics.voters.iter().chain(&metrics.learners).filter(is_silent);
        has_quorum.then(|| silent.filter_map(|id| self.node_of(*id)).collect())
    }

    /// Fails with the unresponsive voters if this server leads and no quorum has acknowledged it recently.
    pub(in super::super) fn check_quorum(&self) -> Result<(), Vec<u64>> {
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

    /// Resolves with the RaftIds of the unreachable voters once too few remain for a quorum. Without it, a
    /// request to a lost leader fails only by timing out.
    pub async fn majority_lost(&self) -> Vec<u64> {
        let Some(dialer) = self.dialer() else { return std::future::pending().await };
        let pause = PROBE_PAUSE_MAX.min(self.inner.setting.election * 2);
        let mut was_lost = false;
        loop {
            // Allow time for an election, and for delays on a busy machine.
            tokio::time::sleep(pause).await;
            let voters = self.metrics().voters;
            let VoterProbe { silent, started_at, ended_at } = self.probe_voters(dialer, &voters, pause).await;
            let is_lost = voters.len() - silent.len() <= voters.len() / 2;
            if is_lost && (was_lost || ended_at - started_at >= CONCLUSIVE_AFTER) {
                return silent;
            }
            was_lost = is_lost;
        }
    }

    /// The unreachable voters, if too few are left for a quorum right now.
    pub async fn lost_quorum(&self) -> Option<Vec<u64>> {
        let (dialer, election) = (self.dialer()?, self.inner.setting.election);
        // A confirmed read proves a quorum more cheaply than dialling every voter.
        if let Ok(Ok(_)) = tokio::time::timeout(election / 4, self.read()).await {
            return None;
        }
        let voters = self.metrics().voters;
        let silent = self.probe_voters(dialer, &voters, election * 2).await.silent;
        (!silent.is_empty() && silent.len() * 2 >= voters.len()).then_some(silent)
    }

    /// The unreachable servers among `voters`. The result is cached for `fresh`, because a busy cluster has
    /// many waiting callers.
    async fn probe_voters(&self, dialer: &Dialer, voters: &[u64], fresh: Duration) -> VoterProbe {
        let mut last = self.inner.silent.lock().await;
        if let Some(probe) = last.as_ref().filter(|probe| probe.ended_at.elapsed() < fresh) {
            return probe.clone();
        }

        let started_at = Instant::now();
        let others = voters.iter().filter(|id| **id != self.raft_id());
        let calls = others.map(async |id| match self.node_of(*id) {
            Some(node) if dialer.answers(node).await => None,
            _ => Some(*id),
        });
        let silent: Vec<u64> = futures_util::future::join_all(calls).await.into_iter().flatten().collect();
        last.insert(VoterProbe { silent, started_at, ended_at: Instant::now() }).clone()
    }
}
