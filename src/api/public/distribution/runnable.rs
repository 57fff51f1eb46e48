//! Turns pushed content into images that the cluster can run: a tag when it is pushed, and a digest
//! when it is first deployed.

use crate::public::images::{ImageScope, variants};
use crate::public::registry::{PullPolicy, blocking};
use crate::public::tenants::quota::check_image;
use crate::{Api, Fault, Loaded, Secured};
use nodectl_images::name::ImageName;
use nodectl_images::registry::catalog::{Kind, Repository};
use nodectl_images::{Error, Fetched, Image, Pin, Platform, first_supported};
use nodectl_model::ClusterState;
use nodectl_model::command::{Action, ImageRecord};
use nodectl_model::ids::Digest;
use nodectl_registry::Replicas;

impl Api {
    /// See [`nodectl_registry::Client::name_image`].
    pub(super) async fn name_pushed_tag(
        &self,
        scope: &ImageScope,
        repository: &Repository,
        tag: &str,
        pushed: &Digest,
        by: &str,
    ) -> Result<Result<Digest, String>, Fault> {
        let replicas = self.replicas().ok_or_else(|| Fault::Internal("this node has no registry".into()))?;
        let fetched = match unpack(self, &replicas, scope, repository, pushed).await {
            Err(Fault::Invalid(reason)) => return Ok(Err(reason)),
            unpacked => unpacked?,
        };

        let (state, digest) = (self.store.view().state, fetched.image.manifest.clone());
        let image = ImageRecord {
            digest: digest.clone(),
            size_bytes: fetched.image.size_bytes,
            platform: fetched.image.platform.to_string(),
            loaded_at: self.store.now(),
            provenance: None,
            variants: variants::of_index(None, &digest, Some(pushed.clone())),
        };
        let (tenant, name) = (repository.tenant.clone(), repository.image_name(tag));
        // A client retries a conflict, but not a denial.
        check_image(&state, &tenant, &name, &image).map_err(|fault| Fault::Denied(fault.to_string()))?;
        self.store.propose(by, Action::SetImage { tenant, name, image }).await?;

        // Another server has the blobs already; the leader arranges a second unpacked copy.
        self.record_holders(&[(digest.clone(), Secured { holders: vec![replicas.node], note: None })])
            .await?;
        Ok(Ok(digest))
    }

    /// Makes `reference` usable if it is the digest of something that was pushed, and returns whether
    /// it is. An index, or an image whose tag has moved, gets the name `REPOSITORY@DIGEST`. Unless
    /// `policy` asks for a pull, so does the image of a release.
    pub(crate) async fn name_pushed_digest(
        &self,
        state: &ClusterState,
        scope: &ImageScope,
        reference: &str,
        policy: PullPolicy,
    ) -> Result<bool, Fault> {
        let Some(replicas) = self.replicas() else { return Ok(false) };
        let Some((repositories, digest)) = candidates(state, scope, reference) else { return Ok(false) };

        let is_pushed = |repository: &Repository| {
            repository.record(state, Kind::Manifest, &digest.clone().into()).is_some()
        };
        let pushed = repositories.iter().find(|repository| is_pushed(repository));
        if self.find_image(state, scope, reference).is_ok() {
            return Ok(pushed.is_some());
        }

        let released =
            || repositories.iter().find(|repository| was_deployed(state, scope, repository, &digest));
        let found = if policy == PullPolicy::IfMissing { pushed.or_else(released) } else { pushed };
        let Some(repository) = found else { return Ok(false) };
        let name = format!("{}@{digest}", repository.name);

        // Its pin keeps the image from being collected until it has a name.
        let unpacked = match pushed {
            Some(_) => unpack(self, &replicas, scope, repository, &digest).await,
            None => self.host.fetch_image(&digest).await.map_err(Fault::from),
        };
        let fetched = match unpacked {
            Ok(fetched) => fetched,
            Err(_) if pushed.is_none() => return Ok(false),
            Err(Fault::Invalid(reason)) => {
                return Err(Fault::Conflict(format!("{name} was pushed but cannot run: {reason}")));
            }
            Err(fault) => return Err(fault),
        };

        let image = Loaded {
            names: vec![name],
            digest: fetched.image.manifest.clone(),
            size_bytes: fetched.image.size_bytes,
            platform: fetched.image.platform.to_string(),
        };
        let variants = variants::of_index(None, &image.digest, Some(digest));
        self.set_names_with(&scope.tenant, &image, &variants).await?;
        self.record_holders(&[(image.digest, Secured { holders: vec![replicas.node], note: None })]).await?;

        Ok(true)
    }

    /// A repository of the built-in registry that has `index` and that the caller may use.
    pub(crate) fn pushed_repository(&self, scope: &ImageScope, index: &Digest) -> Option<Repository> {
        let state = self.store.view().state;
        let (repositories, _) = candidates(&state, scope, index.as_str())?;
        repositories.into_iter().find(|it| it.record(&state, Kind::Manifest, &index.clone().into()).is_some())
    }

    /// Unpacks the variant of a pushed index for `machine`; `None` if the index has none.
    pub(crate) async fn unpack_variant(
        &self,
        scope: &ImageScope,
        repository: &Repository,
        index: &Digest,
        machine: Platform,
    ) -> Result<Option<(Digest, Pin)>, Fault> {
        let replicas = self.replicas().ok_or_else(|| Fault::Internal("this node has no registry".into()))?;
        let (images, peers, index) = (replicas.images.clone(), replicas.peers(index), index.clone());
        let select = move || {
            let _pin = images.fetch_blob(&index, &peers)?;
            match images.select_image(&machine, &index, &peers) {
                Err(Error::WrongPlatform { .. }) => Ok(None),
                selected => selected.map(Some),
            }
        };
        let Some(image) = blocking::<_, Error>(select).await? else { return Ok(None) };

        let fetched = unpack_selected(self, &replicas, scope, repository, image).await?;
        Ok(Some((fetched.image.manifest, fetched.pin)))
    }
}

/// The digest in `reference`, and the repositories in which the caller may look for it.
fn candidates(
    state: &ClusterState,
    scope: &ImageScope,
    reference: &str,
) -> Option<(Vec<Repository>, Digest)> {
    let (mut repositories, digest): (Vec<Repository>, Digest) = match Digest::new(reference) {
        Ok(digest) => (Repository::all(state).into_iter().collect(), digest),
        Err(_) => {
            let name = ImageName::parse(reference).ok()?;
            let repository = Repository { tenant: scope.tenant.clone(), name: name.repository().to_owned() };
            (vec![repository], name.digest()?.clone())
        }
    };

    repositories
        .retain(|repository| repository.tenant == scope.tenant && scope.may_use(state, &repository.name));
    Some((repositories, digest))
}

/// A release keeps its image after `image gc` has removed the records of the push.
fn was_deployed(state: &ClusterState, scope: &ImageScope, repository: &Repository, digest: &Digest) -> bool {
    let mut releases = state.apps_of(&scope.tenant).flat_map(|app| state.releases_of(&app.key));
    releases.any(|release| {
        release.image == *digest
            && scope.may_use(state, &release.image_name)
            && ImageName::parse(&release.image_name).is_ok_and(|name| name.repository() == repository.name)
    })
}

/// Unpacks the image of a manifest or an index for this machine, or else for another node.
/// [`Fault::Invalid`] means that it cannot run.
async fn unpack(
    api: &Api,
    replicas: &Replicas,
    scope: &ImageScope,
    repository: &Repository,
    root: &Digest,
) -> Result<Fetched, Fault> {
    let (images, peers, root) = (replicas.images.clone(), replicas.peers(root), root.clone());
    let machines = variants::machines(&api.store.view().state);
    let select = move || first_supported(&machines, |machine| images.select_image(machine, &root, &peers));
    let image = blocking(select).await?;

    unpack_selected(api, replicas, scope, repository, image).await
}

async fn unpack_selected(
    api: &Api,
    replicas: &Replicas,
    scope: &ImageScope,
    repository: &Repository,
    image: Image,
) -> Result<Fetched, Fault> {
    // Only a foreign layer can lack a record.
    let state = api.store.view().state;
    let is_pushed = |blob: &Digest| repository.record(&state, Kind::Blob, &blob.clone().into()).is_some();
    if let Some(layer) = image.layers.iter().find(|layer| !is_pushed(&layer.blob)) {
        return Err(Fault::Invalid(format!("layer {} was not pushed", layer.blob)));
    }

    let (images, reuse) = (replicas.images.clone(), scope.reuse(&state));
    let (manifest, peers) = (image.manifest.clone(), replicas.peers(&image.manifest));
    blocking(move || images.verify_layers(&image, &reuse, &peers)).await?;
    Ok(api.host.fetch_image(&manifest).await?)
}
