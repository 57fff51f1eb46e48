//! Supplies a build with the buildpacks that built the app's serving image, and downloads the others.
//!
//! A registry name leads only to the newest version, so an image keeps the archives that built it. They follow it
//! to other servers, and through rollbacks, renames and restores. Downloads run in a container of their own, before
//! any of the app's code, and the checksums are computed outside it.

use super::pins::{self, Origin, Pin};
use crate::cache::Entry;
use crate::dockerfile::{self, Image, Options, Workspace};
use crate::executor::{Failure, Result, fail};
use crate::layer::{Attributes, Tree, Writer};
use nodectl_project::build_plan::Mode;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The directory of an image that holds the archives, named by their checksums.
const KEPT_DIRECTORY: &str = "nodectl-buildpacks";
/// The official buildpacks have a few megabytes. Those that bundle runtimes would bloat the image.
const KEPT_BYTES_MAX: u64 = 32 << 20;
/// Written by `fetch.sh`.
const OUTPUT: &str = "tmp/nodectl-output";

/// The settings for downloading buildpacks.
#[derive(Clone, Default)]
pub struct Downloads {
    /// Empty selects Heroku's registry.
    pub mirror: String,
    /// The user asked for the newest versions.
    pub wants_newest: bool,
}

pub(super) struct Fetcher<'a> {
    pub workspace: Workspace<'a>,
    pub options: &'a Options,
    pub downloads: &'a Downloads,
    /// The name and the image of the stack.
    pub stack: &'a str,
    pub base: &'a Image,
}

/// The buildpacks that came from outside the app and its stack, by their position in the build's list.
pub(super) struct Fetched(BTreeMap<usize, Buildpack>);

struct Buildpack {
    reference: String,
    pin: Pin,
    /// `None` for a git repository, which `compile.sh` clones at the pinned commit.
    archive: Option<Archive>,
    /// This build downloaded it, so there is no newer version.
    is_newest: bool,
}

/// A file, and the image that keeps it on disk.
struct Archive {
    path: PathBuf,
    _image: Image,
}

impl Archive {
    fn find(image: &Image, path: &str) -> Result<Option<Self>> {
        let file = image.tree()?.get(path)?.filter(|node| node.metadata.is_file());
        Ok(file.map(|node| Self { path: node.path, _image: image.clone() }))
    }
}

/// The app's serving image, and the buildpacks that built it.
struct Serving {
    image: Image,
    pins: Vec<Pin>,
}

impl Fetcher<'_> {
    /// Runs `compile` with the buildpacks in place. If it fails and the registry has newer ones, runs it once more
    /// with those: the app may need a runtime that the old ones do not know.
    pub fn build(
        &self,
        mode: Mode,
        references: &[String],
        compile: impl Fn() -> Result<Image>,
    ) -> Result<(Image, Fetched)> {
        let mut fetched = self.fetch(mode, references)?;
        self.install(&fetched)?;

        let image = match compile() {
            Ok(image) => image,
            Err(failure) => {
                if !self.update(&mut fetched) {
                    return Err(failure);
                }
                self.log("-----> The build failed with pinned buildpacks; trying the newest ones");
                self.install(&fetched)?;
                compile()?
            }
        };
        Ok((image, fetched))
    }

    fn fetch(&self, mode: Mode, references: &[String]) -> Result<Fetched> {
        let remote = self.remote(mode, references)?;
        let mut serving = None;
        if !remote.is_empty() && !self.downloads.wants_newest {
            match self.serving() {
                Ok(found) => serving = found,
                // A deploy must also work when the nodes that hold the image are down.
                Err(error) => self.log(&format!(
                    " !     Using the newest buildpacks, because those of the serving release cannot be read: {error}"
                )),
            }
        }

        let mut buildpacks = BTreeMap::new();
        for position in remote {
            let reference = &references[position];
            let name = pins::public_name(reference);
            let pin = serving.iter().flat_map(|serving| &serving.pins).find(|pin| pin.name == name);
            let buildpack = match serving.as_ref().zip(pin) {
                Some((serving, pin)) => self.restore(reference, pin, &serving.image)?,
                None => self.download(reference)?,
            };
            buildpacks.insert(position, buildpack);
        }
        Ok(Fetched(buildpacks))
    }

    /// The positions of the buildpacks that `compile.sh` finds neither in the app nor in the stack.
    fn remote(&self, mode: Mode, references: &[String]) -> Result<Vec<usize>> {
        let app = Tree::open(vec![self.workspace.context.join("app")])?;
        let stack = self.base.tree()?;
        let built_in = Path::new("buildpacks");
        let mut tries_built_in = mode != Mode::All && stack.is_directory(built_in)?;

        let mut remote = Vec::new();
        for (position, reference) in references.iter().enumerate() {
            let Some(origin) = Origin::of(reference) else { continue };
            let language = reference.trim_start_matches("heroku/");
            if mode == Mode::Chain && stack.is_directory(&built_in.join(language))? {
                tries_built_in = false;
            } else if origin != Origin::Registry || !app.is_directory(&Path::new(reference).join("bin"))? {
                remote.push(position);
            }
        }

        if tries_built_in && !remote.is_empty() {
            let detected = self.run("--mount=source=app,target=/tmp/build", "detect", "")?;
            if detected.tree()?.get(OUTPUT)?.is_some() {
                remote.clear();
            }
        }
        Ok(remote)
    }

    fn serving(&self) -> Result<Option<Serving>> {
        let store = self.workspace.store;
        let Some((digest, pin)) = self.workspace.executor.serving_image()? else { return Ok(None) };
        let document: Value = serde_json::from_slice(&store.image(&digest)?.config_json)
            .map_err(|error| Failure::of(&error))?;
        let Some(label) = document["config"]["Labels"][pins::LABEL].as_str() else { return Ok(None) };

        let pins = serde_json::from_str(label).map_err(|error| Failure::of(&error))?;
        Ok(Some(Serving { image: Image::load(store, (digest, pin))?, pins }))
    }

    /// Returns the pinned version, from `image` or else from its origin.
    fn restore(&self, reference: &str, pin: &Pin, image: &Image) -> Result<Buildpack> {
        let pinned = |archive| Buildpack {
            reference: reference.to_owned(),
            pin: pin.clone(),
            archive,
            is_newest: false,
        };
        if Origin::of(reference) == Some(Origin::Git) {
            return Ok(pinned(None));
        }
        if let Some(archive) = Archive::find(image, &kept_path(pin))?
            && pins::checksum(File::open(&archive.path)?)? == pin.checksum
        {
            return Ok(pinned(Some(archive)));
        }

        let downloaded = self.download(reference)?;
        if downloaded.pin.checksum != pin.checksum {
            fail!(
                "the app is pinned to the buildpack {pin}, but the download has the checksum {}: to accept it, \
                 deploy with --no-cache",
                downloaded.pin.checksum
            );
        }
        Ok(downloaded)
    }

    fn download(&self, reference: &str) -> Result<Buildpack> {
        let name = pins::public_name(reference);
        let origin = Origin::of(reference);
        let url = match origin {
            Some(Origin::Registry) => {
                let is_ipv6_only = nodectl_base::outbound::routes::is_ipv6_only();
                pins::registry_url(&self.downloads.mirror, reference, is_ipv6_only)
                    .map_err(|error| Failure::of(&error))?
            }
            _ => reference.to_owned(),
        };
        let is_git = origin == Some(Origin::Git);
        let problem = format!("could not fetch the buildpack {}", pins::public_name(&url));
        let image = self
            .run("", if is_git { "commit" } else { "archive" }, &url)
            .map_err(|error| error.at(&problem))?;
        let Some(output) = Archive::find(&image, OUTPUT)? else { fail!("{problem}: the download is empty") };

        let pin = if is_git {
            Pin {
                name,
                version: None,
                checksum: format!("git:{:.64}", image.tree()?.read_text(OUTPUT)?.trim()),
            }
        } else {
            let version = pins::version(File::open(&output.path)?);
            Pin { name, version, checksum: pins::checksum(File::open(&output.path)?)? }
        };
        Ok(Buildpack {
            reference: reference.to_owned(),
            pin,
            archive: (!is_git).then_some(output),
            is_newest: true,
        })
    }

    /// Replaces the registry's buildpacks with their newest versions, and returns whether any differs. The code
    /// behind a URL changes only on request.
    fn update(&self, fetched: &mut Fetched) -> bool {
        let mut has_changed = false;
        for buildpack in fetched.0.values_mut().filter(|buildpack| !buildpack.is_newest) {
            if self.workspace.executor.check_cancelled().is_err() {
                return false;
            }
            if Origin::of(&buildpack.reference) != Some(Origin::Registry) {
                self.log(&format!(
                    " !     {} is pinned. To use its newest version, deploy with --no-cache",
                    buildpack.pin.name
                ));
                continue;
            }
            match self.download(&buildpack.reference) {
                Ok(newest) => {
                    has_changed |= newest.pin.checksum != buildpack.pin.checksum;
                    *buildpack = newest;
                }
                Err(error) => self.log(&format!(" !     The check for a newer buildpack failed: {error}")),
            }
        }
        has_changed
    }

    /// Writes the files that `compile.sh` reads. They are part of its cache key.
    fn install(&self, fetched: &Fetched) -> Result<()> {
        let mut writer = Writer::new(self.workspace.context.to_owned(), &[], self.options.disk_bytes)?;
        let attributes = Attributes::file(0o644);
        for (position, Buildpack { pin, archive, is_newest, .. }) in &fetched.0 {
            let note = if *is_newest { "" } else { ", pinned; --no-cache updates it" };
            self.log(&format!("-----> Buildpack {pin}{note}"));

            let path = PathBuf::from(format!("platform/buildpacks/{position}"));
            if let Some(archive) = archive {
                writer.file(&path.with_extension("tgz"), File::open(&archive.path)?, &attributes)?;
            } else {
                let commit = pin.checksum.trim_start_matches("git:");
                writer.file(&path.with_extension("commit"), commit.as_bytes(), &attributes)?;
            }
        }
        Ok(())
    }

    /// Runs `fetch.sh` on the stack, without the cache and the app's secrets.
    fn run(&self, mount: &str, verb: &str, url: &str) -> Result<Image> {
        let mut options = Options { no_cache: true, is_generated: true, ..self.options.clone() };
        options.args.insert("BUILD_IMAGE".into(), self.stack.into());
        let command = json!(["bash", "-c", include_str!("fetch.sh"), "fetch", verb, url]);
        let text = format!("ARG BUILD_IMAGE\nFROM $BUILD_IMAGE\nRUN {mount} {command}\n");
        dockerfile::build(self.workspace, "buildpack", &text, &options)
    }

    fn log(&self, line: &str) {
        self.workspace.executor.log(line);
    }
}

impl Fetched {
    /// Adds the label, and the layer of archives.
    pub fn record(&self, workspace: Workspace<'_>, mut image: Image) -> Result<Image> {
        if !self.0.is_empty() {
            let used: Vec<&Pin> = self.0.values().map(|buildpack| &buildpack.pin).collect();
            image.config.insert("Labels", pins::LABEL, json!(used).to_string());
            image.record("buildpacks", Some(Arc::new(self.layer(workspace)?)))?;
        }
        Ok(image)
    }

    /// Has fixed times, so that apps share it and a cached build keeps its digest.
    fn layer(&self, workspace: Workspace<'_>) -> Result<Entry> {
        let attributes = |mode| Attributes { modified: Some(0), ..Attributes::file(mode) };
        let layer = workspace.cache.temporary()?;
        let mut writer = Writer::new(layer.data(), &[], u64::MAX)?;
        let directory = writer.directory(Path::new(KEPT_DIRECTORY))?;

        for Buildpack { reference, pin, archive, .. } in self.0.values() {
            // An archive that needs credentials is not for everyone who can pull the image.
            if let Some(archive) = archive
                && *reference == pin.name
                && fs::metadata(&archive.path)?.len() <= KEPT_BYTES_MAX
            {
                writer.file(Path::new(&kept_path(pin)), File::open(&archive.path)?, &attributes(0o600))?;
            }
        }

        attributes(0o755).apply(&directory)?;
        Ok(layer)
    }
}

fn kept_path(pin: &Pin) -> String {
    format!("{KEPT_DIRECTORY}/{}.tgz", pin.checksum.trim_start_matches("sha256:"))
}
