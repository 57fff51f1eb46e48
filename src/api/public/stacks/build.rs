//! The build of a stack: refreshes its base, runs its script, and records the next version.

use super::{check_manages, check_not_building, existing};
use crate::public::images::ImageScope;
use crate::public::registry::{PullPolicy, in_own_registry};
use crate::{Api, Fault, Progress, StoreError};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use nodectl_agent::task::{Build, Runner, Session};
use nodectl_build::executor::Failure;
use nodectl_images::name::{DOCKER_HUB, ImageName};
use nodectl_images::registry::catalog::Repository;
use nodectl_images::{Fetched, Imported, Platform};
use nodectl_model::ClusterState;
use nodectl_model::app::variants::without_cpu_variant;
use nodectl_model::command::{ImageRecord, Rejection};
use nodectl_model::ids::{Digest, TenantName};
use nodectl_model::stack::{Stack, StackId, Version, definition_hash};
use nodectl_proto::v1::{self, exec_input};
use std::sync::Arc;

/// Each attempt fails only because somebody changed the stack's definition at that moment.
const RECORD_TRIES: u32 = 5;

/// A stack as it was when its build started.
pub(crate) struct StackJob {
    pub stack: Stack,
    pub script: String,
    scope: ImageScope,
    may_pull: bool,
}

struct Base {
    fetched: Fetched,
    is_pulled: bool,
}

impl StackJob {
    /// `is_authorized` is set if another server has checked the caller's role.
    pub fn new(
        state: &ClusterState,
        scope: &ImageScope,
        wanted: &v1::StackBuild,
        may_pull: bool,
        is_authorized: bool,
    ) -> Result<Self, Fault> {
        let id = StackId::new((!wanted.cluster).then(|| scope.tenant.clone()), &wanted.name)?;
        if !is_authorized {
            check_manages(&id)?;
        }
        if id.build_tenant() != scope.tenant {
            return Err(Fault::Invalid(format!("{id} is built in the default tenant")));
        }

        let stack = existing(state, &id)?;
        check_not_building(state, &stack)?;
        Ok(Self { script: state.stack_script(&id).to_owned(), stack, scope: scope.clone(), may_pull })
    }
}

impl Api {
    /// Returns the image of the stack's version.
    pub(crate) fn build_stack(
        &self,
        runner: Arc<Runner>,
        mut build: Build,
        job: StackJob,
        session: Arc<Session>,
        by: String,
    ) -> BoxFuture<'_, Result<Digest, Failure>> {
        Box::pin(async move {
            let base = session.interruptible(Box::pin(self.stack_base(&job, &session))).await?;
            let Base { fetched, is_pulled } = base.map_err(|fault| Failure::of(&fault))?;
            let (base_image, pin) = (fetched.image.manifest, fetched.pin);

            let supplied = (base_image.clone(), pin);
            build.fetch_image = Box::new(move |_: String| std::future::ready(Ok(supplied.clone())).boxed());
            let no_context = stream::iter([exec_input::Input::Eof(v1::ExecEof {})]).boxed();
            let image = runner.build(build, &session, no_context).await?;

            let version = Version {
                number: 0,
                image: image.manifest.clone(),
                size_bytes: image.size_bytes,
                platform: image.platform.to_string(),
                base_image,
                is_base_pulled: is_pulled,
                definition: definition_hash(&job.stack.base, &job.script),
                built_at: self.store.now(),
                built_by: by,
            };
            let recorded = Box::pin(self.publish_stack(&job.stack, version, &image, &session)).await;
            recorded.map_err(|fault| Failure::of(&fault))?;
            Ok(image.manifest.clone())
        })
    }

    /// Brings the current version of a stack to this server.
    pub(super) async fn fetch_stack(&self, stack: &Stack) -> Result<(Version, Fetched), Fault> {
        let id = &stack.id;
        let version = stack.current.clone().ok_or_else(|| {
            Fault::Conflict(format!("{id} has no version yet: see `nodectl image stack logs {}`", id.name))
        })?;

        let here = Platform::of_this_machine().to_string();
        if without_cpu_variant(&version.platform) != without_cpu_variant(&here) {
            return Err(Fault::Conflict(format!(
                "{id} was built for {}, but this build runs on a {here} server",
                version.platform
            )));
        }

        let fetched = self.host.fetch_image(&version.image).await?;
        Ok((version, fetched))
    }

    async fn stack_base(&self, job: &StackJob, session: &Session) -> Result<Base, Fault> {
        let (state, name) = (self.store.view().state, &job.stack.base);
        if let Some(id) = state.resolve_base_stack(&job.stack) {
            let base = existing(&state, &id)?;
            let (version, fetched) = self.fetch_stack(&base).await?;
            session.log(&format!("-----> Building on {} v{}", base.id, version.number)).await;
            return Ok(Base { fetched, is_pulled: false });
        }

        let known = self.find_image(&state, &job.scope, name).ok().map(|(_, record)| record);
        let is_pulled = !is_pushed(&state, &job.scope.tenant, name)
            && is_from_registry(name, known.as_deref(), job.stack.current.as_ref());
        let is_refreshed = is_pulled && job.may_pull;
        let (policy, line) = match is_refreshed {
            true => (PullPolicy::Always, format!("-----> Pulling {name}")),
            false => (PullPolicy::IfMissing, format!("-----> Using the cluster's image {name}")),
        };
        session.log(&line).await;

        let fetched = Box::pin(self.local_image(&job.scope, name, policy, &Progress::new().0)).await;
        let fetched = fetched.map_err(|fault| match is_refreshed && known.is_some() {
            true => Fault::Conflict(format!("{fault}\n--no-pull builds on the cluster's copy instead")),
            false => fault,
        })?;
        session.log(&format!("-----> Building on {}", fetched.image.manifest)).await;
        Ok(Base { fetched, is_pulled })
    }

    async fn publish_stack(
        &self,
        built: &Stack,
        version: Version,
        image: &Imported,
        session: &Session,
    ) -> Result<(), Fault> {
        // A second node holds the image before it becomes the stack's.
        let secured = self.host.secure(&image.manifest, &Progress::new().0).await;
        if let Some(note) = &secured.note {
            session.log(note).await;
        }

        let mut tries = 1;
        let (previous, number) = loop {
            let state = self.view(false).await?.state;
            let stack = state.read_stack(&built.id)?.filter(|stack| stack.created_at == built.created_at);
            let stack =
                stack.ok_or_else(|| Fault::Conflict(format!("{} was removed during its build", built.id)))?;

            // The new version takes the place of the current one.
            let freed_bytes = stack.current.as_ref().map_or(0, |current| current.size_bytes);
            if let Some(tenant) = stack.id.tenant.as_ref().filter(|_| version.size_bytes > freed_bytes) {
                state.check_image_room(tenant, &stack.id.to_string(), version.size_bytes - freed_bytes)?;
            }

            let (action, number) = state.plan_stack_version(&stack, version.clone());
            match self.store.propose(&version.built_by, action).await {
                Ok(_) => break (stack.current.map(|current| current.number), number),
                Err(StoreError::Rejected(Rejection::Conflict(_))) if tries < RECORD_TRIES => tries += 1,
                Err(error) => return Err(error.into()),
            }
        };
        self.record_holders(&[(image.manifest.clone(), secured)]).await?;

        let result = if previous == Some(number) { "is unchanged at" } else { "is now at" };
        session.log(&format!("-----> {} {result} v{number}", built.id)).await;
        Ok(())
    }
}

/// Whether the name is that of an image in the cluster's own registry.
fn is_pushed(state: &ClusterState, tenant: &TenantName, name: &str) -> bool {
    let has_tag = ImageName::parse(name).is_ok_and(|parsed| {
        let repository = Repository { tenant: tenant.clone(), name: parsed.repository().to_owned() };
        parsed.tag().is_some_and(|tag| repository.pushed_tag(state, tag).is_some())
    });
    has_tag || in_own_registry(state, name).is_some()
}

/// Whether a base is refreshed by a pull. A loaded or built image has no registry, and a public image of the
/// same name must not replace it. `known` is the cluster's image of that name.
fn is_from_registry(name: &str, known: Option<&ImageRecord>, previous: Option<&Version>) -> bool {
    let Some(known) = known else { return true };
    let Ok(parsed) = ImageName::parse(name) else { return false };
    if parsed.digest().is_some() || Digest::new(name).is_ok() {
        return false;
    }

    let was_pulled = previous.is_some_and(|it| it.is_base_pulled && it.base_image == known.digest);
    was_pulled || known.variants.index.is_some() || parsed.registry() != DOCKER_HUB
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_base_that_has_a_registry_is_pulled_again() {
        let digest = Digest::new(&format!("sha256:{:064x}", 1)).unwrap();
        let loaded = ImageRecord {
            digest: digest.clone(),
            size_bytes: 1,
            platform: String::new(),
            loaded_at: Default::default(),
            variants: Default::default(),
            provenance: None,
        };
        let mut pulled = loaded.clone();
        pulled.variants.index = Some(digest.clone());

        for (name, known, expected) in [
            ("debian:12".to_owned(), None, true),
            ("debian:12".to_owned(), Some(&pulled), true),
            ("debian:12".to_owned(), Some(&loaded), false),
            ("registry.test/base:1".to_owned(), Some(&loaded), true),
            (format!("debian@{digest}"), Some(&pulled), false),
        ] {
            assert_eq!(is_from_registry(&name, known, None), expected, "{name}");
        }
    }
}
