//! Stores the files that an app mounts as an image that never runs, and checks a deploy against them.
//!
//! The client's archive has no times, so that a fresh checkout makes no new release. Web servers and browsers
//! rely on them, though, so the files get the time at which their content was first stored.

use super::ImageScope;
use crate::host::Loaded;
use crate::public::registry::blocking;
use crate::{Api, Fault};
use nodectl_base::clock;
use nodectl_images::{NewLayer, Pin};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::files::{BYTES_MAX, DIRECTORY, ENTRIES_MAX, image_name};
use nodectl_model::ids::{AppKey, Digest};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Write};
use std::path::{Component, Path, PathBuf};
use tar::{EntryType, Header};

/// Holds the JSON of [`Contents`].
const LABEL: &str = "nodectl.files";
/// The content, and for each entry its header, a long name and padding.
pub(super) const ARCHIVE_BYTES_MAX: u64 = BYTES_MAX + ENTRIES_MAX as u64 * 2048;
/// Each costs a lookup, and an upload nearly always equals one of the newest or none.
const RELEASES_COMPARED: usize = 5;

/// A description of stored files.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    /// Of the client's archive.
    hash: String,
    modified_s: u64,
    /// Whether each entry is a directory, by its name.
    entries: BTreeMap<String, bool>,
}

impl Api {
    /// Returns an image without a name, and the pin that keeps it.
    pub(super) async fn store_files(&self, app: &AppKey, archive: PathBuf) -> Result<(Loaded, Pin), Fault> {
        let store =
            self.host.image_store().ok_or_else(|| Fault::Unavailable("this node stores no images".into()))?;
        let path = archive.clone();
        let mut contents = blocking(move || {
            describe(&path)
                .map_err(|error| Fault::Invalid(format!("the archive of files is invalid: {error}")))
        })
        .await?;
        contents.modified_s =
            self.first_stored_at(app, &contents.hash).await.unwrap_or(clock::now().unix_ms / 1000);

        let label = serde_json::to_string(&contents).expect("contents serialize to JSON");
        // The platform is fixed, so that every server computes the same digest.
        let configuration = serde_json::json!({ "architecture": "amd64", "os": "linux", "config": { "Labels": { LABEL: label } } });
        let image = blocking(move || {
            let write = |layer: &mut dyn Write| write_layer(&archive, contents.modified_s, layer);
            store.extend(&[], &[NewLayer { known: None, write: Box::new(write) }], configuration)
        })
        .await?;

        let platform = image.platform.to_string();
        Ok((
            Loaded { names: Vec::new(), digest: image.manifest, size_bytes: image.size_bytes, platform },
            image.pin,
        ))
    }

    /// Checks that the caller may use the stored files of `spec`, and that they have every entry.
    pub(crate) async fn check_stored_files(
        &self,
        state: &ClusterState,
        app: &AppKey,
        spec: &AppSpec,
    ) -> Result<(), Fault> {
        let entries = spec.file_entries();
        if entries.is_empty() {
            return Ok(());
        }

        let advice = "run `nodectl deploy` beside their sources, with a manifest that has no stored_files";
        let Some(digest) = &spec.stored_files else {
            return Err(Fault::Invalid(format!("the files of app {app} were not uploaded: {advice}")));
        };
        let contents = match is_usable(state, app, digest) {
            true => self.contents_of(digest).await?,
            false => None,
        };
        let Some(contents) = contents else {
            return Err(Fault::NotFound(format!(
                "there are no stored files {digest}, or a concurrent deploy has replaced them: {advice}"
            )));
        };

        if let Some((_, file)) = entries.iter().find(|(name, _)| !contents.entries.contains_key(*name)) {
            return Err(Fault::Invalid(format!("the stored files of app {app} lack {file}: {advice}")));
        }
        check_seeds(spec, &contents)
    }

    /// The time of equal content among the app's recent files.
    async fn first_stored_at(&self, app: &AppKey, hash: &str) -> Option<u64> {
        for digest in recent_files(&self.store.view().state, app) {
            if let Ok(Some(contents)) = self.contents_of(&digest).await
                && contents.hash == hash
            {
                return Some(contents.modified_s);
            }
        }
        None
    }

    /// `None` for an ordinary image.
    async fn contents_of(&self, digest: &Digest) -> Result<Option<Contents>, Fault> {
        let image = self.host.image(digest).await?;
        Ok(image.labels.get(LABEL).and_then(|json| serde_json::from_str(json).ok()))
    }
}

/// The stored files of the app's current and newest releases, and its last upload.
fn recent_files(state: &ClusterState, app: &AppKey) -> Vec<Digest> {
    let releases: Vec<_> = state.releases_of(app).collect();
    let current = state.app(app).into_iter().flat_map(|app| state.current_releases(app));
    let recent = current.chain(releases.into_iter().rev().take(RELEASES_COMPARED));
    let uploaded = state.images.get(&(app.tenant.clone(), image_name(app.app.as_str())));

    let mut seen = BTreeSet::new();
    let digests = recent.filter_map(|release| release.spec.stored_files.as_ref());
    let digests = digests.chain(uploaded.map(|record| &record.digest));
    digests.filter(|digest| seen.insert(*digest)).cloned().collect()
}

/// A digest proves nothing: the files must be an upload or in a release that the caller may deploy.
fn is_usable(state: &ClusterState, app: &AppKey, digest: &Digest) -> bool {
    let has_files =
        |key: &AppKey| state.releases_of(key).any(|it| it.spec.stored_files.as_ref() == Some(digest));
    let scope = ImageScope::of_caller(app.tenant.clone());

    has_files(app)
        || scope.own_images(state).any(|(_, record)| record.digest == *digest)
        || state.apps_of(&app.tenant).any(|other| scope.owns(other.key.app.as_str()) && has_files(&other.key))
}

fn check_seeds(spec: &AppSpec, contents: &Contents) -> Result<(), Fault> {
    for process in spec.processes.values() {
        for file in &process.container.files {
            let is_seed = !file.sync && process.mounts.iter().any(|mount| mount.path == file.path);
            if is_seed && contents.entries.get(&file.entry_name()) == Some(&false) {
                return Err(Fault::Invalid(format!(
                    "{file} is a single file, and a volume has the same path: only a directory can seed a volume"
                )));
            }
        }
    }
    Ok(())
}

/// Checks the client's archive and lists its entries. Blocking.
fn describe(archive: &Path) -> io::Result<Contents> {
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut File::open(archive)?, &mut hasher)?;
    let mut contents = Contents { hash: hasher.finalize().to_hex().to_string(), ..Contents::default() };

    let mut bytes = 0_u64;
    for (count, entry) in tar::Archive::new(BufReader::new(File::open(archive)?)).entries()?.enumerate() {
        let entry = entry?;
        bytes = bytes.saturating_add(entry.size());
        if bytes > BYTES_MAX || count >= ENTRIES_MAX {
            return Err(io::Error::other(format!(
                "the limits are {} MiB and {ENTRIES_MAX} files",
                BYTES_MAX >> 20
            )));
        }

        let (path, kind) = (entry.path()?, entry.header().entry_type());
        let is_top = path.components().count() == 1;
        // In a layer, a name that starts with `.wh.` deletes another.
        let is_plain = |part: Component<'_>| matches!(part, Component::Normal(name) if !name.as_encoded_bytes().starts_with(b".wh."));
        if !path.components().all(is_plain)
            || !(kind.is_file() || kind.is_dir() || kind.is_symlink() && !is_top)
        {
            return Err(io::Error::other(format!("{path:?} has a name or type that cannot be stored")));
        }
        if is_top {
            contents.entries.insert(path.to_string_lossy().trim_end_matches('/').to_owned(), kind.is_dir());
        }
    }

    Ok(contents)
}

/// Copies the checked archive below [`DIRECTORY`], owned by root and with one time. Blocking.
fn write_layer(archive: &Path, modified_s: u64, layer: &mut dyn Write) -> io::Result<()> {
    let header = |kind: EntryType, mode: u32, size: u64| {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode & 0o777);
        header.set_size(size);
        header.set_mtime(modified_s);
        header.set_uid(0);
        header.set_gid(0);
        header
    };

    let mut layer = tar::Builder::new(layer);
    let mut parent = PathBuf::new();
    for name in DIRECTORY.split('/') {
        parent.push(name);
        layer.append_data(&mut header(EntryType::Directory, 0o755, 0), &parent, io::empty())?;
    }

    for entry in tar::Archive::new(BufReader::new(File::open(archive)?)).entries()? {
        let entry = entry?;
        let (path, kind) = (parent.join(entry.path()?), entry.header().entry_type());
        let mode = entry.header().mode()?;
        let link = entry.link_name()?.filter(|_| kind.is_symlink()).map(std::borrow::Cow::into_owned);

        match link {
            Some(target) => layer.append_link(&mut header(kind, mode, 0), &path, target)?,
            None if kind.is_file() => {
                layer.append_data(&mut header(kind, mode, entry.size()), &path, entry)?
            }
            None => layer.append_data(&mut header(kind, mode, 0), &path, io::empty())?,
        }
    }

    layer.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(entries: &[(&str, EntryType)]) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut builder = tar::Builder::new(file.reopen().unwrap());
        for (path, kind) in entries {
            let mut header = Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_mode(0o4755);
            header.set_size(0);
            match kind.is_symlink() {
                true => builder.append_link(&mut header, path, "../elsewhere").unwrap(),
                false => builder.append_data(&mut header, path, io::empty()).unwrap(),
            }
        }
        builder.finish().unwrap();
        file
    }

    #[test]
    fn a_layer_has_the_entries_below_dev_with_one_time_and_no_setuid_bits() {
        let file = archive(&[
            ("a", EntryType::Regular),
            ("b", EntryType::Directory),
            ("b/link", EntryType::Symlink),
        ]);
        let entries = describe(file.path()).unwrap().entries;
        assert_eq!(entries, BTreeMap::from([("a".to_owned(), false), ("b".to_owned(), true)]));

        let mut layer: Vec<u8> = Vec::new();
        write_layer(file.path(), 77, &mut layer).unwrap();

        let mut paths = Vec::new();
        for entry in tar::Archive::new(&layer[..]).entries().unwrap() {
            let entry = entry.unwrap();
            assert_eq!((entry.header().mtime().unwrap(), entry.header().mode().unwrap()), (77, 0o755));
            paths.push(entry.path().unwrap().display().to_string());
        }
        assert_eq!(paths, ["dev", "dev/files", "dev/files/a", "dev/files/b", "dev/files/b/link"]);
    }

    #[test]
    fn devices_whiteouts_and_links_as_entries_are_refused() {
        for entry in [("a", EntryType::Char), ("a/.wh.b", EntryType::Regular), ("a", EntryType::Symlink)] {
            assert!(describe(archive(&[entry]).path()).is_err(), "{entry:?}");
        }
    }
}
