//! Decides how long the registry keeps content, and on which servers.
//!
//! A push uploads blobs long before a tag refers to them, so every record is leased from its last
//! write, and a push renews the lease of whatever it reuses. Renewal and removal both name the
//! record's version, so only one of them can succeed.

use super::OciDigest;
use super::catalog::{Kind, Repository};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::settings::{Setting, SettingWrite};
use nodectl_model::ids::Digest;
use nodectl_model::time::Timestamp;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Longer than a large push over a slow link.
const LEASE: Duration = Duration::from_secs(6 * 3600);
/// Renewing sooner would add a log entry to most requests.
const RENEW_AFTER: Duration = Duration::from_secs(3600);
/// Copies of each blob.
pub const REPLICAS: usize = 2;

/// The write that renews a record's lease, if that is due.
pub fn plan_renewal(state: &ClusterState, key: &str, now: Timestamp) -> Option<SettingWrite> {
    let setting =
        state.setting(key).filter(|setting| setting.updated_at.saturating_add(RENEW_AFTER) < now)?;
    Some(SettingWrite::set(key, &setting.value).if_version(setting.version))
}

/// Removals of the records that no tag or lease reaches. Manifests come before blobs, so a caller
/// that stops at the first conflict leaves no manifest without its blobs.
pub fn plan_removals(state: &ClusterState, repository: &Repository, now: Timestamp) -> Vec<SettingWrite> {
    if repository.has_unreadable_record(state) {
        return Vec::new();
    }

    let is_leased = |setting: &Setting| now < setting.updated_at.saturating_add(LEASE);
    let records = |kind| state.settings_under(&repository.key(kind, ""));
    let manifests = repository.manifests(state);
    let leased = records(Kind::Manifest).filter(|(_, setting)| is_leased(setting));
    let mut pending: Vec<OciDigest> =
        leased.filter_map(|(digest, _)| OciDigest::parse(digest).ok()).collect();
    pending.extend(repository.tags(state).into_values().map(OciDigest::from));

    let (mut live_manifests, mut live_blobs) = (BTreeSet::new(), BTreeSet::new());
    while let Some(digest) = pending.pop() {
        if !live_manifests.insert(digest.to_string()) {
            continue;
        }
        // Signatures and attestations live as long as their subject.
        let referrers = manifests.iter().filter(|(_, record)| record.subject.as_ref() == Some(&digest));
        pending.extend(referrers.map(|(referrer, _)| referrer.clone()));
        if let Some(record) = manifests.get(&digest) {
            pending.extend(record.manifests.iter().cloned());
            live_blobs.extend(record.blobs.iter().map(OciDigest::as_str));
        }
    }

    let mut removals = Vec::new();
    for kind in [Kind::Tag, Kind::Manifest, Kind::Blob] {
        for (id, setting) in records(kind) {
            let is_live = match kind {
                Kind::Tag => repository.pushed_tag(state, id).is_some(),
                Kind::Manifest => live_manifests.contains(id),
                Kind::Blob => live_blobs.contains(id) || is_leased(setting),
            };
            if !is_live {
                removals.push(SettingWrite::remove(repository.key(kind, id)).if_version(setting.version));
            }
        }
    }

    removals
}

/// The servers that are up, in the order in which they should store `digest`; the first
/// [`REPLICAS`] do. Rendezvous hashing lets every server compute the same order without records.
pub fn rank_servers(state: &ClusterState, digest: &Digest) -> Vec<Arc<Node>> {
    let up = state.nodes.values().filter(|node| node.raft_id.is_some() && node.status == NodeStatus::Up);
    let mut servers: Vec<_> = up.cloned().collect();
    let weight = |node: &Node| *blake3::hash(format!("{digest} {}", node.id).as_bytes()).as_bytes();
    servers.sort_by_cached_key(|node| (node.witness, node.draining, weight(node)));
    if let Some((first, others)) = servers.split_first_mut() {
        others.sort_by_key(|node| (node.witness, node.draining, node.zone == first.zone));
    }
    servers
}

#[cfg(test)]
mod tests {
    use super::super::catalog::{Record, Tag};
    use super::*;
    use nodectl_model::ids::TenantName;
    use serde_json::json;

    #[test]
    fn only_records_without_a_tag_or_a_lease_are_removed() {
        let digest = |n: u8| Digest::new(&format!("sha256:{}", hex::encode([n; 32]))).unwrap();
        let repository = Repository::parse(TenantName::default_tenant(), "shop").unwrap();
        let key = |kind, n| repository.key(kind, digest(n).as_str());
        let (old, now) = (Timestamp::default(), Timestamp::default().saturating_add(LEASE));
        let with_blob = |n| Record { blobs: vec![digest(n).into()], ..Record::default() };

        let mut state = ClusterState::default();
        let mut add = |key, value: serde_json::Value, updated_at| {
            state.settings.insert(
                key,
                Arc::new(Setting { value: value.to_string(), secret: None, version: 7, updated_at }),
            );
        };
        add(
            repository.key(Kind::Tag, "kept"),
            json!(Tag { digest: digest(1), image: Err("a chart".into()) }),
            old,
        );
        add(
            key(Kind::Manifest, 1),
            json!(Record { manifests: vec![digest(2).into()], ..Record::default() }),
            old,
        );
        add(key(Kind::Manifest, 2), json!(with_blob(12)), old);
        add(key(Kind::Manifest, 3), json!(Record { subject: Some(digest(2).into()), ..with_blob(13) }), old);
        add(key(Kind::Manifest, 4), json!(with_blob(14)), now);

        // Its image name is gone, as after `image rm`.
        add(
            repository.key(Kind::Tag, "removed"),
            json!(Tag { digest: digest(5), image: Ok(digest(5)) }),
            old,
        );
        add(key(Kind::Manifest, 5), json!(with_blob(15)), old);

        for (n, written) in [(12, old), (13, old), (14, old), (15, old), (16, now)] {
            add(key(Kind::Blob, n), json!({}), written);
        }

        let expected = [repository.key(Kind::Tag, "removed"), key(Kind::Manifest, 5), key(Kind::Blob, 15)];
        assert_eq!(
            plan_removals(&state, &repository, now),
            expected.map(|key| SettingWrite::remove(key).if_version(7))
        );
        assert_eq!(plan_renewal(&state, &key(Kind::Blob, 15), now).unwrap().if_version, Some(7));
        assert_eq!(plan_renewal(&state, &key(Kind::Blob, 16), now), None);

        // An unreadable manifest may need any of the blobs.
        let unreadable = Setting { value: "?".into(), secret: None, version: 7, updated_at: old };
        state.settings.insert(key(Kind::Manifest, 2), Arc::new(unreadable));
        assert!(plan_removals(&state, &repository, now).is_empty());
    }
}
