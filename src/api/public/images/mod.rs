//! The Images service: upload, list, inspect, tag, remove and garbage collection.

pub(crate) mod carry_over;
mod files;
mod import;
mod lookup;
mod scope;
pub(crate) mod variants;

pub(crate) use import::{PROGRESS_EVERY, loaded_image};
pub(crate) use scope::ImageScope;

use crate::sensitive::HIDDEN;
use crate::stream::Reply;
use crate::{Api, Fault};
use futures_util::StreamExt;
use import::{Chunk, Kind};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::command::{Action, ImageRecord};
use nodectl_model::ids::Digest;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

#[nodectl_macros::async_impl]
impl v1::images_server::Images for Api {
    type LoadStream = Reply<v1::LoadProgress>;
    type BuildStaticStream = Reply<v1::LoadProgress>;

    async fn load(
        &self,
        request: Request<Streaming<v1::LoadChunk>>,
    ) -> Result<Response<Self::LoadStream>, Status> {
        let chunks = request.into_inner().map(|chunk| {
            chunk.map(|chunk| Chunk {
                tenant: chunk.tenant,
                name: chunk.default_name,
                is_files: false,
                downloads: Vec::new(),
                offers_list: false,
                data: chunk.data,
            })
        });
        Ok(Response::new(self.import(Kind::Archive, Box::pin(chunks))))
    }

    async fn build_static(
        &self,
        request: Request<Streaming<v1::BuildChunk>>,
    ) -> Result<Response<Self::BuildStaticStream>, Status> {
        let chunks = request.into_inner().map(|chunk| {
            chunk.map(|chunk| Chunk {
                tenant: chunk.tenant,
                name: chunk.name,
                is_files: chunk.is_files,
                downloads: chunk.downloads,
                offers_list: chunk.offers_list,
                data: chunk.data,
            })
        });
        Ok(Response::new(self.import(Kind::StaticFolder, Box::pin(chunks))))
    }

    async fn list(
        &self,
        request: Request<v1::ListImagesRequest>,
    ) -> Result<Response<v1::ListImagesReply>, Status> {
        let scope = ImageScope::of_request(&request.get_ref().tenant)?;
        let view = self.view(false).await?;
        let users = users(&view.state, &scope);
        let own = scope.own_images(&view.state);

        let listed = |name: &str, image: v1::ImageRecord, digest: &Digest| v1::NamedImage {
            name: name.to_owned(),
            image: Some(image),
            used_by: users.get(digest).cloned().unwrap_or_default(),
            holders: holders(&view.state, digest),
            former_name: String::new(),
        };

        let named = own.map(|(name, record)| listed(name, (&**record).into(), &record.digest));
        let nameless = nameless(&view.state, &scope).into_iter().map(|(digest, former_name)| {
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
        let scope = ImageScope::of_request(&request.tenant)?;
        let view = self.view(false).await?;
        let find = |written: &str| self.find_own_image(&view.state, &scope, written);
        let local_name = super::registry::in_own_registry(&view.state, &request.image);
        let named = find(&request.image).or_else(|error| local_name.map_or(Err(error), find));
        let (name, record) = match (named, scope.release_of_digest(&view.state, &request.image)) {
            (Err(_), Some(release)) => self.image_of_release(release).await?,
            (named, _) => named?,
        };
        let mut image = self.host.image(&record.digest).await.map_err(Fault::from)?;
        if !scope.may_read(&view.state, &name, &record, &image.labels) {
            hide_variables(&mut image);
        }

        let layer = |layer: crate::host::Layer| v1::LayerInfo {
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

    async fn tag(
        &self,
        request: Request<v1::TagImageRequest>,
    ) -> Result<Response<v1::TagImageReply>, Status> {
        let request = request.into_inner();
        let scope = ImageScope::of_request(&request.tenant)?;
        let name = self.host.image_name(&request.name).map_err(Fault::Invalid)?;
        if name.contains('@') {
            return Err(Fault::Invalid("the new name must have no digest, such as shop:1.4".into()).into());
        }
        scope.check_owns(&name)?;

        // The image may lose its other names meanwhile.
        let _naming = self.naming.read().await;
        let view = self.view(false).await?;
        let (_, record) = self.find_image(&view.state, &scope, &request.image)?;
        let mut image = ImageRecord { loaded_at: self.store.now(), ..ImageRecord::clone(&record) };
        // No registry has the image under the new name.
        image.variants.is_pulled = false;
        let action = Action::SetImage { tenant: scope.tenant, name, image };
        self.store.propose(&self.by(), action).await.map_err(Fault::from)?;

        Ok(Response::new(v1::TagImageReply {}))
    }

    async fn remove(
        &self,
        request: Request<v1::ImageRequest>,
    ) -> Result<Response<v1::RemoveImageReply>, Status> {
        let request = request.into_inner();
        let scope = ImageScope::of_request(&request.tenant)?;
        let view = self.view(false).await?;
        let (name, record) = self.find_own_image(&view.state, &scope, &request.image)?;
        if Digest::new(&request.image).is_ok() {
            let same = scope.own_images(&view.state).filter(|(_, other)| other.digest == record.digest);
            let names: Vec<&str> = same.map(|(name, _)| name).collect();
            if names.len() > 1 {
                let text =
                    format!("{} has several names: remove them by name, {}", record.digest, names.join(", "));
                return Err(Fault::Conflict(text).into());
            }
        }

        scope.check_owns(&name)?;
        let tenant = scope.tenant;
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

fn apps<'a>(state: &'a ClusterState, scope: &'a ImageScope) -> impl Iterator<Item = &'a Arc<App>> {
    state.apps_of(&scope.tenant).filter(move |app| scope.owns(app.key.app.as_str()))
}

/// The images that apps still run although their names now mean other images, with those names.
fn nameless(state: &ClusterState, scope: &ImageScope) -> BTreeMap<Digest, String> {
    let named: BTreeSet<&Digest> = scope.usable_images(state).map(|(_, record)| &record.digest).collect();
    let mut nameless = BTreeMap::new();
    for app in apps(state, scope) {
        let numbers = state.instances_of(&app.key).map(|instance| instance.release).chain(app.serving);
        let releases = numbers.filter_map(|number| state.release(&app.key, number));
        let releases = releases.filter(|release| !named.contains(&release.image));
        nameless.extend(releases.map(|release| (release.image.clone(), release.image_name.clone())));
    }
    nameless
}

/// The newest release of each app that uses an image: `shop v3`.
fn users(state: &ClusterState, scope: &ImageScope) -> BTreeMap<Digest, Vec<String>> {
    let mut newest = BTreeMap::new();
    for release in apps(state, scope).flat_map(|app| state.releases_of(&app.key)) {
        for image in std::iter::once(&release.image)
            .chain(&release.spec.stored_files)
            .chain(release.spec.sidecar_digests())
        {
            newest.insert((image.clone(), release.app.app.clone()), release.number);
        }
    }
    let mut users: BTreeMap<Digest, Vec<String>> = BTreeMap::new();
    for ((image, app), number) in newest {
        users.entry(image).or_default().push(format!("{app} v{number}"));
    }
    users
}

/// A Dockerfile may copy a build argument into a variable. The configuration has the same values.
fn hide_variables(image: &mut crate::host::Image) {
    for variable in &mut image.env {
        let name = variable.split('=').next().unwrap_or_default();
        *variable = format!("{name}={HIDDEN}");
    }
    image.config_json = Vec::new();
}
