//! Prints an app's manifest, and checks that deploying it would change nothing.

use super::base_release;
use crate::public::workloads::rollout::rules::{self, Occasion};
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::describe::differences;
use nodectl_model::app::edit::Edit;
use nodectl_model::app::secret::passwords;
use nodectl_model::app::secret::private_values::OMITTED;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::ids::AppKey;
use nodectl_model::manifest::built::{PROCESSES_LABEL, REVISION_LABEL};
use nodectl_model::manifest::edit::Draft;
use nodectl_model::task::Kind;
use nodectl_proto::v1;

impl Api {
    pub(super) async fn export_app(
        &self,
        key: &AppKey,
        request: &v1::AppRequest,
    ) -> Result<v1::ExportReply, Fault> {
        let names_image = request.names_image;
        let state = self.view(false).await?.state;
        let stored = base_release(&state, key)?;
        let release = without_replaced_values(&state, &stored);
        let image = self.host.image(&release.image).await?;
        let is_static_site = image.facts().is_static_site;
        let pinned = pinned_reference(&release).filter(|_| names_image);
        let reference = pinned.unwrap_or_else(|| self.image_reference(&state, &release));
        let mut shown = AppSpec::clone(&release.spec);
        if request.omits_values {
            shown.omit_private_values();
        }
        let mut draft = Draft::new(&key.app, &reference, &shown, is_static_site);
        let mut notes: Vec<String> =
            self.export_warning(state.clone(), &release, &draft).await.into_iter().collect();
        let of_processes = shown.all_processes().flat_map(|process| &process.env);
        let written = shown.manifest_env().iter().chain(of_processes).filter(|(_, value)| *value != OMITTED);
        let passwords = passwords::among(written).join(", ");
        if !passwords.is_empty() {
            notes.push(format!(
                "warning: the manifest has the value of {passwords}: to keep it out of git, move it to `nodectl config set`"
            ));
        }
        if names_image {
            if release.spec != stored.spec {
                notes.push(
                    "warning: the manifest lacks the values of [env] that secrets override, so applying it makes a \
                     release without them"
                        .to_owned(),
                );
            }
            return Ok(v1::ExportReply { release: release.number.0, manifest: draft.to_string(), notes });
        }

        let mut comments = vec![format!("App {key}, exported from v{}.", release.number)];
        let has_labels = [PROCESSES_LABEL, REVISION_LABEL].iter().any(|it| image.labels.contains_key(*it));
        if let Some(build) = build_of(&state, &release, is_static_site || has_labels) {
            draft.build_from_source(build);
            let instead = if build.is_empty() { "add" } else { "replace [build] with" };
            comments.push("It is built from the directory of this file.".into());
            comments.push(format!(
                "To deploy the same image without the source, {instead}: image = {reference:?}"
            ));
        } else if release.spec.stored_files.is_some() {
            comments.push("To upload the files from their sources again, remove `stored_files`.".into());
        }
        comments.extend(kept_outside(&state, key));

        let comments: String = comments.iter().map(|comment| format!("# {comment}\n")).collect();
        Ok(v1::ExportReply { release: release.number.0, manifest: format!("{comments}{draft}"), notes })
    }

    /// Names the changes that any deploy would make now, such as a newer version of a shared secret.
    async fn export_warning(&self, state: ClusterState, release: &Release, draft: &Draft) -> Option<String> {
        let prepare = async {
            let (manifest, image) = (draft.parse()?, self.image_of_release(release).await?);
            let mut prepared =
                self.prepare_edited(state, release.app.tenant.clone(), manifest, image, true).await?;
            rules::admit(&self.review(&mut prepared, Occasion::Comparison).await?, &[])?;
            Ok::<_, Fault>(prepared)
        };
        let prepared = match prepare.await {
            Ok(prepared) => prepared,
            Err(fault) => {
                return Some(format!("warning: a deploy of this manifest would be refused: {fault}"));
            }
        };

        let keys: Vec<String> =
            differences(Some(&release.spec), &prepared.spec).into_iter().map(|it| it.key).collect();
        (!keys.is_empty()).then(|| {
            format!("warning: the app's next deploy, also of this manifest, changes {}", keys.join(", "))
        })
    }
}

/// The name and digest of an image that was built or pinned. Any later build moves the tag, even that of a plan.
fn pinned_reference(release: &Release) -> Option<String> {
    let source = release.spec.metadata.source.as_ref()?;
    if source.image.ends_with(release.image.as_str()) {
        return Some(source.image.clone());
    }

    // A digest names the image of only one platform.
    let has_one_platform = release.spec.images.values().all(|image| *image == release.image);
    (source.image.is_empty() && has_one_platform).then(|| super::image::pinned_name(release))
}

/// The `[build]` of a release that was built from source, which may be empty. A manifest that named its image would
/// ignore every later change to that source.
fn build_of<'a>(state: &ClusterState, release: &'a Release, looks_built: bool) -> Option<&'a str> {
    if state.edits_of(release).iter().any(Edit::is_image) {
        return None;
    }
    if let Some(source) = &release.spec.metadata.source {
        return source.image.is_empty().then_some(source.build.as_str());
    }

    // Before version 0.4, a release does not record its source.
    let has_task =
        || state.tasks().iter().any(|task| task.kind == Kind::Build && task.image == release.image.as_str());
    let has_build_tag = release.image_name.ends_with(":nodectl-build");
    (has_build_tag || has_task() || (looks_built && !release.image_name.contains('/'))).then_some("")
}

/// The settings that outlast every deploy, and that the manifest therefore lacks.
fn kept_outside(state: &ClusterState, key: &AppKey) -> Vec<String> {
    let record = state.config(&ConfigKey::of_app(key));
    let variables = record.into_iter().flat_map(|record| record.values.keys().chain(record.secrets.keys()));
    let scale = state.app(key).into_iter().flat_map(|app| &app.scale);

    let lists: [(&str, Vec<String>); 2] = [
        ("Variables from `config set` and `secret set`", variables.cloned().collect()),
        ("Counts from `scale`", scale.map(|(process, count)| format!("{process}={count}")).collect()),
    ];
    let filled = lists.into_iter().filter(|(_, items)| !items.is_empty());
    filled.map(|(kind, items)| format!("{kind} stay in the cluster: {}", items.join(", "))).collect()
}

/// A secret of the app overrides a variable of `[env]`, whose value may be an earlier password.
fn without_replaced_values(state: &ClusterState, release: &Release) -> std::sync::Arc<Release> {
    let mut release = release.clone();
    let spec = std::sync::Arc::make_mut(&mut release.spec);
    let manifest = spec.config.as_mut().map_or(&mut spec.env, |config| &mut config.manifest);
    for (name, secret) in
        state.config(&ConfigKey::of_app(&release.app)).into_iter().flat_map(|it| &it.secrets)
    {
        // `config set` often overrides a default for development, such as a URL without a password.
        let is_default = secret.name.is_readable()
            && manifest.get(name).is_some_and(|value| passwords::password_in(name, value).is_none());
        if !is_default {
            manifest.remove(name);
        }
    }
    release.into()
}
