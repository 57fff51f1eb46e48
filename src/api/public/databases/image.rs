//! Chooses the image of a new database. A copy's data needs the major version and base system that wrote it, and
//! a tag may have moved to another since.

use super::NewDatabase;
use super::release::EngineImage;
use crate::public::images::ImageScope;
use crate::{Api, Fault};
use nodectl_controller::archive::catalogue::{Description, Survey};
use nodectl_controller::backups::Access;
use nodectl_images::Pin;
use nodectl_model::command::ImageRecord;
use nodectl_model::database::origin::{Point, Source};
use nodectl_model::database::{Engine, Origin};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Api {
    /// The pins keep the image until the database's release refers to it.
    pub(super) async fn image_for_data(&self, new: &NewDatabase) -> Result<(EngineImage, Vec<Pin>), Fault> {
        let saved = self.saved_description(new).await?;
        let mut pins = Vec::new();
        let found = match (&new.image, &new.like, &saved) {
            (None, Some(release), _) => {
                pins = self.restore_images(release).await?;
                self.image_of_release(release).await?
            }
            (None, None, Some(saved)) => self.image_of_backup(new, saved, &mut pins).await?,
            (None, None, None) if new.origin == Origin::Volumes && new.engine == Engine::Postgres => {
                return Err(Fault::Invalid(format!(
                    "only the version of Postgres that wrote the volumes of {} can read them: name it with --image, \
                     as in the command that `db rm` printed",
                    new.key
                )));
            }
            (image, ..) => {
                let reference = image.as_deref().unwrap_or(new.engine.default_image());
                Box::pin(self.image_to_deploy(&new.key.tenant, reference)).await?
            }
        };

        let image = self.engine_image(new.engine, found).await?;
        new.origin.check_major(image.version.major)?;
        if let Some(system) = saved.and_then(|saved| saved.system).filter(|it| *it != image.version.system())
        {
            return Err(Fault::Invalid(format!(
                "image {} is built on {}, which may sort text differently and so corrupt the indexes of the \
                 backup: name a Postgres {} image that is built on {system} with --image",
                image.name,
                image.version.system(),
                image.version.major
            )));
        }
        if let Some(release) = new.like.as_ref().filter(|_| new.image.is_some()) {
            let version = self.engine_version(new.engine, &release.image_name, &release.image).await?;
            if let Some(original) = self.store.view().state.database(&release.app) {
                version.check_upgrade(original, &image.version, &image.name)?;
            }
        }
        Ok((image, pins))
    }

    /// The database that wrote the archive of a restore, unless its release is known.
    async fn saved_description(&self, new: &NewDatabase) -> Result<Option<Description>, Fault> {
        let (Origin::Copy(Source { point: Point::Archive { path, .. }, store, .. }), None) =
            (&new.origin, &new.like)
        else {
            return Ok(None);
        };
        let access = Access::open_source(&self.store.view().state, self.vault()?, store);
        let access = access.map_err(|failure| Fault::Conflict(failure.message))?;
        let reply = self.host.run_backup_job(None, Survey::job(&access, path)).await;
        let survey = Survey::of(path.clone(), reply.map_err(|failure| Fault::Conflict(failure.message))?);
        survey
            .description()
            .map(Some)
            .ok_or_else(|| Fault::Conflict(format!("the backups in {path} are gone")))
    }

    /// The very image that made the backup, or else the one that has its name now.
    async fn image_of_backup(
        &self,
        new: &NewDatabase,
        saved: &Description,
        pins: &mut Vec<Pin>,
    ) -> Result<(String, Arc<ImageRecord>), Fault> {
        let scope = ImageScope::of_caller(new.key.tenant.clone());
        // A name that has not moved also knows the variants for other platforms.
        let named = self.find_image(&self.store.view().state, &scope, &saved.image);
        let is_named = named.is_ok_and(|(_, record)| Some(&record.digest) == saved.digest.as_ref());

        if let Some(digest) = saved.digest.as_ref().filter(|_| !is_named) {
            let resolved = self.resolve_image(&scope, Some(&saved.image), digest, &BTreeMap::new()).await;
            match resolved {
                Ok(resolved) => {
                    pins.extend(resolved);
                    let record = ImageRecord {
                        digest: digest.clone(),
                        size_bytes: 0,
                        platform: self.host.image(digest).await?.platform,
                        loaded_at: self.store.now(),
                        provenance: None,
                        variants: Default::default(),
                    };
                    return Ok((saved.image.clone(), Arc::new(record)));
                }
                Err(cause) => {
                    tracing::warn!(%digest, %cause, "the image of a backup is lost; trying its name")
                }
            }
        }
        Box::pin(self.image_to_deploy(&new.key.tenant, &saved.image)).await
    }
}
