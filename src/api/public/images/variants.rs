//! Gives an image a variant for each platform of the cluster's nodes.
//!
//! An archive is read once per platform when it is loaded. An image from a registry, the built-in one
//! included, remembers its index, and gets its missing variants whenever it is pulled or deployed.

use super::ImageScope;
use crate::public::registry::blocking;
use crate::{Api, Fault, Loaded, Progress};
use nodectl_images::name::ImageName;
use nodectl_images::{Error, Imported, Limits, Pin, Platform};
use nodectl_model::ClusterState;
use nodectl_model::app::variants::{Variants, without_cpu_variant};
use nodectl_model::command::{Action, ImageRecord};
use nodectl_model::ids::Digest;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The platforms to import images for: this server's, then those of the other nodes that run apps.
pub(crate) fn machines(state: &ClusterState) -> Vec<Platform> {
    let own = Platform::of_this_machine();
    let others = node_platforms(state).into_iter().filter_map(parse);
    let others: Vec<Platform> = others.filter(|other| other.architecture != own.architecture).collect();
    std::iter::once(own).chain(others).collect()
}

fn node_platforms(state: &ClusterState) -> BTreeSet<&str> {
    let nodes = state.nodes.values().filter(|node| !node.witness);
    nodes.map(|node| without_cpu_variant(&node.platform)).collect()
}

pub(crate) fn parse(platform: &str) -> Option<Platform> {
    platform.split_once('/').map(|(os, architecture)| Platform::new(os, architecture, None))
}

/// The variants to record for an image that a registry lists in `index`. Those of the name's
/// `current` record stay if it is the same image.
pub(crate) fn of_index(current: Option<&ImageRecord>, image: &Digest, index: Option<Digest>) -> Variants {
    let index = index.filter(|index| index != image);
    match current {
        Some(record) if record.digest == *image && record.variants.index == index => {
            Variants { is_pulled: false, ..record.variants.clone() }
        }
        _ => Variants { index, ..Variants::default() },
    }
}

impl Api {
    /// Adds the variants that the cluster's nodes need and the image's index has. Returns a note for each
    /// one that could not be fetched; the image then runs on the other nodes only.
    pub(crate) async fn add_variants(
        &self,
        scope: &ImageScope,
        name: &str,
        progress: &Progress,
    ) -> Vec<String> {
        let state = self.store.view().state;
        let Some(record) = state.images.get(&(scope.tenant.clone(), name.to_owned())) else {
            return Vec::new();
        };
        let Some(index) = &record.variants.index else { return Vec::new() };

        let known = record.by_platform();
        let mut missing = node_platforms(&state);
        missing
            .retain(|platform| !known.contains_key(*platform) && !record.variants.absent.contains(*platform));

        let mut notes = Vec::new();
        for platform in missing {
            if let Err(fault) = Box::pin(self.add_variant(scope, name, index, platform, progress)).await {
                tracing::warn!(%name, %platform, %fault, "could not fetch a variant of an image");
                notes.push(format!("warning: could not fetch the {platform} variant of {name}: {fault}"));
            }
        }

        notes
    }

    async fn add_variant(
        &self,
        scope: &ImageScope,
        name: &str,
        index: &Digest,
        platform: &str,
        progress: &Progress,
    ) -> Result<(), Fault> {
        let Some(machine) = parse(platform) else { return Ok(()) };
        let invalid = |error: nodectl_images::name::NameError| Fault::Invalid(error.to_string());
        let repository = ImageName::parse(name).map_err(invalid)?.repository().to_owned();
        let pinned = ImageName::parse(&format!("{repository}@{index}")).map_err(invalid)?;

        // The pin keeps the variant from being collected until the record names it.
        let fetched = match self.pushed_repository(scope, index) {
            Some(repository) => self.unpack_variant(scope, &repository, index, machine).await?,
            None => self.pull_variant(scope, &pinned, machine, progress).await?,
        };
        let mut secured = Vec::new();
        if let Some((image, _)) = &fetched {
            secured.push((image.clone(), self.host.secure(image, progress).await));
        }

        // The name may have moved during the download.
        let key = (scope.tenant.clone(), name.to_owned());
        let current = self.view(false).await?.state.images.get(&key).cloned();
        let Some(current) = current.filter(|record| record.variants.index.as_ref() == Some(index)) else {
            return Ok(());
        };

        let mut image = ImageRecord::clone(&current);
        match &fetched {
            Some((variant, _)) => image.variants.images.extend([(platform.to_owned(), variant.clone())]),
            None => image.variants.absent.extend([platform.to_owned()]),
        }
        self.store.propose(&self.by(), Action::SetImage { tenant: key.0, name: key.1, image }).await?;
        self.record_holders(&secured).await
    }

    /// Loads an archive for each of `machines`. The pins keep the images until they have names.
    pub(super) async fn load_for_each(
        &self,
        machines: Vec<Platform>,
        scope: &ImageScope,
        archive: PathBuf,
        progress: Progress,
    ) -> Result<(Vec<(Loaded, Variants)>, Vec<Pin>), Fault> {
        let (store, reuse) = (self.image_store()?, scope.reuse(&self.store.view().state));
        let import = move || -> Result<Vec<Vec<Imported>>, Error> {
            let mut report = |step: nodectl_images::Progress| progress.set("unpacking", step.bytes_done);
            let (mut found, mut first_error) = (Vec::new(), None);
            for machine in &machines {
                match store.import_for(
                    machine,
                    "the archive",
                    &archive,
                    &Limits::default(),
                    &reuse,
                    &mut report,
                ) {
                    Ok(images) => found.push(images),
                    Err(error @ Error::WrongPlatform { .. }) => first_error = first_error.or(Some(error)),
                    Err(error) => return Err(error),
                }
            }
            first_error.filter(|_| found.is_empty()).map_or(Ok(found), Err)
        };
        let found = blocking(import).await?;

        let pins = found.iter().flatten().map(|image| image.pin.clone()).collect();
        let loaded = |Imported { names, manifest, platform, size_bytes, .. }: Imported| Loaded {
            names,
            digest: manifest,
            size_bytes,
            platform: platform.to_string(),
        };
        let by_machine = found.into_iter().map(|images| images.into_iter().map(loaded).collect());
        Ok((group(by_machine.collect()), pins))
    }
}

/// Makes an image a variant of the one with the same names that an earlier machine has.
fn group(by_machine: Vec<Vec<Loaded>>) -> Vec<(Loaded, Variants)> {
    let mut grouped: Vec<(Loaded, Variants)> = Vec::new();
    for image in by_machine.into_iter().flatten() {
        // An archive from `docker save` yields the same images for every machine.
        if grouped.iter().any(|(other, _)| other.digest == image.digest) {
            continue;
        }

        let platform = without_cpu_variant(&image.platform).to_owned();
        let is_sibling =
            |other: &Loaded| other.names == image.names && without_cpu_variant(&other.platform) != platform;
        match grouped.iter().position(|(other, _)| is_sibling(other)) {
            Some(at) => grouped[at].1.images.extend([(platform, image.digest)]),
            None => grouped.push((image, Variants::default())),
        }
    }

    grouped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(name: &str, platform: &str, digit: char) -> Loaded {
        let digest = Digest::new(&format!("sha256:{}", digit.to_string().repeat(64))).unwrap();
        Loaded { names: vec![name.to_owned()], digest, size_bytes: 1, platform: platform.to_owned() }
    }

    #[test]
    fn images_of_one_name_become_variants() {
        let amd64 = vec![image("shop:1", "linux/amd64", 'a'), image("blog:1", "linux/amd64", 'b')];
        let arm64 = vec![image("shop:1", "linux/arm64/v8", 'c'), image("wiki:1", "linux/arm64", 'd')];

        let grouped = group(vec![amd64.clone(), arm64, amd64]);
        let summary: Vec<(&str, Vec<&str>)> = grouped
            .iter()
            .map(|(image, variants)| (&*image.names[0], variants.images.keys().map(String::as_str).collect()))
            .collect();
        assert_eq!(summary, [("shop:1", vec!["linux/arm64"]), ("blog:1", vec![]), ("wiki:1", vec![])]);
    }
}
