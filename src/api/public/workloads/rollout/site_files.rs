//! Names the private files that a static site leaves out, and refuses to withdraw one silently: if the running release
//! serves it, it has either leaked or is a download.

use crate::host::Image;
use crate::public::images::carry_over::on_disk;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, Digest};
use nodectl_project::label::some_of;
use nodectl_project::private_files::{self, LEFT_OUT_LABEL, PrivateFiles};
use std::time::Duration;

/// A deploy must also work when the nodes that hold the running image are down.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(30);
/// `status` has to answer even if the image must be unpacked first.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The example line lists at most this many files.
const LISTED_MAX: usize = 5;

impl Api {
    /// Returns the note on the files that `image` leaves out.
    pub(super) async fn check_site_files(
        &self,
        state: &ClusterState,
        key: &AppKey,
        (digest, image): (&Digest, &Image),
    ) -> Result<Option<String>, Fault> {
        let left_out = private_files::left_out(&image.labels);
        if left_out.is_empty() {
            return Ok(None);
        }

        let app = state.app(key);
        let is_deployed = app.and_then(|app| state.base_release(app)).is_some_and(|it| it.image == *digest);
        let serving = app.and_then(|app| state.release(key, app.serving?)).filter(|_| !is_deployed);
        if let Some(release) = serving {
            let mut served = self.served_private_files(&release.image, DEPLOY_TIMEOUT).await;
            served.retain(|path, _| left_out.contains_key(path));
            if !served.is_empty() {
                return Err(Fault::Conflict(format!(
                    "nothing was deployed, because v{} of {key} serves {}. {}",
                    release.number,
                    describe(&served),
                    advice(&served)
                )));
            }
        }
        Ok(Some(format!("left out {}; to publish such a file, {}", describe(&left_out), listing(&left_out))))
    }

    /// The warning for a site that was built before private files were left out.
    pub(in crate::public::workloads) async fn site_files_warning(
        &self,
        digest: &Digest,
        image: &Image,
    ) -> Option<String> {
        if image.labels.contains_key(LEFT_OUT_LABEL) || !image.facts().is_static_site {
            return None;
        }
        let served = self.served_private_files(digest, STATUS_TIMEOUT).await;
        (!served.is_empty()).then(|| format!("the site serves {}. {}", describe(&served), advice(&served)))
    }

    /// Empty if the image is no site, or cannot be read in time.
    async fn served_private_files(&self, image: &Digest, timeout: Duration) -> PrivateFiles {
        let search = async {
            let is_site = self.host.image(image).await?.facts().is_static_site;
            let Some(store) = self.host.image_store().filter(|_| is_site) else {
                return Ok(PrivateFiles::new());
            };
            let fetched = self.host.fetch_image(image).await?;
            on_disk(move || nodectl_build::private_files::served_by(&store, &fetched.image.manifest)).await
        };
        let found = tokio::time::timeout(timeout, Box::pin(search)).await;
        let found = found.unwrap_or_else(|elapsed| Err(Fault::Unavailable(elapsed.to_string())));
        found.unwrap_or_else(|error| {
            tracing::warn!(%image, %error, "could not search a site for private files");
            PrivateFiles::new()
        })
    }
}

fn describe(files: &PrivateFiles) -> String {
    some_of(&files.iter().map(|(path, kind)| format!("{path} ({kind})")).collect::<Vec<_>>())
}

fn advice(files: &PrivateFiles) -> String {
    format!(
        "If such a file is a download, {}. Otherwise it has leaked: remove it, or untrack it and list it in \
         .gitignore, deploy, and replace the credentials in it",
        listing(files)
    )
}

fn listing(files: &PrivateFiles) -> String {
    let paths: Vec<&String> = files.keys().take(LISTED_MAX).collect();
    format!("add downloads = {paths:?} to [build] in nodectl.toml")
}
