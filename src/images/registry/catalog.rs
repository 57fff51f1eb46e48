//! The replicated records of repositories, kept among the cluster's settings.
//!
//! ```text
//! oci/TENANT/NAME@blob/DIGEST       Record: the repository has this blob
//! oci/TENANT/NAME@manifest/DIGEST   Record: and this manifest, with its references
//! oci/TENANT/NAME@tag/TAG           Tag
//! ```
//!
//! Tags and the cluster's image names are one namespace. A pushed tag records the image that it
//! named, and counts only while the name still means that image. `image load`, `image pull` and
//! `image rm` therefore replace or remove a tag without knowing about the registry.

use super::{Code, Error, OciDigest};
use crate::name::ImageName;
use nodectl_model::ClusterState;
use nodectl_model::ids::{Digest, TenantName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const PREFIX: &str = "oci/";

nodectl_model::records! {
    kept {
        pub CONTENT: Record = PREFIX, where |name| !name.contains("@tag/");
        pub TAG: Tag = PREFIX, where |name| name.contains("@tag/");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Blob,
    Manifest,
    Tag,
}

/// A blob or a manifest of a repository. A blob uses only the first two fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub size: u64,
    /// The SHA-256 digest of content that the repository knows by another.
    pub stored_as: Option<Digest>,
    pub media_type: String,
    pub blobs: Vec<OciDigest>,
    pub manifests: Vec<OciDigest>,
    pub subject: Option<OciDigest>,
    /// This and the annotations are kept only with a subject, for the referrers API.
    pub artifact_type: Option<String>,
    pub annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Tag {
    /// The manifest or index that was pushed.
    pub digest: Digest,
    /// The image in it that the cluster runs, or the reason why there is none.
    pub image: Result<Digest, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Repository {
    pub tenant: TenantName,
    /// In the normal form of image names.
    pub name: String,
}

impl Repository {
    pub fn parse(tenant: TenantName, text: &str) -> Result<Self, Error> {
        let invalid = |problem: &str| Code::NameInvalid.error(format!("the repository name {problem}"));
        if text.contains(|c: char| c.is_ascii_uppercase() || ":@".contains(c)) {
            return Err(invalid("may contain only a-z, 0-9 and . _ - /"));
        }
        let name = ImageName::parse(text).map_err(|error| invalid(error.problem))?;
        Ok(Repository { tenant, name: name.repository().to_owned() })
    }

    /// Every repository that has records or named images.
    pub fn all(state: &ClusterState) -> BTreeSet<Self> {
        let pushed = state.settings_under(PREFIX).filter_map(|(key, _)| {
            let (tenant, name) = key.split_once('@')?.0.split_once('/')?;
            Some(Repository { tenant: TenantName::new(tenant).ok()?, name: name.to_owned() })
        });
        let named = state
            .images
            .keys()
            .filter_map(|(tenant, name)| Self::parse(tenant.clone(), name.rsplit_once(':')?.0).ok());
        pushed.chain(named).collect()
    }

    pub fn key(&self, kind: Kind, id: &str) -> String {
        let kind = match kind {
            Kind::Blob => "blob",
            Kind::Manifest => "manifest",
            Kind::Tag => "tag",
        };
        format!("{PREFIX}{}/{}@{kind}/{id}", self.tenant, self.name)
    }

    /// Whether a record is unreadable, so that the content that is still needed is unknown.
    pub(super) fn has_unreadable_record(&self, state: &ClusterState) -> bool {
        !state.unreadable_records(KEPT, &format!("{PREFIX}{}/{}@", self.tenant, self.name)).is_empty()
    }

    pub fn image_name(&self, tag: &str) -> String {
        format!("{}:{tag}", self.name)
    }

    pub fn record(&self, state: &ClusterState, kind: Kind, digest: &OciDigest) -> Option<Record> {
        state.readable(&CONTENT, &self.key(kind, digest.as_str()))
    }

    pub fn manifests(&self, state: &ClusterState) -> BTreeMap<OciDigest, Record> {
        let records = state.settings_under(&self.key(Kind::Manifest, ""));
        records
            .filter_map(|(digest, setting)| {
                Some((OciDigest::parse(digest).ok()?, setting.readable(&CONTENT)?))
            })
            .collect()
    }

    /// The tag as it was pushed, unless its image name has changed since.
    pub fn pushed_tag(&self, state: &ClusterState, tag: &str) -> Option<Tag> {
        let pushed: Tag = state.readable(&TAG, &self.key(Kind::Tag, tag))?;
        (pushed.image.clone().ok() == self.named_image(state, tag)).then_some(pushed)
    }

    pub fn named_image(&self, state: &ClusterState, tag: &str) -> Option<Digest> {
        state.images.get(&(self.tenant.clone(), self.image_name(tag))).map(|image| image.digest.clone())
    }

    pub fn resolve(&self, state: &ClusterState, tag: &str) -> Option<Digest> {
        self.pushed_tag(state, tag).map(|pushed| pushed.digest).or_else(|| self.named_image(state, tag))
    }

    pub fn tags(&self, state: &ClusterState) -> BTreeMap<String, Digest> {
        let prefix = self.image_name("");
        let named = state.images.keys().filter_map(|(_, name)| name.strip_prefix(&prefix));
        let pushed = state.settings_under(&self.key(Kind::Tag, "")).map(|(tag, _)| tag);
        let tags = named.filter(|tag| !tag.contains(['@', '/'])).chain(pushed);
        tags.filter_map(|tag| Some((tag.to_owned(), self.resolve(state, tag)?))).collect()
    }

    /// The images that were loaded, pulled or built. Their content has no records.
    pub fn unrecorded_images(&self, state: &ClusterState) -> BTreeSet<Digest> {
        // Only a name shows that the repository has an image; a pushed tag may be of any manifest.
        let digests = self.tags(state).into_keys().filter_map(|tag| {
            self.named_image(state, &tag).filter(|named| self.resolve(state, &tag).as_ref() == Some(named))
        });
        digests
            .filter(|digest| self.record(state, Kind::Manifest, &digest.clone().into()).is_none())
            .collect()
    }
}

/// The stored digest of every blob and manifest that some repository has a record of.
pub fn recorded_content(state: &ClusterState) -> BTreeSet<Digest> {
    let stored = state.settings_under(PREFIX).filter_map(|(key, setting)| {
        let digest = OciDigest::parse(key.rsplit('/').next()?).ok()?;
        digest.sha256().or_else(|| setting.readable(&CONTENT)?.stored_as)
    });
    stored.collect()
}

/// The names of the pushed content that is no image of the cluster, such as charts and signatures.
pub fn artifacts(state: &ClusterState) -> Vec<String> {
    let mut names = Vec::new();
    for repository in Repository::all(state) {
        let Repository { tenant, name } = &repository;
        for tag in repository.tags(state).into_keys() {
            if repository.named_image(state, &tag).is_none() {
                names.push(format!("{tenant}/{name}:{tag}"));
            }
        }
        for (digest, record) in repository.manifests(state) {
            if record.subject.is_some() {
                names.push(format!("{tenant}/{name}@{}", digest.as_str()));
            }
        }
    }
    names
}

/// The reason why `name`, which was pushed, is not among the cluster's images.
pub fn unrunnable_reason(state: &ClusterState, tenant: &TenantName, name: &ImageName) -> Option<String> {
    let repository = Repository { tenant: tenant.clone(), name: name.repository().to_owned() };
    repository.pushed_tag(state, name.tag()?)?.image.err()
}
