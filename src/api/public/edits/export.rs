//! Prints an app's manifest, and checks that deploying it would change nothing.

use super::base_release;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::describe::differences;
use nodectl_model::ids::AppKey;
use nodectl_model::manifest::built::{PROCESSES_LABEL, REVISION_LABEL};
use nodectl_model::manifest::edit::Draft;
use nodectl_model::task::Kind;
use nodectl_proto::v1;

impl Api {
    pub(super) async fn export_app(&self, key: &AppKey) -> Result<v1::ExportReply, Fault> {
        let state = self.view(false).await?.state;
        let release = base_release(&state, key)?;
        let image = self.host.image(&release.image).await?;
        let is_static_site = image.facts().is_static_site;
        let draft =
            Draft::new(&key.app, &self.image_reference(&state, &release), &release.spec, is_static_site);

        let mut comments = vec![format!("App {key}, exported from v{}.", release.number)];
        let was_built =
            state.tasks().iter().any(|task| task.kind == Kind::Build && task.image == release.image.as_str());
        if is_static_site {
            comments
                .push("To deploy the site's files, replace `image` with: build.static = \"FOLDER\"".into());
        } else if was_built
            || [PROCESSES_LABEL, REVISION_LABEL].iter().any(|it| image.labels.contains_key(*it))
        {
            comments.push("To build from source again, remove `image`.".into());
        }
        if release.spec.stored_files.is_some() {
            comments.push("To upload the files from their sources again, remove `stored_files`.".into());
        }
        comments.extend(kept_outside(&state, key));

        let comments: String = comments.iter().map(|comment| format!("# {comment}\n")).collect();
        let notes = self.export_warning(state, &release, &draft).await.into_iter().collect();
        Ok(v1::ExportReply { release: release.number.0, manifest: format!("{comments}{draft}"), notes })
    }

    /// Names the changes that any deploy would make now, such as a newer version of a shared secret.
    async fn export_warning(&self, state: ClusterState, release: &Release, draft: &Draft) -> Option<String> {
        let prepare = async {
            let (manifest, image) = (draft.parse()?, self.image_of_release(release).await?);
            self.prepare_edited(state, release.app.tenant.clone(), manifest, image, true).await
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
