//! Finds an image by name or digest, among those that the caller may know of.

use super::ImageScope;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::command::ImageRecord;
use nodectl_model::ids::Digest;
use nodectl_model::syntax::suggest::nearest;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An image's record, with the name by which it is known.
type Found = Result<(String, Arc<ImageRecord>), Fault>;

impl Api {
    /// An image to deploy or to build on.
    pub(crate) fn find_image(&self, state: &ClusterState, scope: &ImageScope, written: &str) -> Found {
        self.find_among(scope.usable_images(state).collect(), written)
    }

    /// An image to inspect, save or remove.
    pub(crate) fn find_own_image(&self, state: &ClusterState, scope: &ImageScope, written: &str) -> Found {
        self.find_among(scope.own_images(state).collect(), written)
    }

    fn find_among(&self, images: BTreeMap<&str, &Arc<ImageRecord>>, written: &str) -> Found {
        let by_digest = |digest: &str, repository: Option<&str>| {
            // A manifest's digest vouches for none of the variants that a name has beside it.
            if let Some((name, record)) = images.iter().find(|(_, record)| record.digest.as_str() == digest) {
                let alone = ImageRecord { variants: Default::default(), ..ImageRecord::clone(record) };
                return Some((*name, Arc::new(alone)));
            }

            // The digest of an index appears only in a name.
            let found = images.iter().find(|(name, _)| names_digest(name, digest, repository));
            found.map(|(name, record)| (*name, Arc::clone(record)))
        };
        if Digest::new(written).is_ok() {
            let (name, record) = by_digest(written, None).ok_or_else(|| {
                Fault::NotFound(format!(
                    "there is no image {written}: see `nodectl image ls`; if it was just built, \
                     a concurrent build has taken its name, so deploy again"
                ))
            })?;
            return Ok((name.to_owned(), record));
        }

        let name = self.host.image_name(written).map_err(Fault::Invalid)?;
        let named = images.get(name.as_str()).copied().cloned();
        let pinned = named.or_else(|| {
            let (tagged, digest) = name.split_once('@')?;
            Some(by_digest(digest, Some(without_tag(tagged)))?.1)
        });
        match pinned {
            Some(record) => Ok((name, record)),
            None => Err(no_image(&name, images.keys().copied())),
        }
    }
}

/// Whether `name` ends in `digest` and, if one is given, is in `repository`. An archive can claim any
/// digest in its name, so one repository's names say nothing about the images of another.
fn names_digest(name: &str, digest: &str, repository: Option<&str>) -> bool {
    name.split_once('@').is_some_and(|(tagged, claimed)| {
        claimed == digest && repository.is_none_or(|repository| repository == without_tag(tagged))
    })
}

/// A colon before the last slash starts a port, not a tag.
fn without_tag(name: &str) -> &str {
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

fn no_image<'a>(name: &str, known: impl Iterator<Item = &'a str> + Clone) -> Fault {
    let repository = |name: &'a str| name.rsplit_once(':').map_or(name, |(repository, _)| repository);
    let requested = name.rsplit_once(':').map_or(name, |(repository, _)| repository);
    let mut near: BTreeSet<&str> = known.clone().filter(|other| repository(other) == requested).collect();
    // Compare only repositories: with the shared tag, `nope:latest` and `site:latest` would look similar.
    near.extend(known.filter(|other| nearest(requested, [repository(other)]).is_some()).take(3));

    let hint = if near.is_empty() {
        "list images with `nodectl image ls`, or import one with `nodectl image load FILE`".to_owned()
    } else {
        let near: Vec<&str> = near.into_iter().take(5).collect();
        format!("did you mean {}? `nodectl image ls` lists all", near.join(" or "))
    };
    Fault::NotFound(format!("there is no image {name}: {hint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_in_a_name_counts_only_in_its_own_repository() {
        assert!(names_digest("shop:1@sha256:a", "sha256:a", Some("shop")));
        assert!(names_digest("a.test:5000/shop@sha256:a", "sha256:a", Some("a.test:5000/shop")));
        assert!(!names_digest("shop@sha256:a", "sha256:a", Some("postgres")));
        assert!(!names_digest("shop@sha256:a", "sha256:b", None));
    }
}
