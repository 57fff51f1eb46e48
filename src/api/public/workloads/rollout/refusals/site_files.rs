//! Finds and describes the private files that a static site serves, for deploys and `status`.

use crate::host::Image;
use crate::public::images::carry_over::on_disk;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::ids::{AppKey, Digest};
use nodectl_project::label::some_of;
use nodectl_project::private_files::{self, LEFT_OUT_LABEL, PrivateFiles};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A deploy must also work when the nodes that hold the running image are down.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(30);
/// `status` has to answer even if the image must be unpacked first.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// More than the sites of most clusters.
const SEARCHES_KEPT: usize = 256;
/// The example line lists at most this many files.
const LISTED_MAX: usize = 5;

/// The private files in the image of a serving release.
pub(crate) struct ServedFiles {
    pub release: Arc<Release>,
    pub files: Result<PrivateFiles, Fault>,
}

impl Api {
    /// `None` unless `image` leaves private files out, and replaces the image of a serving release.
    pub(crate) async fn served_site_files(
        &self,
        state: &ClusterState,
        key: &AppKey,
        digest: &Digest,
        image: &Image,
    ) -> Option<ServedFiles> {
        let app = state.app(key)?;
        let is_deployed = state.base_release(app).is_some_and(|it| it.image == *digest);
        if is_deployed || private_files::left_out(&image.labels).is_empty() {
            return None;
        }

        let release = state.release(key, app.serving?)?.clone();
        let files = self.served_private_files(&release.image, DEPLOY_TIMEOUT).await;
        Some(ServedFiles { release, files })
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
        let served = self.served_private_files(digest, STATUS_TIMEOUT).await.ok()?;
        (!served.is_empty()).then(|| format!("the site serves {}. {}", describe(&served), advice(&served)))
    }

    /// Empty if the image is no site.
    async fn served_private_files(&self, image: &Digest, timeout: Duration) -> Result<PrivateFiles, Fault> {
        let known = searched().get(image).cloned();
        if let Some(known) = known {
            return Ok(known);
        }

        let search = async {
            let is_site = self.host.image(image).await?.facts().is_static_site;
            let Some(store) = self.host.image_store().filter(|_| is_site) else {
                return Ok(PrivateFiles::new());
            };
            let fetched = self.host.fetch_image(image).await?;
            let image = image.clone();
            on_disk(move || {
                let found = nodectl_build::private_files::served_by(&store, &fetched.image.manifest)?;
                searched().insert(image, found.clone());
                Ok(found)
            })
            .await
        };
        let found = tokio::time::timeout(timeout, Box::pin(search)).await;
        found.unwrap_or_else(|_| Err(Fault::Unavailable(format!("image {image} could not be read in time"))))
    }
}

/// The results of earlier searches, which also end after their timeout. `status` is polled, and a site may be large.
fn searched() -> MutexGuard<'static, BTreeMap<Digest, PrivateFiles>> {
    static SEARCHED: Mutex<BTreeMap<Digest, PrivateFiles>> = Mutex::new(BTreeMap::new());
    let mut searched = SEARCHED.lock().unwrap_or_else(PoisonError::into_inner);
    if searched.len() > SEARCHES_KEPT {
        searched.clear();
    }
    searched
}

pub(crate) fn describe(files: &PrivateFiles) -> String {
    some_of(&files.iter().map(|(path, kind)| format!("{path} ({kind})")).collect::<Vec<_>>())
}

pub(crate) fn advice(files: &PrivateFiles) -> String {
    format!(
        "Unless such a file is meant to be public, it has leaked: remove it, or untrack it and list it in .gitignore, \
         then deploy and replace the credentials in it. For a download, {}",
        listing(files)
    )
}

pub(crate) fn listing(files: &PrivateFiles) -> String {
    let paths: Vec<&String> = files.keys().take(LISTED_MAX).collect();
    format!("add downloads = {paths:?} to [build] in nodectl.toml")
}
