//! The leader's loop that carries out a key rotation. `model::cluster::key_rotation` decides each step.
//!
//! New keys leave this server only in calls that it makes to the other servers' addresses. There is no call
//! that fetches them, which a holder of the old CA's key could make from anywhere.

use crate::EffectError;
use crate::store::Store;
use crate::vault::Vault;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::keys::key_rotation::{
    Certificate, KeyChange, KeyRotation, LISTED_MAX, LeaderFacts, Phase, Step, Successor,
};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_pki::{KeySet, ServerKeys, SharedKeys};
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const AUTHOR: &str = "key rotation";
/// A server may write a snapshot before it answers.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
const CONCURRENT_SYNCS: usize = 32;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A node that is merely a moment behind is not named.
const PATIENCE: Duration = Duration::from_secs(3);

/// Reaches the keyring of any node, including this one.
pub trait Keyrings: Send + Sync + 'static {
    fn sync(&self, node: NodeId, request: v1::SyncKeysRequest)
    -> BoxFuture<'static, Result<(), EffectError>>;
}

/// Never returns.
pub(crate) async fn run(store: Arc<dyn Store>, keys: SharedKeys, keyrings: Arc<dyn Keyrings>) {
    let mut views = store.watch();
    let mut leader = Leader { store, keys, keyrings, generated: None, progress: Progress::at(0) };

    while let Some(view) = views.changed().await {
        if view.state.key_rotation().is_none_or(|rotation| rotation.phase == Phase::Done) {
            continue;
        }
        loop {
            match leader.step().await {
                Ok(Step::Idle) => break,
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "a step of the key rotation failed; retrying");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
        leader.generated = None;
    }
    std::future::pending().await
}

struct Leader {
    store: Arc<dyn Store>,
    keys: SharedKeys,
    keyrings: Arc<dyn Keyrings>,
    /// Until this server's keyring has them too.
    generated: Option<KeySet>,
    progress: Progress,
}

/// The answers to one step of the rotation. A new leader asks again.
struct Progress {
    step: u64,
    since: Instant,
    confirmed: BTreeSet<NodeId>,
}

impl Progress {
    fn at(step: u64) -> Self {
        Self { step, since: Instant::now(), confirmed: BTreeSet::new() }
    }
}

impl Leader {
    async fn step(&mut self) -> Result<Step, EffectError> {
        let state = self.store.read().await?.state;
        let rotation = state.key_rotation().unwrap_or_default();
        if self.progress.step != rotation.step {
            tracing::info!(phase = ?rotation.phase, step = rotation.step, "the key rotation is at a new step");
            self.progress = Progress::at(rotation.step);
        }

        let new_keys = self.new_keys(&rotation);
        let is_late = matches!(rotation.phase, Phase::Reencrypt | Phase::Retire);
        let reencryption =
            new_keys.as_ref().filter(|_| is_late).and_then(|new| self.plan_reencryption(&state, new));
        let facts = LeaderFacts {
            has_new_keys: new_keys.is_some(),
            has_old_ciphertext: reencryption.is_some(),
            confirmed: self.progress.confirmed.clone(),
        };

        let step = state.key_rotation_step(&facts);
        match &step {
            Step::Idle => {}
            Step::Generate => self.generate(&state, &rotation).await?,
            Step::Reencrypt => {
                if let Some(action) = reencryption {
                    self.store.propose(AUTHOR, action).await?;
                }
            }
            Step::Sync(nodes) => self.sync(&state, &rotation, nodes, new_keys).await?,
            Step::Advance => self.report(BTreeMap::new()).await?,
        }
        Ok(step)
    }

    fn new_keys(&self, rotation: &KeyRotation) -> Option<KeySet> {
        let authority = &rotation.successor.as_ref()?.authority.0;
        let generated = self.generated.clone().filter(|keys| keys.has_certificate(authority));
        generated.or_else(|| self.keys.get().find(authority).cloned())
    }

    /// A data key is added even to a cluster without secrets. That fails any proposal of one under the old key.
    fn plan_reencryption(&self, state: &ClusterState, new: &KeySet) -> Option<Action> {
        let only_new = Vault::new(new.cluster_key.clone());
        if !state.data_key().is_some_and(|key| only_new.unwraps(state.cluster_id, key)) {
            let key = only_new.new_data_key(state.cluster_id, self.store.now());
            return Some(Action::AddDataKey { key, replaces: state.data_key });
        }
        Vault::of_server(self.keys.clone()).plan_reseal(state).action
    }

    async fn generate(&mut self, state: &ClusterState, rotation: &KeyRotation) -> Result<(), EffectError> {
        let current = self.keys.get().current.clone();
        let (keys, endorsement) = current.successor(state.cluster_id, clock::now())?;
        let successor = Successor {
            authority: Certificate(keys.authority.certificate().to_vec()),
            endorsement: Certificate(endorsement.to_vec()),
            predecessor: Certificate(current.authority.certificate().to_vec()),
        };

        self.generated = Some(keys);
        self.propose(KeyChange::Publish { step: rotation.step, successor }).await
    }

    async fn sync(
        &mut self,
        state: &ClusterState,
        rotation: &KeyRotation,
        nodes: &[NodeId],
        new_keys: Option<KeySet>,
    ) -> Result<(), EffectError> {
        let (mut calls, mut waiting) = (Vec::new(), BTreeMap::new());
        for node in nodes.iter().filter_map(|id| state.nodes.get(id)) {
            let is_for_keys = rotation.phase == Phase::Trust && node.raft_id.is_some();
            let request = v1::SyncKeysRequest {
                incarnation: state.incarnation,
                step: rotation.step,
                phase: v1::KeyRotationPhase::from(rotation.phase).into(),
                authority: rotation.successor.as_ref().map(|it| it.authority.0.clone()).unwrap_or_default(),
                keys: new_keys.as_ref().filter(|_| is_for_keys).map(set_to_wire),
                renewal_proof: new_keys.iter().flat_map(|keys| keys.renewal_proof(node.id.0)).collect(),
            };
            let call = self.keyrings.sync(node.id, request);
            let (id, is_down) = (node.id, node.status == NodeStatus::Down);
            calls.push(async move { (id, is_down, tokio::time::timeout(SYNC_TIMEOUT, call).await) });
        }

        let answers: Vec<_> =
            futures_util::stream::iter(calls).buffer_unordered(CONCURRENT_SYNCS).collect().await;
        for (node, is_down, answer) in answers {
            let reason = match answer {
                Ok(Ok(())) => {
                    self.progress.confirmed.insert(node);
                    continue;
                }
                _ if is_down => "it is down".to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "it does not answer".to_owned(),
            };
            tracing::debug!(%node, reason, "a node has not reached the phase of the key rotation");
            waiting.insert(node, reason);
        }
        if waiting.is_empty() {
            return Ok(());
        }

        tokio::time::sleep(RETRY_INTERVAL).await;
        let is_recorded = |(node, reason): (&NodeId, &String)| {
            let recorded = state.nodes.get(node).and_then(|node| rotation.waiting.get(node.name.as_str()));
            recorded.is_some_and(|recorded| reason.starts_with(recorded))
        };
        let is_known = rotation.waiting.len() == waiting.len().min(LISTED_MAX)
            && waiting.iter().take(LISTED_MAX).all(is_recorded);
        if is_known || self.progress.since.elapsed() < PATIENCE {
            return Ok(());
        }
        self.report(waiting).await
    }

    async fn report(&self, waiting: BTreeMap<NodeId, String>) -> Result<(), EffectError> {
        let (step, confirmed) = (self.progress.step, self.progress.confirmed.clone());
        self.propose(KeyChange::Report { step, confirmed, waiting }).await
    }

    async fn propose(&self, change: KeyChange) -> Result<(), EffectError> {
        self.store.propose(AUTHOR, Action::Maintain(Maintenance::ChangeKeys(change))).await?;
        Ok(())
    }
}

/// The form of a server's keys in a backup.
pub fn to_wire(keys: &ServerKeys) -> v1::BackupKeys {
    v1::BackupKeys { others: keys.others.iter().map(set_to_wire).collect(), ..set_to_wire(&keys.current) }
}

/// # Errors
/// A key is missing or malformed.
pub fn from_wire(keys: &v1::BackupKeys) -> Result<ServerKeys, nodectl_pki::Error> {
    let set = |keys: &v1::BackupKeys| {
        KeySet::from_parts(&keys.authority_certificate, &keys.authority_key, &keys.cluster_key)
    };
    Ok(ServerKeys { current: set(keys)?, others: keys.others.iter().map(set).collect::<Result<_, _>>()? })
}

fn set_to_wire(keys: &KeySet) -> v1::BackupKeys {
    v1::BackupKeys {
        authority_certificate: Bytes::copy_from_slice(keys.authority.certificate()),
        authority_key: Bytes::copy_from_slice(keys.authority.key_der()),
        cluster_key: Bytes::copy_from_slice(&keys.cluster_key.0),
        others: Vec::new(),
    }
}
