//! A tenant's pushed content, as its image quota sees it.
//!
//! Images count by their names (`model::tenant::images`). This adds the content that a tag reaches but that is
//! part of no image: charts, signatures and other platforms. Content that no tag reaches does not count, since
//! a member cannot collect it; its oldest records are dropped once it is larger than the quota.

use super::OciDigest;
use super::catalog::{CONTENT, Kind, PREFIX, Record, Repository};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::TenantName;
use std::collections::{BTreeMap, BTreeSet};

/// A manifest that is about to be stored.
pub struct Push<'a> {
    pub repository: &'a Repository,
    pub tag: Option<&'a str>,
    pub digest: &'a OciDigest,
    pub record: &'a Record,
}

/// The bytes of tagged content that is part of no image. With `push`, as they would be after it, if it has no
/// image to run.
pub fn attached_bytes(state: &ClusterState, tenant: &TenantName, push: Option<&Push<'_>>) -> u64 {
    let mut repositories = repositories(state, tenant);
    repositories.extend(push.map(|push| push.repository.clone()));

    let (mut sizes, mut of_images) = (BTreeMap::new(), BTreeSet::new());
    for repository in &repositories {
        let content = Content::of(state, repository, push.filter(|push| push.repository == repository));
        for digest in &content.images {
            of_images.extend(content.manifests.get(digest).into_iter().flat_map(|it| &it.blobs).cloned());
            of_images.insert(digest.clone());
        }

        for digest in content.tagged() {
            let size = match content.manifests.get(&digest) {
                Some(manifest) => manifest.size,
                None if of_images.contains(&digest) => continue,
                None => repository.record(state, Kind::Blob, &digest).map_or(0, |blob| blob.size),
            };
            sizes.insert(digest, size);
        }
    }

    sizes.retain(|digest, _| !of_images.contains(digest));
    sizes.into_values().fold(0, u64::saturating_add)
}

/// Removals of the oldest records that no tag reaches, so that the others have at most `bytes_max`.
pub fn plan_evictions(state: &ClusterState, tenant: &TenantName, bytes_max: u64) -> Vec<SettingWrite> {
    let repositories = repositories(state, tenant);
    if repositories.iter().any(|repository| repository.has_unreadable_record(state)) {
        return Vec::new();
    }

    let contents: Vec<(&Repository, Content)> =
        repositories.iter().map(|repository| (repository, Content::of(state, repository, None))).collect();
    let tagged: Vec<BTreeSet<OciDigest>> = contents.iter().map(|(_, content)| content.tagged()).collect();

    let mut untagged = Vec::new();
    for (position, (repository, _)) in contents.iter().enumerate() {
        for kind in [Kind::Blob, Kind::Manifest] {
            for (id, setting) in state.settings_under(&repository.key(kind, "")) {
                let Ok(digest) = OciDigest::parse(id) else { continue };
                // A blob that was mounted from a tagged image takes no further space.
                if !tagged.iter().any(|reached| reached.contains(&digest)) {
                    let size = setting.readable(&CONTENT).map_or(0, |record| record.size);
                    untagged.push((setting.version, position, digest, size));
                }
            }
        }
    }
    untagged.sort_by_key(|(version, ..)| std::cmp::Reverse(*version));

    let (mut total, mut evicted) = (0u64, vec![BTreeSet::new(); contents.len()]);
    for (_, position, digest, size) in untagged {
        total = total.saturating_add(size);
        if total > bytes_max {
            evicted[position].insert(digest);
        }
    }

    let each = contents.iter().zip(evicted);
    each.flat_map(|((repository, content), evicted)| removals(state, repository, content, evicted)).collect()
}

/// Removes `evicted`, after the manifests that would be incomplete without it.
fn removals(
    state: &ClusterState,
    repository: &Repository,
    content: &Content,
    mut evicted: BTreeSet<OciDigest>,
) -> Vec<SettingWrite> {
    loop {
        let is_incomplete = |(digest, record): &(&OciDigest, &Record)| {
            !evicted.contains(*digest)
                && record.blobs.iter().chain(&record.manifests).any(|it| evicted.contains(it))
        };
        let incomplete: Vec<OciDigest> =
            content.manifests.iter().filter(is_incomplete).map(|(digest, _)| digest.clone()).collect();
        if incomplete.is_empty() {
            break;
        }
        evicted.extend(incomplete);
    }

    let mut writes = Vec::new();
    for kind in [Kind::Manifest, Kind::Blob] {
        for digest in &evicted {
            let key = repository.key(kind, digest.as_str());
            let version = state.setting_version(&key);
            writes.extend((version != 0).then(|| SettingWrite::remove(key).if_version(version)));
        }
    }
    writes
}

/// The tenant's repositories that have records.
fn repositories(state: &ClusterState, tenant: &TenantName) -> BTreeSet<Repository> {
    let records = state.settings_under(&format!("{PREFIX}{tenant}/"));
    let names: BTreeSet<&str> = records.filter_map(|(key, _)| Some(key.split_once('@')?.0)).collect();
    names.into_iter().map(|name| Repository { tenant: tenant.clone(), name: name.to_owned() }).collect()
}

/// The manifests of one repository, and the ones that have names.
struct Content {
    manifests: BTreeMap<OciDigest, Record>,
    /// The manifests and indexes of pushed tags.
    tags: Vec<OciDigest>,
    images: Vec<OciDigest>,
}

impl Content {
    fn of(state: &ClusterState, repository: &Repository, push: Option<&Push<'_>>) -> Self {
        let replaced = push.and_then(|push| push.tag);
        let names = state.settings_under(&repository.key(Kind::Tag, "")).map(|(tag, _)| tag);
        let pushed =
            names.filter(|tag| Some(*tag) != replaced).filter_map(|tag| repository.pushed_tag(state, tag));
        let mut tags: Vec<OciDigest> = pushed.map(|tag| OciDigest::from(tag.digest)).collect();

        let mut manifests = repository.manifests(state);
        if let Some(push) = push {
            manifests.insert(push.digest.clone(), push.record.clone());
            tags.extend(push.tag.map(|_| push.digest.clone()));
        }

        let is_here = |name: &str| {
            name.strip_prefix(repository.name.as_str()).is_some_and(|rest| rest.starts_with([':', '@']))
        };
        let named = state.images_of(&repository.tenant).filter(|(name, _)| is_here(name));
        let images = named.flat_map(|(_, image)| image.all_images()).cloned().map(OciDigest::from).collect();

        Self { manifests, tags, images }
    }

    /// The manifests and blobs that a name reaches, with their referrers.
    fn tagged(&self) -> BTreeSet<OciDigest> {
        let mut referrers: BTreeMap<&OciDigest, Vec<&OciDigest>> = BTreeMap::new();
        for (digest, record) in &self.manifests {
            if let Some(subject) = &record.subject {
                referrers.entry(subject).or_default().push(digest);
            }
        }

        let mut pending: Vec<&OciDigest> = self.tags.iter().chain(&self.images).collect();
        let (mut manifests, mut blobs) = (BTreeSet::new(), BTreeSet::new());
        while let Some(digest) = pending.pop() {
            if !manifests.insert(digest) {
                continue;
            }
            pending.extend(referrers.remove(&digest).unwrap_or_default());
            if let Some(record) = self.manifests.get(digest) {
                pending.extend(&record.manifests);
                blobs.extend(&record.blobs);
            }
        }

        manifests.into_iter().chain(blobs).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::catalog::Tag;
    use super::*;
    use nodectl_model::cluster::settings::SettingChange;
    use nodectl_model::command::{Action, Command};
    use nodectl_model::ids::Digest;

    fn digest(number: u8) -> Digest {
        Digest::new(&format!("sha256:{}", hex::encode([number; 32]))).unwrap()
    }

    fn charts() -> Repository {
        Repository::parse(TenantName::default_tenant(), "charts").unwrap()
    }

    fn store(state: &mut ClusterState, kind: Kind, id: &str, value: &impl serde::Serialize) {
        let action = Action::ChangeSettings(vec![SettingChange::set(
            charts().key(kind, id),
            serde_json::to_string(value).unwrap(),
        )]);
        state.apply(state.index + 1, &Command::new(state.now, "test", action)).0.into_result().unwrap();
    }

    /// Stores the blob `number` of 100 bytes, and returns a manifest of 1 byte for it.
    fn upload(state: &mut ClusterState, number: u8) -> Record {
        store(state, Kind::Blob, digest(number).as_str(), &Record { size: 100, ..Record::default() });
        Record { size: 1, blobs: vec![digest(number).into()], ..Record::default() }
    }

    /// The tag `1` has the manifest 11 with the blob 1.
    fn with_chart() -> ClusterState {
        let mut state = ClusterState::default();
        let manifest = upload(&mut state, 1);
        store(&mut state, Kind::Manifest, digest(11).as_str(), &manifest);
        store(&mut state, Kind::Tag, "1", &Tag { digest: digest(11), image: Err("a chart".into()) });
        state
    }

    #[test]
    fn tags_and_their_referrers_count_but_untagged_content_does_not() {
        let (mut state, repository) = (with_chart(), charts());
        let manifest = upload(&mut state, 2);
        let signature = Record { subject: Some(digest(11).into()), ..manifest.clone() };
        let pushed = OciDigest::from(digest(12));

        let after = |tag: Option<&str>, record: &Record| {
            let push = Push { repository: &repository, tag, digest: &pushed, record };
            attached_bytes(&state, &repository.tenant, Some(&push))
        };
        assert_eq!(attached_bytes(&state, &repository.tenant, None), 101);
        assert_eq!(after(None, &manifest), 101);
        assert_eq!(after(Some("1"), &manifest), 101);
        assert_eq!(after(Some("2"), &manifest), 202);
        assert_eq!(after(None, &signature), 202);
    }

    #[test]
    fn the_oldest_untagged_content_is_evicted_with_its_manifests() {
        let mut state = with_chart();
        let manifest = upload(&mut state, 2);
        store(&mut state, Kind::Manifest, digest(12).as_str(), &manifest);
        upload(&mut state, 3);

        let evicted = |bytes_max| -> Vec<String> {
            let writes = plan_evictions(&state, &TenantName::default_tenant(), bytes_max);
            writes.into_iter().map(|write| write.key).collect()
        };
        let key = |kind, number| charts().key(kind, digest(number).as_str());
        assert!(evicted(201).is_empty());
        assert_eq!(evicted(200), [key(Kind::Manifest, 12), key(Kind::Blob, 2)]);
    }
}
