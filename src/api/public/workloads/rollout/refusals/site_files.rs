//! Names the private files that a static site leaves out, and refuses to withdraw one silently: if the running release
//! serves it, it has either leaked or is a download.

use crate::host::Image;
use crate::public::images::carry_over::on_disk;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::RouteSpec;
use nodectl_model::ids::{AppKey, Digest};
use nodectl_model::routes::exposure::adds_restriction;
use nodectl_project::label::some_of;
use nodectl_project::private_files::{self, LEFT_OUT_LABEL, PrivateFiles};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A deploy must also work when the nodes that hold the running image are down.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(30);
/// `status` has to answer even if the image must be unpacked first.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// More than the sites of most clusters.
const SEARCHES_KEPT: usize = 256;
/// The example line lists at most this many files.
const LISTED_MAX: usize = 5;

impl Api {
    /// Returns the note on the files that `image` leaves out.
    pub(crate) async fn check_site_files(
        &self,
        state: &ClusterState,
        key: &AppKey,
        (digest, image): (&Digest, &Image),
        routes: &[RouteSpec],
    ) -> Result<Option<String>, Fault> {
        let left_out = private_files::left_out(&image.labels);
        if left_out.is_empty() {
            return Ok(None);
        }

        let app = state.app(key);
        let is_deployed = app.and_then(|app| state.base_release(app)).is_some_and(|it| it.image == *digest);
        let serving = app.and_then(|app| state.release(key, app.serving?)).filter(|_| !is_deployed);
        let note =
            format!("left out {}; to publish such a file, {}", describe(&left_out), listing(&left_out));
        let Some(release) = serving else { return Ok(Some(note)) };

        let number = release.number;
        let mut served = match self.served_private_files(&release.image, DEPLOY_TIMEOUT).await {
            Ok(served) => served,
            Err(error) => return Ok(Some(format!("warning: {note}. v{number} may have served it: {error}"))),
        };
        served.retain(|path, _| left_out.contains_key(path));
        if served.is_empty() {
            return Ok(Some(note));
        }

        let finding = format!("v{number} of {key} serves {}", describe(&served));
        if adds_restriction(&release.spec.routes, routes) {
            return Ok(Some(format!(
                "warning: {finding}, which this release leaves out. {}",
                advice(&served)
            )));
        }
        Err(Fault::Conflict(format!("nothing was deployed, because {finding}. {}", advice(&served))))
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

fn describe(files: &PrivateFiles) -> String {
    some_of(&files.iter().map(|(path, kind)| format!("{path} ({kind})")).collect::<Vec<_>>())
}

fn advice(files: &PrivateFiles) -> String {
    format!(
        "Unless such a file is meant to be public, it has leaked: remove it, or untrack it and list it in .gitignore, \
         then deploy and replace the credentials in it. For a download, {}",
        listing(files)
    )
}

fn listing(files: &PrivateFiles) -> String {
    let paths: Vec<&String> = files.keys().take(LISTED_MAX).collect();
    format!("add downloads = {paths:?} to [build] in nodectl.toml")
}
