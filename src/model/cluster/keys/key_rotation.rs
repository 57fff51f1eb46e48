//! The replacement of the CA key and the cluster key, as a state machine. [`ClusterState::key_rotation_step`]
//! decides what the leader does next, and [`KeyChange`] records the result.
//!
//! ```text
//!  Trust ──► Reissue ──► Reencrypt ──► Retire ──► Done
//!    ▲                                   │
//!    └── a server with the new keys was removed meanwhile
//! ```
//! A phase ends when every node has confirmed it, so no two nodes are more than one phase apart. The state holds
//! only certificates: the leader sends the private keys to each server directly.

use crate::apply::Effects;
use crate::cluster::features::LEVEL_5;
use crate::cluster::members::TokenKind;
use crate::cluster::records::{KEY_ROTATION, Unreadable};
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::NodeId;
use crate::state::ClusterState;
use crate::time::Timestamp;
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) const RECORD: &str = "cluster/key-rotation";
/// Each rotation adds a link to a client's chain, which may have six.
const FORMER_AUTHORITIES_MAX: usize = 4;
const LINEAGE_MAX: usize = 2 * FORMER_AUTHORITIES_MAX;
/// These two keep the record below the size limit of a setting.
pub const LISTED_MAX: usize = 50;
const REASON_CHARS_MAX: usize = 160;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Nodes trust the new CA beside the old one, and servers store the new keys.
    #[default]
    Trust,
    /// Servers use the new keys, and every node and proxy gets a certificate of the new CA.
    Reissue,
    /// The leader encrypts every secret under a data key that the new cluster key wraps.
    Reencrypt,
    /// Nodes distrust the old CA and close its connections, and servers delete the old keys.
    Retire,
    Done,
}

/// The current or last rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyRotation {
    pub phase: Phase,
    /// Rises with every transition, also from one rotation to the next.
    pub step: u64,
    pub started_at_ms: u64,
    pub finished_at_ms: u64,
    /// `None` until a leader has generated keys.
    pub successor: Option<Successor>,
    /// The ids of the servers that may have the successor's keys.
    holders: BTreeSet<String>,
    /// The former CAs and their endorsements, newest first. They lead a client from the CA that it knows to the
    /// current one.
    pub lineage: Vec<Certificate>,
    /// The nodes that hold up the phase, by name, each with the reason.
    pub waiting: BTreeMap<String, String>,
    pub revoked_tokens: Vec<String>,
    /// When the servers stopped using each former CA, newest first. Since level 5.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replaced_at_ms: Vec<u64>,
}

impl KeyRotation {
    /// Whether a token or certificate from that time is of a CA that the lineage lacks once this rotation is done.
    /// Its holder can then no longer authenticate the servers.
    pub fn outdates(&self, issued_at_ms: u64) -> bool {
        let pending = usize::from(matches!(self.phase, Phase::Trust | Phase::Reissue));
        self.replaced_at_ms.get(FORMER_AUTHORITIES_MAX - pending).is_some_and(|at_ms| issued_at_ms < *at_ms)
    }
}

/// The public part of the new keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    pub authority: Certificate,
    /// The new CA's name and key, signed by `predecessor`.
    pub endorsement: Certificate,
    pub predecessor: Certificate,
}

/// X.509, in DER.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Certificate(pub Vec<u8>);

/// The key with which a login gets a certificate of a later CA. Its old certificate proves nothing, because
/// whoever has the old CA's key can make one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoginKey {
    /// SHA-256 of the public key.
    pub hash: [u8; 32],
    /// The end of the time in which its latest certificate can be renewed.
    pub expires_at: Timestamp,
}

/// A command. One that names a `step` is refused unless the rotation is still at it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyChange {
    Start,
    Publish {
        step: u64,
        successor: Successor,
    },
    /// Ends the phase if `confirmed` has every node.
    Report {
        step: u64,
        confirmed: BTreeSet<NodeId>,
        waiting: BTreeMap<NodeId, String>,
    },
    /// A login keeps the first key that it registers; registering that again extends it.
    RegisterLogin {
        operator: u128,
        key: LoginKey,
    },
}

/// The inputs of a step that are not in the state.
#[derive(Clone, Debug, Default)]
pub struct LeaderFacts {
    pub has_new_keys: bool,
    /// The old cluster key still opens a data key in use.
    pub has_old_ciphertext: bool,
    /// The nodes that have confirmed the current step to this leader.
    pub confirmed: BTreeSet<NodeId>,
}

/// The leader's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Idle,
    /// Generate keys, and propose [`KeyChange::Publish`].
    Generate,
    Reencrypt,
    /// Ask these nodes to reach the current phase.
    Sync(Vec<NodeId>),
    /// Propose [`KeyChange::Report`].
    Advance,
}

impl ClusterState {
    pub fn key_rotation(&self) -> Option<KeyRotation> {
        self.readable(&KEY_ROTATION, RECORD)
    }

    pub fn read_key_rotation(&self) -> Result<Option<KeyRotation>, Unreadable> {
        self.read(&KEY_ROTATION, RECORD)
    }

    pub fn key_rotation_step(&self, facts: &LeaderFacts) -> Step {
        let Some(rotation) = self.key_rotation() else { return Step::Idle };
        let pending = self.nodes.values().filter(|node| !facts.confirmed.contains(&node.id));
        let (servers, workers): (Vec<_>, Vec<_>) = pending.partition(|node| node.raft_id.is_some());

        match rotation.phase {
            Phase::Done => Step::Idle,
            // Nothing uses the new keys yet, so it is simplest to replace those that a dead leader took with it.
            Phase::Trust if !facts.has_new_keys || rotation.holders != self.server_ids() => Step::Generate,
            Phase::Reencrypt | Phase::Retire if facts.has_old_ciphertext => Step::Reencrypt,
            // A worker gets its certificate from any server, so all of them must have switched.
            Phase::Reissue if !servers.is_empty() => Step::Sync(servers.iter().map(|node| node.id).collect()),
            _ if servers.is_empty() && workers.is_empty() => Step::Advance,
            _ => Step::Sync(servers.iter().chain(&workers).map(|node| node.id).collect()),
        }
    }

    /// A node that joined after the first phase would know only one of the two CAs.
    pub(crate) fn check_keys_allow_join(&self) -> Result<(), Rejection> {
        match self.key_rotation().map(|rotation| rotation.phase) {
            None | Some(Phase::Trust | Phase::Done) => Ok(()),
            Some(_) => Err(Rejection::Conflict(
                "the cluster's keys are being replaced: wait for `nodectl cluster rotate-keys`, then join with a \
                 new token"
                    .into(),
            )),
        }
    }

    pub(crate) fn change_keys(
        &mut self,
        fx: &mut Effects<'_>,
        change: &KeyChange,
    ) -> Result<Reply, Rejection> {
        let known = self.key_rotation().filter(|rotation| rotation.phase != Phase::Done);
        let at = |step: u64| {
            let moved = || Rejection::Conflict("the key rotation has moved on".into());
            known.clone().filter(|rotation| rotation.step == step).ok_or_else(moved)
        };

        match change {
            KeyChange::RegisterLogin { operator, key } => Ok(self.register_login_key(*operator, *key)),
            KeyChange::Start if known.is_some() => Ok(Reply::Unchanged),
            KeyChange::Start => {
                let KeyRotation { step, lineage, mut replaced_at_ms, finished_at_ms, .. } =
                    self.key_rotation().unwrap_or_default();
                // Rotations below level 5 recorded no times, so the end of the last one stands in for them.
                if self.feature_level >= LEVEL_5 && replaced_at_ms.len() < lineage.len() / 2 {
                    replaced_at_ms.resize(lineage.len() / 2, finished_at_ms);
                }
                let started_at_ms = self.now.unix_ms;
                let rotation =
                    KeyRotation { step, lineage, started_at_ms, replaced_at_ms, ..KeyRotation::default() };
                self.move_rotation(fx, rotation, "started")
            }
            KeyChange::Publish { step, successor } => {
                let rotation = at(*step)?;
                if rotation.phase != Phase::Trust {
                    return Err(Rejection::Conflict("the new keys are already in use".into()));
                }
                let (successor, holders) = (Some(successor.clone()), self.server_ids());
                self.move_rotation(fx, KeyRotation { successor, holders, ..rotation }, "generated new keys")
            }
            KeyChange::Report { step, confirmed, waiting } => {
                let rotation = at(*step)?;
                if self.nodes.keys().all(|node| confirmed.contains(node)) {
                    return self.end_phase(fx, rotation);
                }
                self.record_waiting(fx, rotation, waiting)
            }
        }
    }

    fn end_phase(&mut self, fx: &mut Effects<'_>, mut rotation: KeyRotation) -> Result<Reply, Rejection> {
        let has_same_servers = rotation.holders == self.server_ids();
        let (phase, message) = match (rotation.phase, rotation.successor.clone()) {
            (Phase::Trust, Some(successor)) if has_same_servers => {
                let earlier = std::mem::take(&mut rotation.lineage);
                let links = [successor.endorsement, successor.predecessor].into_iter().chain(earlier);
                rotation.lineage = links.take(LINEAGE_MAX).collect();
                (Phase::Reissue, "every node trusts the new CA")
            }
            (Phase::Trust | Phase::Done, _) => {
                return Err(Rejection::Conflict(
                    "the servers have changed since the keys were generated".into(),
                ));
            }
            (Phase::Reissue, _) => {
                if self.feature_level >= LEVEL_5 {
                    rotation.replaced_at_ms.insert(0, self.now.unix_ms);
                    rotation.replaced_at_ms.truncate(FORMER_AUTHORITIES_MAX + 1);
                }
                (Phase::Reencrypt, "every node has a certificate of the new CA")
            }
            (Phase::Reencrypt, _) => (Phase::Retire, "every secret is encrypted under the new cluster key"),
            (Phase::Retire, _) if has_same_servers => {
                rotation.finished_at_ms = self.now.unix_ms;
                rotation.revoked_tokens = self.revoke_join_tokens(fx)?;
                (Phase::Done, "done; no node accepts the old keys")
            }
            (Phase::Retire, _) => {
                (rotation.successor, rotation.holders) = (None, BTreeSet::new());
                (Phase::Trust, "starting again, because a server that has the new keys was removed")
            }
        };
        self.move_rotation(fx, KeyRotation { phase, ..rotation }, message)
    }

    /// They pin the old CA, whose holder could pose as the cluster, take the secret and join as a server.
    fn revoke_join_tokens(&mut self, fx: &mut Effects<'_>) -> Result<Vec<String>, Rejection> {
        let tokens =
            self.tokens.values().filter(|token| matches!(token.kind, TokenKind::Server | TokenKind::Worker));
        let mut ids: Vec<String> = tokens.map(|token| token.id.clone()).collect();
        for id in &ids {
            self.revoke_token(fx, id)?;
        }
        ids.truncate(LISTED_MAX);
        Ok(ids)
    }

    fn record_waiting(
        &mut self,
        fx: &mut Effects<'_>,
        rotation: KeyRotation,
        waiting: &BTreeMap<NodeId, String>,
    ) -> Result<Reply, Rejection> {
        let named = waiting.iter().filter_map(|(node, reason)| {
            Some((self.nodes.get(node)?.name.to_string(), reason.chars().take(REASON_CHARS_MAX).collect()))
        });
        let waiting: BTreeMap<String, String> = named.take(LISTED_MAX).collect();
        if waiting == rotation.waiting {
            return Ok(Reply::Unchanged);
        }

        let names = waiting.keys().cloned().collect::<Vec<_>>().join(", ");
        self.change_settings(&[KEY_ROTATION.set(RECORD, &KeyRotation { waiting, ..rotation })])?;
        if !names.is_empty() {
            rotation_event(fx, &format!("waiting for {names}"));
        }
        Ok(Reply::Done)
    }

    fn move_rotation(
        &mut self,
        fx: &mut Effects<'_>,
        to: KeyRotation,
        message: &str,
    ) -> Result<Reply, Rejection> {
        let rotation = KeyRotation { step: self.index.max(to.step + 1), waiting: BTreeMap::new(), ..to };
        self.change_settings(&[KEY_ROTATION.set(RECORD, &rotation)])?;
        rotation_event(fx, message);
        Ok(Reply::Done)
    }

    fn register_login_key(&mut self, operator: u128, key: LoginKey) -> Reply {
        match self.operators.get_mut(&operator) {
            Some(login) if login.key.is_none_or(|known| known.hash == key.hash) => {
                Arc::make_mut(login).key = Some(key);
                Reply::Done
            }
            _ => Reply::Unchanged,
        }
    }

    fn server_ids(&self) -> BTreeSet<String> {
        self.servers().map(|node| node.id.to_string()).collect()
    }
}

fn rotation_event(fx: &mut Effects<'_>, message: &str) {
    fx.event(EventKind::AccessChanged, None, "cluster".into(), format!("key rotation: {message}"));
}

impl From<Certificate> for String {
    fn from(certificate: Certificate) -> Self {
        BASE64.encode(&certificate.0)
    }
}

impl TryFrom<String> for Certificate {
    type Error = data_encoding::DecodeError;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        BASE64.decode(text.as_bytes()).map(Self)
    }
}
