//! Receives an upload, imports it, and names its images, with a stream of progress.

use super::{ImageScope, files, holders, variants};
use crate::host::{Loaded, Progress, Secured, Step};
use crate::public::registry::blocking;
use crate::public::tenants::quota;
use crate::public::upload::Upload;
use crate::public::workloads::target;
use crate::stream::Reply;
use crate::{Api, Fault, auth};
use futures_util::{Stream, StreamExt};
use nodectl_base::background;
use nodectl_base::clock;
use nodectl_base::fair_queue::{Ticket, Wait};
use nodectl_images::{Imported, Limits, Pin, Reuse};
use nodectl_model::ClusterState;
use nodectl_model::app::variants::Variants;
use nodectl_model::command::{Action, HolderChange, ImageRecord};
use nodectl_model::ids::{AppKey, Digest, TenantName};
use nodectl_project::source::check_site_size;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// A chunk of an upload of either kind.
pub(super) struct Chunk {
    pub tenant: String,
    pub name: String,
    /// A directory holds the files of the app `name`, not a site.
    pub is_files: bool,
    /// The private files that a site publishes.
    pub downloads: Vec<String>,
    /// The client waits to hear which files of the site this node has.
    pub offers_list: bool,
    pub data: bytes::Bytes,
}

type Chunks = std::pin::Pin<Box<dyn Stream<Item = Result<Chunk, Status>> + Send>>;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    /// docker-save or OCI layout: it may name its images.
    Archive,
    /// A tar of a directory; the caller names the image.
    StaticFolder,
}

impl Api {
    /// Receives, imports and names the images, and returns a progress stream. If the caller disconnects, the
    /// stream is dropped, which cancels the task and removes its file.
    pub(super) fn import(&self, kind: Kind, chunks: Chunks) -> Reply<v1::LoadProgress> {
        let (progress, steps) = Progress::new();
        let (report_wait, wait) = watch::channel(None);
        let (report_known, known) = oneshot::channel();
        let task = self.clone().import_task(kind, chunks, progress, report_wait, report_known);
        let import =
            Import { task: AbortOnDropHandle::new(background::spawn(auth::inherit(task))), steps, wait };

        let first =
            futures_util::stream::once(known).filter_map(|known| std::future::ready(known.ok().map(Ok)));
        self.until_stopped(first.chain(futures_util::stream::unfold(Some(import), Import::step)))
    }

    async fn import_task(
        self,
        kind: Kind,
        mut chunks: Chunks,
        progress: Progress,
        wait: watch::Sender<Option<Wait>>,
        known: oneshot::Sender<v1::LoadProgress>,
    ) -> Result<ImportResult, Fault> {
        let first = tokio::time::timeout(FIRST_CHUNK_TIMEOUT, next(&mut chunks)).await;
        let Some(first) = first.map_err(|_| stalled("no data received for five minutes"))?? else {
            return Err(Fault::Invalid("nothing was uploaded".into()));
        };
        let scope = ImageScope::of_request(&first.tenant)?;
        // Checked before the upload, which may take minutes.
        let files_of = match first.is_files {
            true => Some(AppKey { tenant: scope.tenant.clone(), app: target::app_name(&first.name)? }),
            false => None,
        };
        let name = match (first.name.as_str(), kind) {
            (app, _) if first.is_files => Some(nodectl_model::app::files::image_name(app)),
            ("", Kind::Archive) => None,
            ("", Kind::StaticFolder) => return Err(Fault::Invalid("the image to build has no name".into())),
            (written, Kind::StaticFolder) => {
                let name = scope.site_name(&self.store.view().state, written);
                Some(self.host.image_name(&name).map_err(Fault::Invalid)?)
            }
            (written, Kind::Archive) => Some(self.host.image_name(written).map_err(Fault::Invalid)?),
        };
        // An archive's own names replace the default, so those are checked after the import.
        if let (Kind::StaticFolder, Some(name)) = (kind, &name) {
            scope.check_owns(name)?;
        }

        let mirror =
            match (name.as_ref().filter(|_| first.offers_list && !first.is_files), self.task_runner()) {
                (Some(name), Ok(runner)) => {
                    let owner = name.split(':').next().unwrap_or(name);
                    let key =
                        format!("{}site {name}", scope.cache_namespace(&self.store.view().state, owner));
                    Some(runner.open_mirror(key).await.map_err(|error| Fault::Internal(error.0))?)
                }
                _ => None,
            };
        if first.offers_list {
            let known_files = mirror.as_ref().map(|mirror| mirror.known_files().into());
            let _ =
                known.send(v1::LoadProgress { stage: "receiving".into(), known_files, ..Default::default() });
        } else {
            drop(known);
        }

        let slot = self.uploads.queue.join((&scope.tenant).into());
        if let Some(reason) = slot.wait() {
            wait.send_replace(Some(reason));
            progress.set(WAITING, 0);
        }
        let downloads = first.downloads.clone();
        let upload = self.receive(kind, slot, first, chunks, &progress).await?;
        if upload.bytes == 0 {
            return Err(Fault::Invalid("nothing was uploaded: the archive is empty".into()));
        }

        // Until the names are set, nothing else keeps the new content from being collected.
        let _naming = self.naming.read().await;
        progress.set("verifying", upload.bytes);
        let archive = upload.path().to_owned();
        let machines = variants::machines(&self.store.view().state);
        let (images, _pins) = match kind {
            Kind::Archive if machines.len() > 1 && self.host.image_store().is_some() => {
                Box::pin(self.load_for_each(machines, &scope, archive, progress.clone())).await?
            }
            Kind::Archive => {
                let (loaded, pins) = self.load_archive(&scope, archive, progress.clone()).await?;
                (loaded.into_iter().map(|image| (image, Variants::default())).collect(), pins)
            }
            Kind::StaticFolder => {
                let (image, pins) = match &files_of {
                    Some(app) => Box::pin(self.store_files(app, archive))
                        .await
                        .map(|(image, pin)| (image, vec![pin]))?,
                    None => {
                        let name = name.as_deref().unwrap_or_default();
                        Box::pin(self.build_site(
                            &scope.tenant,
                            name,
                            archive,
                            mirror,
                            downloads,
                            progress.clone(),
                        ))
                        .await?
                    }
                };
                (vec![(image, Variants::default())], pins)
            }
        };
        drop(upload);

        let (mut loaded, variants): (Vec<Loaded>, Vec<Variants>) = images.into_iter().unzip();
        give_names(&mut loaded, name, kind)?;
        loaded.iter().flat_map(|image| &image.names).try_for_each(|name| scope.check_owns(name))?;
        // Replicate before naming, so that an acknowledged image survives the loss of this node.
        let secured = self.secure(&loaded, &variants, &progress).await;
        // Deploying an unchanged site again leaves no event.
        if kind == Kind::Archive || !has_names(&self.view(false).await?.state, &scope.tenant, &loaded) {
            for (image, variants) in loaded.iter().zip(&variants) {
                self.set_names_with(&scope.tenant, image, variants).await?;
            }
        }
        self.record_holders(&secured).await?;
        let state = self.store.view().state;
        let notes = secured.into_iter().filter_map(|(_, secured)| secured.note).collect();
        let images = loaded.into_iter().map(|image| loaded_image(&state, image)).collect();
        Ok(ImportResult { images, notes })
    }

    /// The pins keep the images until they have names.
    async fn load_archive(
        &self,
        scope: &ImageScope,
        archive: PathBuf,
        progress: Progress,
    ) -> Result<(Vec<Loaded>, Vec<Pin>), Fault> {
        self.store.view().state.refuse_in_trial("container images")?;

        let reuse = scope.reuse(&self.store.view().state);
        let Some(store) = self.host.image_store().filter(|_| reuse != Reuse::Any) else {
            return Ok((self.host.load_image(archive, progress).await?, Vec::new()));
        };

        let mut report = move |step: nodectl_images::Progress| progress.set("unpacking", step.bytes_done);
        let import =
            move || store.import_reusing("the archive", &archive, &Limits::default(), &reuse, &mut report);
        let split = |Imported { names, manifest, platform, size_bytes, pin, .. }: Imported| {
            (Loaded { names, digest: manifest, size_bytes, platform: platform.to_string() }, pin)
        };
        Ok(blocking(import).await?.into_iter().map(split).unzip())
    }

    async fn receive(
        &self,
        kind: Kind,
        slot: Ticket,
        first: Chunk,
        mut chunks: Chunks,
        progress: &Progress,
    ) -> Result<Upload, Fault> {
        let mut upload = self.uploads.create(slot).await?;
        let is_files = first.is_files;
        let mut chunk = Some(first);
        while let Some(piece) = chunk {
            upload.write(&piece.data).await?;
            if is_files && upload.bytes > files::ARCHIVE_BYTES_MAX {
                let limit = nodectl_model::app::files::BYTES_MAX >> 20;
                return Err(Fault::TooLarge(format!("the files of a release may have {limit} MiB in all")));
            }
            if kind == Kind::StaticFolder {
                check_site_size(upload.bytes).map_err(|error| Fault::TooLarge(error.to_string()))?;
            }
            progress.set("receiving", upload.bytes);
            chunk = upload.slot.unless_idle(next(&mut chunks)).await.map_err(stalled)??;
        }

        upload.finish().await?;
        Ok(upload)
    }

    async fn secure(
        &self,
        loaded: &[Loaded],
        variants: &[Variants],
        progress: &Progress,
    ) -> Vec<(Digest, Secured)> {
        let mut images: Vec<&Digest> = loaded.iter().map(|image| &image.digest).collect();
        images.extend(variants.iter().flat_map(|variants| variants.images.values()));

        let mut secured: Vec<(Digest, Secured)> = Vec::new();
        for image in images {
            if !secured.iter().any(|(digest, _)| digest == image) {
                secured.push((image.clone(), self.host.secure(image, progress).await));
            }
        }
        secured
    }

    pub(crate) async fn record_holders(&self, secured: &[(Digest, Secured)]) -> Result<(), Fault> {
        let change = |(image, secured): &(Digest, Secured)| HolderChange {
            image: image.clone(),
            add: secured.holders.iter().copied().collect(),
            remove: BTreeSet::new(),
        };
        let changes: Vec<_> = secured.iter().map(change).filter(|change| !change.add.is_empty()).collect();
        if !changes.is_empty() {
            self.store.propose(&self.by(), Action::SetHolders { changes }).await?;
        }

        Ok(())
    }

    pub(crate) async fn set_names_with(
        &self,
        tenant: &TenantName,
        image: &Loaded,
        variants: &Variants,
    ) -> Result<(), Fault> {
        let mut transaction = self.transaction(&self.store.view().state);
        for name in &image.names {
            let record = ImageRecord {
                digest: image.digest.clone(),
                size_bytes: image.size_bytes,
                platform: image.platform.clone(),
                loaded_at: clock::now(),
                provenance: None,
                variants: variants.clone(),
            };
            quota::check_image(transaction.state(), tenant, name, &record)?;
            let action = Action::SetImage { tenant: tenant.clone(), name: name.clone(), image: record };
            transaction.add(action)?;
        }

        Ok(self.commit(transaction).await?)
    }
}

fn has_names(state: &ClusterState, tenant: &TenantName, loaded: &[Loaded]) -> bool {
    let digest_of =
        |name: &String| state.images.get(&(tenant.clone(), name.clone())).map(|image| &image.digest);
    loaded.iter().all(|image| image.names.iter().all(|name| digest_of(name) == Some(&image.digest)))
}

/// `docker save | nodectl image load -` may pause before it writes. The upload holds no slot yet.
const FIRST_CHUNK_TIMEOUT: Duration = Duration::from_secs(300);

async fn next(chunks: &mut Chunks) -> Result<Option<Chunk>, Fault> {
    let broke_off =
        |status: Status| Fault::Invalid(format!("the upload was interrupted: {}", status.message()));
    chunks.next().await.transpose().map_err(broke_off)
}

fn stalled(cause: impl std::fmt::Display) -> Fault {
    Fault::Invalid(format!("the upload stalled: {cause}"))
}

/// Names the images. An archive's own names take precedence, and `name` applies to a single unnamed image. A
/// built image gets only the requested name.
fn give_names(loaded: &mut [Loaded], name: Option<String>, kind: Kind) -> Result<(), Fault> {
    if kind == Kind::StaticFolder {
        for image in loaded {
            image.names = name.iter().cloned().collect();
        }
        return Ok(());
    }

    let unnamed = loaded.iter().filter(|image| image.names.is_empty()).count();
    let Some(image) = loaded.iter_mut().find(|image| image.names.is_empty()) else { return Ok(()) };
    match name {
        Some(name) if unnamed == 1 => image.names.push(name),
        Some(_) => {
            return Err(Fault::Invalid(format!(
                "the archive has {unnamed} images without a name, and one name cannot be given to all: save them one by one"
            )));
        }
        None => {
            return Err(Fault::Invalid(
                "the archive does not name its image: give it a name with --name NAME".into(),
            ));
        }
    }

    Ok(())
}

/// The caller's handle to an import in progress.
struct Import {
    task: AbortOnDropHandle<Result<ImportResult, Fault>>,
    steps: watch::Receiver<Step>,
    /// The reason for the stage [`WAITING`].
    wait: watch::Receiver<Option<Wait>>,
}

const WAITING: &str = "waiting";

/// A progress bar needs at most ten updates a second.
pub(crate) const PROGRESS_EVERY: Duration = Duration::from_millis(100);

impl Import {
    async fn step(this: Option<Self>) -> Option<(Result<v1::LoadProgress, Fault>, Option<Self>)> {
        let mut this = this?;
        let mut due = None;
        loop {
            tokio::select! {
                biased;
                result = &mut this.task => {
                    let bytes = this.steps.borrow().bytes;
                    let result = result.unwrap_or_else(|error| {
                        Err(Fault::Internal(format!("the import failed, see the node's log: {error}")))
                    });
                    return Some((result.map(|brought| done(brought, bytes)), None));
                }
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    let step = this.steps.borrow_and_update().clone();
                    let wait = this.wait.borrow().filter(|_| step.stage == WAITING);
                    let notes = wait.map(|reason| format!("waiting for other uploads on this server: {reason}"));
                    let (stage, notes) = (step.stage.into(), Vec::from_iter(notes));
                    let message = v1::LoadProgress { stage, bytes: step.bytes, notes, ..Default::default() };
                    return Some((Ok(message), Some(this)));
                }
                // The progress sender is dropped before the task ends; after that, wait only for the task.
                Ok(()) = this.steps.changed(), if due.is_none() => due = Some(Instant::now() + PROGRESS_EVERY),
            }
        }
    }
}

/// The images that an import produced, and notes for the user.
struct ImportResult {
    images: Vec<v1::LoadedImage>,
    notes: Vec<String>,
}

fn done(brought: ImportResult, bytes: u64) -> v1::LoadProgress {
    v1::LoadProgress {
        stage: "done".into(),
        bytes,
        images: brought.images,
        notes: brought.notes,
        known_files: None,
    }
}

pub(crate) fn loaded_image(state: &ClusterState, image: Loaded) -> v1::LoadedImage {
    v1::LoadedImage {
        names: image.names,
        holders: holders(state, &image.digest),
        digest: image.digest.to_string(),
        size_bytes: image.size_bytes,
        platform: image.platform,
    }
}
