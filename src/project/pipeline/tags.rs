//! The image tags in which clusters record a pipeline's builds and approvals.

use super::{Deploy, Step, Steps, fingerprint};
use std::cmp::Reverse;
use std::ops::Deref;

/// The start of the tag of a pipeline's image, for any version.
pub const IMAGE_PREFIX: &str = "pipeline-";

/// The record of a passed approval. It is kept in the cluster of the deploy before it, which is
/// known to be reachable at that moment, unlike the cluster after it.
pub struct ApprovalTag<'a, T> {
    /// The deploy step whose cluster holds the record.
    pub holder: &'a T,
    /// The start of the tags of this step, for any version.
    pub prefix: String,
    pub tag: String,
}

impl<'a, T: Deref<Target = Deploy>> ApprovalTag<'a, T> {
    /// The approval at `position`. It covers this image and the manifests of all later steps.
    /// `default_tenant` applies to the steps that name none.
    pub fn new(steps: &'a Steps<T>, position: usize, digest: &str, default_tenant: Option<&str>) -> Self {
        let (before, after) = steps.split_at(position);
        let holder = before.iter().rev().find_map(Step::target).unwrap_or_else(|| steps.first_target());

        let mut hasher = blake3::Hasher::new();
        hasher.update(digest.as_bytes());
        for target in after.iter().filter_map(Step::target) {
            let tenant = target.destination.tenant.as_deref().or(default_tenant);
            for part in [&*target.destination.context, tenant.unwrap_or_default(), &*target.flat_manifest()] {
                hasher.update(blake3::hash(part.as_bytes()).as_bytes());
            }
        }

        // Sorts after the image's own tag: a release is named after the first name of its digest.
        let prefix = format!("pipeline.approved.{}.", steps[position].name());
        let tag = format!("{prefix}{}", fingerprint::shorten(hasher.finalize()));
        Self { holder, prefix, tag }
    }
}

/// The image names that start with `prefix`, except `current` and the newest `kept` others.
/// Each name comes with the time at which its image was loaded.
pub fn obsolete(
    mut names: Vec<(String, Option<u64>)>,
    prefix: &str,
    current: &str,
    kept: usize,
) -> Vec<String> {
    names.retain(|(name, _)| name.starts_with(prefix) && name != current);
    names.sort_by_key(|(_, loaded_at_ms)| Reverse(*loaded_at_ms));
    names.into_iter().skip(kept).map(|(name, _)| name).collect()
}
