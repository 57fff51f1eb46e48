//! Holds pushes to the tenant's image quota. The accounting is in `nodectl_images::registry::usage`.

use super::{Call, REMOVALS_PER_COMMAND};
use crate::Fault;
use nodectl_images::registry::catalog::Record;
use nodectl_images::registry::usage::{self, Push};
use nodectl_images::registry::{Code, Error, OciDigest};
use nodectl_model::ids::TenantName;
use nodectl_model::resources::Bytes;

/// A tenant's image quota, as a limit on one upload.
#[derive(Clone)]
pub(super) struct UploadLimit {
    tenant: TenantName,
    bytes: u64,
}

impl UploadLimit {
    pub fn check(&self, uploaded_bytes: u64) -> Result<(), Fault> {
        if uploaded_bytes <= self.bytes {
            return Ok(());
        }
        Err(Fault::TooLarge(format!("the blob is larger than {}", self.describe())))
    }

    fn describe(&self) -> String {
        format!(
            "the image quota of tenant {}, which is {}: push a smaller image, or ask an administrator to raise the quota",
            self.tenant,
            Bytes(self.bytes)
        )
    }
}

impl Call<'_> {
    pub(super) fn upload_limit(&self) -> Option<UploadLimit> {
        let tenant = self.repository.tenant.clone();
        let bytes = self.state.tenant(&tenant).quota.image_bytes?;
        Some(UploadLimit { tenant, bytes })
    }

    /// Refuses a manifest that would make the tenant's tagged content larger than its quota.
    pub(super) fn check_manifest_fits(
        &self,
        tag: Option<&str>,
        digest: &OciDigest,
        record: &Record,
    ) -> Result<(), Error> {
        if self.upload_limit().is_none() {
            return Ok(());
        }

        let (state, repository) = (&self.state, &self.repository);
        let tenant = &repository.tenant;
        let before = usage::attached_bytes(state, tenant, None);
        let after = usage::attached_bytes(state, tenant, Some(&Push { repository, tag, digest, record }));

        let name = tag.map(|tag| repository.image_name(tag));
        let used = state.image_usage(tenant, name.as_deref()).saturating_add(before);
        let subject = format!("image {}", name.as_deref().unwrap_or(repository.name.as_str()));
        let checked = state.check_image_bytes(tenant, &subject, used, after.saturating_sub(before));
        checked.map_err(|refusal| Code::Denied.error(refusal.to_string()))
    }

    /// Drops the tenant's oldest untagged content beyond the size of its quota.
    pub(super) async fn evict_untagged(&self) -> Result<(), Fault> {
        let Some(limit) = self.upload_limit() else { return Ok(()) };
        let evictions = usage::plan_evictions(&self.registry.store.view().state, &limit.tenant, limit.bytes);

        for removals in evictions.chunks(REMOVALS_PER_COMMAND) {
            match self.write(removals.to_vec()).await {
                // Another push has changed them, and evicts in its turn.
                Err(Fault::Conflict(_)) => break,
                result => result?,
            }
        }
        Ok(())
    }

    /// A push that is larger than the quota has lost its own first blobs.
    pub(super) fn missing_content(&self, digest: &OciDigest) -> Error {
        let hint = self.upload_limit().map(|limit| format!("; one push cannot exceed {}", limit.describe()));
        Code::ManifestBlobUnknown.error(format!(
            "{} does not have {digest}{}",
            self.name,
            hint.unwrap_or_default()
        ))
    }
}
