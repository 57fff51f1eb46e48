//! The steps of a deploy for an image's `VOLUME`. `manifest::image_volumes` has the rules; this file reads the image's
//! files and the app's containers for them.

use crate::host::Image;
use crate::public::edits::keep::SpecFrom;
use crate::public::images::carry_over::on_disk;
use crate::{Api, Fault};
use futures_util::future::BoxFuture;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::layer_files::is_within;
use nodectl_model::app::{App, AppSpec, ProcessSpec};
use nodectl_model::ids::{AppKey, Digest};
use nodectl_model::instance::Instance;
use nodectl_model::manifest::image_volumes::{self, ImageVolume};
use nodectl_proto::{UNBUILT_IMAGE, v1};

/// A deploy, as far as it concerns the volumes of its image.
pub(super) struct ImageVolumes<'a> {
    state: &'a ClusterState,
    key: &'a AppKey,
    /// The paths of the image's `VOLUME`.
    declared: &'a [String],
    /// The volumes that the app has there, and that its manifest does not name.
    kept: Vec<ImageVolume>,
    /// It is no mere change of a setting or a variable.
    has_new_source: bool,
    resets_scale: bool,
    /// The source is a Compose file or that of another platform, which has no key to settle a `VOLUME`.
    may_ignore: bool,
}

/// The image of a deploy.
pub(super) struct Deployed<'a> {
    pub name: &'a str,
    pub digest: &'a Digest,
    pub image: &'a Image,
    /// It was built from the project's source.
    pub is_built: bool,
}

impl<'a> ImageVolumes<'a> {
    /// Gives the spec of a manifest the volumes that the app has at the `declared` paths. Call it before the edits are
    /// applied. `original` is the app that a preview copies.
    pub fn keep(
        state: &'a ClusterState,
        key: &'a AppKey,
        spec: &mut AppSpec,
        (digest, declared): (&Digest, &'a [String]),
        original: Option<&AppSpec>,
        from: SpecFrom,
        request: &v1::DeployRequest,
    ) -> Self {
        let base = state.app(key).and_then(|app| state.base_release(app));
        let mut kept = Vec::new();
        if matches!(from, SpecFrom::Manifest { .. }) && !declared.is_empty() {
            let edits = base.filter(|_| !request.discard_edits).map(|base| state.edits_of(base));
            if let Some(before) = base.map(|base| &*base.spec).or(original) {
                kept = image_volumes::keep(spec, before, &edits.unwrap_or_default(), declared);
            }
        }

        let has_new_source = match from {
            SpecFrom::Edit => base.is_some_and(|base| base.image != *digest),
            _ => request.patch.as_ref().is_none_or(|patch| patch.takes_image),
        };
        let resets_scale = request.reset_scale;
        let may_ignore = request.may_ignore_image_volumes && has_new_source;
        Self { state, key, declared, kept, has_new_source, resets_scale, may_ignore }
    }

    /// Completes a spec that has its edits and flags, and returns notes. A new app gets its volumes, and an existing one
    /// is refused if it has written data where it has none.
    pub fn complete<'b>(
        &'b self,
        api: &'b Api,
        spec: &'b mut AppSpec,
        deployed: Deployed<'b>,
    ) -> BoxFuture<'b, Result<Vec<String>, Fault>> {
        Box::pin(async move {
            let app = self.state.app(self.key).map(|app| &**app);
            if let Some(base) = app.and_then(|app| self.state.base_release(app)) {
                image_volumes::keep_order(spec, &base.spec, &self.kept);
            }
            let mut notes = Vec::new();
            let ignored =
                if self.may_ignore { self.ignored(api, spec, &deployed).await? } else { Vec::new() };
            for (volume, reason) in &ignored {
                volume.unmount(spec);
                let path = volume.path.escape_debug();
                notes.push(format!(
                    "{}: the image's VOLUME {path} gets no volume, because {reason}",
                    volume.process
                ));
            }
            self.kept.iter().try_for_each(|volume| volume.check(spec)).map_err(Fault::Invalid)?;

            let mut open = image_volumes::unmounted(spec, self.declared);
            open.retain(|volume| self.has_new_source && ignored.iter().all(|(other, _)| other != volume));
            if app.is_some_and(|app| app.serving.is_some()) {
                self.check_no_data(api, spec, &open).await?;
            } else {
                self.add(api, app, spec, &open, &deployed).await?;
            }
            notes.extend(self.kept.iter().chain(&open).filter_map(|volume| volume.note(spec)));
            Ok(notes)
        })
    }

    /// The paths for which a manifest would be refused, each with the reason. Fly and Render ignore every `VOLUME`.
    async fn ignored(
        &self,
        api: &Api,
        spec: &AppSpec,
        deployed: &Deployed<'_>,
    ) -> Result<Vec<(ImageVolume, &'static str)>, Fault> {
        let app = self.state.app(self.key).map(|app| &**app);
        let base = app.and_then(|app| self.state.base_release(app));
        // The stand-in for an image that is not built resembles the serving one.
        let digest = match base {
            Some(base) if deployed.digest.as_str() == UNBUILT_IMAGE => &base.image,
            _ => deployed.digest,
        };

        let open = image_volumes::unmounted(spec, self.declared);
        let candidates = [image_volumes::anonymous(spec, self.declared), open.clone()].concat();
        let mut ignored = Vec::new();
        for volume in &candidates {
            let is_implied = open.contains(volume) || self.kept.contains(volume);
            if is_implied && !volume.suits_process(spec, self.scale_of(app, volume)) {
                ignored.push((volume.clone(), "several containers of the process may run at once"));
                continue;
            }

            // A volume in use may hold data beside an image's scripts, so it stays unless the process runs from it.
            let is_in_use = base.is_some_and(|base| has_mount_at(&base.spec, &volume.path));
            let runs_there = runs_from(&volume.path, &spec.processes[&volume.process], deployed.image);
            let may_be_own_code = if deployed.is_built {
                runs_there || !is_in_use
            } else {
                runs_there && open.contains(volume)
            };
            if may_be_own_code && has_code(api, digest, &volume.path).await? {
                ignored.push((volume.clone(), "it would hide the code of later releases"));
            }
        }
        Ok(ignored)
    }

    /// The count that `scale` has given the volume's process, unless the deploy resets it.
    fn scale_of(&self, app: Option<&App>, volume: &ImageVolume) -> Option<u32> {
        if self.resets_scale {
            return None;
        }
        app?.scale.get(&volume.process).copied()
    }

    async fn add(
        &self,
        api: &Api,
        app: Option<&App>,
        spec: &mut AppSpec,
        open: &[ImageVolume],
        deployed: &Deployed<'_>,
    ) -> Result<(), Fault> {
        for volume in open {
            let may_be_own_code = deployed.is_built
                || runs_from(&volume.path, &spec.processes[&volume.process], deployed.image);
            if may_be_own_code && has_code(api, deployed.digest, &volume.path).await? {
                return Err(Fault::Invalid(volume.refusal_for_code(spec)));
            }

            volume.add(spec, self.scale_of(app, volume), deployed.name).map_err(Fault::Invalid)?;
        }
        Ok(())
    }

    /// Data that a restart has moved to the trash counts too, because a new volume would start with it.
    async fn check_no_data(&self, api: &Api, spec: &AppSpec, open: &[ImageVolume]) -> Result<(), Fault> {
        if open.is_empty() {
            return Ok(());
        }

        let has_open_path =
            |instance: &Instance| open.iter().any(|volume| volume.process == instance.process);
        let running =
            api.scan_layers_or_fail(self.state, self.key, &has_open_path).await.map_err(|fault| {
                Fault::Conflict(format!(
                    "{fault}; try again, or give the image's VOLUME {} a volume, or list it in `disposable`",
                    open[0].path
                ))
            })?;
        let mut layers: Vec<_> = running.iter().map(|(instance, files)| (&instance.process, files)).collect();
        for (deleted, layer) in self.state.kept_layers(self.key).filter(|(_, layer)| layer.files.is_used) {
            layers.push((&deleted.record.process, &layer.files));
        }

        let has_data = |volume: &&ImageVolume| {
            layers.iter().any(|(process, files)| **process == volume.process && volume.has_data_in(files))
        };
        match open.iter().find(has_data) {
            Some(volume) => Err(Fault::Conflict(volume.refusal_for_data(self.key, spec))),
            None => Ok(()),
        }
    }
}

fn has_mount_at(spec: &AppSpec, path: &str) -> bool {
    spec.processes.values().flat_map(|process| &process.mounts).any(|mount| mount.path == path)
}

/// Whether the process works in the directory, or its command names a file there. Scripts in other volumes of an image
/// that was built elsewhere are usually samples or plug-ins.
fn runs_from(directory: &str, process: &ProcessSpec, image: &Image) -> bool {
    let working_dir = process.container.working_dir.as_ref().unwrap_or(&image.working_dir);
    let entrypoint = process.container.entrypoint.as_ref().unwrap_or(&image.entrypoint);
    let command = process.command.as_ref().unwrap_or(&image.command);
    let mut words = entrypoint.iter().chain(command).flat_map(|argument| argument.split_whitespace());
    is_within(working_dir, &[directory])
        || words.any(|word| is_within(std::path::Path::new(working_dir).join(word), &[directory]))
}

async fn has_code(api: &Api, image: &Digest, directory: &str) -> Result<bool, Fault> {
    let Some(store) = api.host.image_store() else { return Ok(false) };
    let fetched = api.host.fetch_image(image).await?;
    let directory = directory.to_owned();
    on_disk(move || nodectl_build::code::is_in(&store, &fetched.image.manifest, &directory)).await
}
