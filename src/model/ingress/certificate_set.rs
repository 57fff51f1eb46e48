//! The certificates that a node serves, and the changes in which they travel from a server to a worker and
//! from a node to its proxy. Like `model::edge`, they hold private keys in the clear and exist only in memory.

use super::certificates::CERTIFICATES;
use crate::ClusterState;
use crate::edge::EdgeCertificate;
use crate::ids::AppKey;
use crate::project::common::differing;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use zeroize::Zeroizing;

/// Identifies one version of a stored certificate, so a renewal is a removal and an addition.
pub type CertificateId = u64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedCertificate {
    pub certificate: EdgeCertificate,
    /// The app that has its host as an on-demand name.
    pub app: Option<AppKey>,
}

/// Cloning is cheap, and comparing two versions costs only their difference.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateSet(pub OrdMap<CertificateId, Arc<ServedCertificate>>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateChanges {
    pub added: Vec<(CertificateId, Arc<ServedCertificate>)>,
    pub removed: Vec<CertificateId>,
}

/// [`CertificateChanges`] before the keys are decrypted.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StoredChanges {
    /// Each with the key of its setting.
    pub added: Vec<(CertificateId, String)>,
    pub removed: Vec<CertificateId>,
}

impl CertificateSet {
    pub fn apply(&mut self, changes: CertificateChanges) {
        for id in &changes.removed {
            self.0.remove(id);
        }
        self.0.extend(changes.added);
    }

    pub fn changes_since(&self, old: &Self) -> CertificateChanges {
        let mut changes = CertificateChanges::default();
        for (id, certificate) in differing(&old.0, &self.0) {
            match self.0.contains_key(id) {
                true => changes.added.push((*id, Arc::clone(certificate))),
                false => changes.removed.push(*id),
            }
        }
        changes
    }
}

impl CertificateChanges {
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }

    pub fn to_json(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(serde_json::to_vec(self).expect("strings and numbers serialize"))
    }
}

impl StoredChanges {
    /// The changes for a node that holds the certificates `held`.
    pub fn from_ids(mut held: BTreeSet<CertificateId>, state: &ClusterState) -> Self {
        let added = stored(state).filter(|(id, _)| !held.remove(id)).collect();
        Self { added, removed: held.into_iter().collect() }
    }

    /// The changes for a node that holds the certificates of `old`. Costs only the states' difference.
    pub fn between(old: &ClusterState, new: &ClusterState) -> Self {
        if old.incarnation != new.incarnation {
            return Self::from_ids(stored(old).map(|(id, _)| id).collect(), new);
        }

        let keys = differing(&old.settings, &new.settings).map(|(key, _)| key);
        let keys: BTreeSet<&String> = keys.filter(|key| key.starts_with(CERTIFICATES)).collect();
        let mut changes = Self::default();
        for key in keys {
            let (before, after) = (id_of(old, key), id_of(new, key));
            if before != after {
                changes.removed.extend(before);
                changes.added.extend(after.map(|id| (id, key.clone())));
            }
        }
        changes
    }
}

fn stored(state: &ClusterState) -> impl Iterator<Item = (CertificateId, String)> {
    let keys = state.settings_under(CERTIFICATES).map(|(name, _)| format!("{CERTIFICATES}{name}"));
    keys.filter_map(move |key| Some((id_of(state, &key)?, key)))
}

/// Versions start again in a restored cluster, so the incarnation is part of the id.
fn id_of(state: &ClusterState, key: &str) -> Option<CertificateId> {
    let version = state.setting(key)?.version;
    let hash = blake3::hash(format!("{} {version} {key}", state.incarnation).as_bytes());
    hash.as_bytes().first_chunk().copied().map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::settings::SettingChange;
    use crate::ingress::certificates::acme_key;

    #[test]
    fn a_renewal_among_many_certificates_is_one_removal_and_one_addition() {
        let mut old = ClusterState::default();
        let writes: Vec<_> =
            (0..500).map(|n| SettingChange::set(acme_key(&format!("{n}.test")), "")).collect();
        old.change_settings(&writes).unwrap();
        let all = StoredChanges::from_ids(BTreeSet::new(), &old);
        assert_eq!((all.added.len(), all.removed.len()), (500, 0));

        let mut new = old.clone();
        new.change_settings(&[SettingChange::set(acme_key("7.test"), "new"), SettingChange::set("a/b", "")])
            .unwrap();
        let changes = StoredChanges::between(&old, &new);
        assert_eq!(changes.added, [(id_of(&new, &acme_key("7.test")).unwrap(), acme_key("7.test"))]);
        assert_eq!(changes.removed, [id_of(&old, &acme_key("7.test")).unwrap()]);

        let held = all.added.iter().map(|(id, _)| *id).collect();
        assert_eq!(StoredChanges::from_ids(held, &new), changes, "a node that reconnects gets the same");

        new.incarnation += 1;
        assert_eq!(StoredChanges::between(&old, &new).added.len(), 500);
    }
}
