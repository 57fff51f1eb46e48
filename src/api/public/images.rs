//! The Images service: upload, list, inspect, remove and garbage collection.

use super::upload::Upload;
use crate::api::host::{Loaded, Progress, Secured, Step};
use crate::api::stream::Reply;
use crate::api::{Api, Fault, tenant};
use crate::clock;
use crate::model::ClusterState;
use crate::model::command::{Action, HolderChange, ImageRecord};
use crate::model::ids::{Digest, TenantName};
use crate::proto::v1;
use futures_util::{Stream, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming};

#[tonic::async_trait]
impl v1::images_server::Images for Api {
    type LoadStream = Reply<v1::LoadProgress>;
    type BuildStaticStream = Reply<v1::LoadProgress>;

    async fn load(
        &self,
        request: Request<Streaming<v1::LoadChunk>>,
    ) -> Result<Response<Self::LoadStream>, Status> {
        let chunks = request.into_inner().map(|chunk| {
            chunk.map(|chunk| Chunk { tenant: chunk.tenant, name: chunk.default_name, data: chunk.data })
        });
        Ok(Response::new(self.import(Kind::Archive, Box::pin(chunks))))
    }

    async fn build_static(
        &self,
        request: Request<Streaming<v1::BuildChunk>>,
    ) -> Result<Response<Self::BuildStaticStream>, Status> {
        let chunks = request.into_inner().map(|chunk| {
            chunk.map(|chunk| Chunk { tenant: chunk.tenant, name: chunk.name, data: chunk.data })
        });
        Ok(Response::new(self.import(Kind::StaticFolder, Box::pin(chunks))))
    }

    async fn list(
        &self,
        request: Request<v1::ListImagesRequest>,
    ) -> Result<Response<v1::ListImagesReply>, Status> {
        let tenant = tenant(&request.get_ref().tenant)?;
        let view = self.view(false).await?;
        let users = users(&view.state, &tenant);
        let own = view.state.images.iter().filter(|((of, _), _)| *of == tenant);
        let listed = |name: &str, image: v1::ImageRecord, digest: &Digest| v1::NamedImage {
            name: name.to_owned(),
            image: Some(image),
            used_by: users.get(digest).cloned().unwrap_or_default(),
            holders: holders(&view.state, digest),
            former_name: String::new(),
        };
        let named = own.map(|((_, name), record)| listed(name, (&**record).into(), &record.digest));
        let nameless = nameless(&view.state, &tenant).into_iter().map(|(digest, former_name)| {
            let image = v1::ImageRecord { digest: digest.to_string(), ..Default::default() };
            v1::NamedImage { former_name, ..listed("", image, &digest) }
        });
        Ok(Response::new(v1::ListImagesReply { images: named.chain(nameless).collect() }))
    }

    async fn inspect(
        &self,
        request: Request<v1::ImageRequest>,
    ) -> Result<Response<v1::InspectReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let view = self.view(false).await?;
        let (name, record) = self.find_image(&view.state, &tenant, &request.image)?;
        let image = self.host.image(&record.digest).await.map_err(Fault::from)?;
        let layer = |layer: crate::api::host::Layer| v1::LayerInfo {
            digest: layer.digest.to_string(),
            diff_id: layer.diff_id,
            size_bytes: layer.size_bytes,
            media_type: layer.media_type,
        };
        Ok(Response::new(v1::InspectReply {
            name,
            image: Some(v1::ImageRecord::from(&*record)),
            layers: image.layers.into_iter().map(layer).collect(),
            entrypoint: image.entrypoint,
            command: image.command,
            user: image.user,
            working_dir: image.working_dir,
            env: image.env,
            exposed_ports: image.exposed_ports,
            labels: image.labels,
            config_json: image.config_json.into(),
            holders: holders(&view.state, &record.digest),
        }))
    }

    async fn remove(
        &self,
        request: Request<v1::ImageRequest>,
    ) -> Result<Response<v1::RemoveImageReply>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let view = self.view(false).await?;
        let (name, record) = self.find_image(&view.state, &tenant, &request.image)?;
        if Digest::new(&request.image).is_ok() {
            let names: Vec<&str> = view
                .state
                .images
                .iter()
                .filter(|((of, _), other)| *of == tenant && other.digest == record.digest)
                .map(|((_, name), _)| name.as_str())
                .collect();
            if names.len() > 1 {
                let text =
                    format!("{} has several names: remove them by name, {}", record.digest, names.join(", "));
                return Err(Fault::Conflict(text).into());
            }
        }
        self.store.propose(&self.by(), Action::RemoveImage { tenant, name }).await.map_err(Fault::from)?;
        Ok(Response::new(v1::RemoveImageReply {}))
    }

    async fn gc(&self, request: Request<v1::GcRequest>) -> Result<Response<v1::GcReply>, Status> {
        // Held until the end: no image can be named while what is unnamed is being freed.
        let Ok(_alone) = self.naming.try_write() else {
            let text = "an image is being loaded or deployed: try again when that is done";
            return Err(Fault::Conflict(text.into()).into());
        };
        if !request.get_ref().dry_run {
            self.expire_registry_records().await?;
        }
        let view = self.view(false).await?;
        let keep = view.state.needed_images();
        let freed = self.host.collect_garbage(keep, request.get_ref().dry_run).await.map_err(Fault::from)?;
        Ok(Response::new(v1::GcReply {
            blobs: freed.blobs,
            layers: freed.layers,
            bytes: freed.bytes,
            missed: freed.missed,
        }))
    }
}

/// The names of the nodes that hold an image.
fn holders(state: &ClusterState, image: &Digest) -> Vec<String> {
    let mut names: Vec<String> = state.holders_of(image).map(|node| node.name.to_string()).collect();
    names.sort();
    names
}

/// What apps run under a name that was given to another image since, with that name.
fn nameless(state: &ClusterState, tenant: &TenantName) -> BTreeMap<Digest, String> {
    let own = state.images.iter().filter(|((of, _), _)| of == tenant);
    let named: BTreeSet<&Digest> = own.map(|(_, record)| &record.digest).collect();
    let running = state.instances().map(|instance| (&instance.app, instance.release));
    let wanted = state.apps.values().flat_map(|app| app.serving.into_iter().map(|number| (&app.key, number)));
    let releases = running.chain(wanted).filter(|(app, _)| app.tenant == *tenant);
    let releases = releases.filter_map(|(app, number)| state.release(app, number));
    let nameless = releases.filter(|release| !named.contains(&release.image));
    nameless.map(|release| (release.image.clone(), release.image_name.clone())).collect()
}

/// The newest release of each app that uses an image: `shop v3`.
fn users(state: &ClusterState, tenant: &TenantName) -> BTreeMap<Digest, Vec<String>> {
    let mut newest = BTreeMap::new();
    for release in state.releases.values().filter(|release| release.app.tenant == *tenant) {
        newest.insert((release.image.clone(), release.app.app.clone()), release.number);
    }
    let mut users: BTreeMap<Digest, Vec<String>> = BTreeMap::new();
    for ((image, app), number) in newest {
        users.entry(image).or_default().push(format!("{app} v{number}"));
    }
    users
}

/// A piece of an upload, of either kind.
struct Chunk {
    tenant: String,
    name: String,
    data: bytes::Bytes,
}

type Chunks = Pin<Box<dyn Stream<Item = Result<Chunk, Status>> + Send>>;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// docker-save or OCI layout: it may name its images.
    Archive,
    /// A tar of a folder: the caller names the image.
    StaticFolder,
}

impl Api {
    /// Receives, imports and names; a stream of how far it is. When the caller goes away, the
    /// stream is dropped, and with it the task and its file.
    fn import(&self, kind: Kind, chunks: Chunks) -> Reply<v1::LoadProgress> {
        let (progress, steps) = Progress::new();
        let task = tokio::spawn(self.clone().import_task(kind, chunks, progress));
        let import = Import { task: AbortOnDropHandle::new(task), steps };
        self.until_stopped(futures_util::stream::unfold(Some(import), Import::step))
    }

    async fn import_task(
        self,
        kind: Kind,
        mut chunks: Chunks,
        progress: Progress,
    ) -> Result<ImportResult, Fault> {
        let Some(first) = next(&mut chunks).await? else {
            return Err(Fault::Invalid("nothing was uploaded".into()));
        };
        let tenant = tenant(&first.tenant)?;
        // Checked before the upload, which may take minutes.
        let name = match (first.name.as_str(), kind) {
            ("", Kind::Archive) => None,
            ("", Kind::StaticFolder) => return Err(Fault::Invalid("the image to build has no name".into())),
            (written, _) => Some(self.host.image_name(written).map_err(Fault::Invalid)?),
        };
        let upload = self.receive(first, chunks, &progress).await?;
        if upload.bytes == 0 {
            return Err(Fault::Invalid("nothing was uploaded: the archive is empty".into()));
        }

        // Until the names are set, nothing else keeps the new content from being collected.
        let _naming = self.naming.read().await;
        progress.set("verifying", upload.bytes);
        let archive = upload.path().to_owned();
        let mut loaded = match kind {
            Kind::Archive => self.host.load_image(archive, progress.clone()).await?,
            Kind::StaticFolder => vec![self.host.build_static(archive, progress.clone()).await?],
        };
        drop(upload);
        give_names(&mut loaded, name, kind)?;
        // Before anything means it: what is acknowledged survives the loss of this node.
        let secured = self.secure(&loaded, &progress).await;
        self.set_names(&tenant, &loaded).await?;
        self.record_holders(&secured).await?;
        let state = self.store.view().state;
        let notes = secured.into_iter().filter_map(|(_, secured)| secured.note).collect();
        let images = loaded.into_iter().map(|image| loaded_image(&state, image)).collect();
        Ok(ImportResult { images, notes })
    }

    async fn receive(&self, first: Chunk, mut chunks: Chunks, progress: &Progress) -> Result<Upload, Fault> {
        // Overwritten at once unless others are before it.
        progress.set("waiting", 0);
        let mut upload = self.uploads.create().await?;
        let mut chunk = Some(first);
        while let Some(piece) = chunk {
            upload.write(&piece.data).await?;
            progress.set("receiving", upload.bytes);
            chunk = next(&mut chunks).await?;
        }
        upload.finish().await?;
        Ok(upload)
    }

    async fn secure(&self, loaded: &[Loaded], progress: &Progress) -> Vec<(Digest, Secured)> {
        let mut secured: Vec<(Digest, Secured)> = Vec::new();
        for image in loaded {
            if !secured.iter().any(|(digest, _)| *digest == image.digest) {
                secured.push((image.digest.clone(), self.host.secure(&image.digest, progress).await));
            }
        }
        secured
    }

    pub(in crate::api) async fn record_holders(&self, secured: &[(Digest, Secured)]) -> Result<(), Fault> {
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

    pub(in crate::api) async fn set_names(
        &self,
        tenant: &TenantName,
        loaded: &[Loaded],
    ) -> Result<(), Fault> {
        for image in loaded {
            for name in &image.names {
                let record = ImageRecord {
                    digest: image.digest.clone(),
                    size_bytes: image.size_bytes,
                    platform: image.platform.clone(),
                    loaded_at: clock::now(),
                };
                let action = Action::SetImage { tenant: tenant.clone(), name: name.clone(), image: record };
                self.store.propose(&self.by(), action).await?;
            }
        }
        Ok(())
    }
}

/// `docker save | nodectl image load -` may think for a while before it writes; a client that
/// says nothing for so long is stopped or stuck, and keeps others from their turn.
const CHUNK_WITHIN: Duration = Duration::from_secs(300);

async fn next(chunks: &mut Chunks) -> Result<Option<Chunk>, Fault> {
    let broke_off =
        |status: Status| Fault::Invalid(format!("the upload was interrupted: {}", status.message()));
    match tokio::time::timeout(CHUNK_WITHIN, chunks.next()).await {
        Ok(chunk) => chunk.transpose().map_err(broke_off),
        Err(_) => Err(Fault::Invalid("the upload stalled: no data received for five minutes".into())),
    }
}

/// An archive's own names win; `name` is for one image that has none. A built image has the
/// name that was asked for and no other.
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

/// An import under way, as its caller sees it.
struct Import {
    task: AbortOnDropHandle<Result<ImportResult, Fault>>,
    steps: watch::Receiver<Step>,
}

/// A progress bar needs no more than ten a second.
pub(in crate::api) const PROGRESS_EVERY: Duration = Duration::from_millis(100);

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
                    let message = v1::LoadProgress { stage: step.stage.into(), bytes: step.bytes, ..v1::LoadProgress::default() };
                    return Some((Ok(message), Some(this)));
                }
                // An import lets its progress go before it ends: then only its end is left to wait for.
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
    v1::LoadProgress { stage: "done".into(), bytes, images: brought.images, notes: brought.notes }
}

pub(in crate::api) fn loaded_image(state: &ClusterState, image: Loaded) -> v1::LoadedImage {
    v1::LoadedImage {
        names: image.names,
        holders: holders(state, &image.digest),
        digest: image.digest.to_string(),
        size_bytes: image.size_bytes,
        platform: image.platform,
    }
}
