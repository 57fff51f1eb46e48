//! Supplies the base images of a build, and notes the stacks among them for the image's provenance.

use super::has_stacks;
use super::source::{self, Spool};
use crate::public::images::ImageScope;
use crate::public::registry::{PullPolicy, in_own_registry};
use crate::{Api, Fault, Progress, Secured};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use nodectl_agent::task::{Input, Method, Session};
use nodectl_base::chunks;
use nodectl_build::executor::Failure;
use nodectl_build::mirror::Mirror;
use nodectl_images::Pin;
use nodectl_model::ClusterState;
use nodectl_model::ids::Digest;
use nodectl_model::resources::Bytes;
use nodectl_model::stack::{Provenance, StackUse};
use nodectl_proto::v1::{self, exec_input};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard};

/// The provenance is in every release, and no real build comes near this.
const STACK_USES_MAX: usize = 32;

/// Follows one build of an image.
#[derive(Clone)]
pub(crate) struct Tracker {
    api: Api,
    scope: ImageScope,
    policy: PullPolicy,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    uses: Vec<StackUse>,
    /// By stack name, so that a name means one version throughout the build.
    images: BTreeMap<String, (Digest, Pin)>,
    /// The copy of the context, or the reason that there is none. `None` if the tenant has no stacks.
    source: Option<Result<Spool, String>>,
}

/// The provenance of a finished build.
#[derive(Default)]
pub(crate) struct Tracked {
    pub provenance: Option<Arc<Provenance>>,
    /// The replicas of the source, to record once the image has a name.
    pub secured: Option<(Digest, Secured)>,
    _pin: Option<Pin>,
}

impl Tracker {
    pub fn new(api: Api, scope: ImageScope, pull: bool) -> Self {
        let policy = if pull { PullPolicy::Always } else { PullPolicy::IfMissing };
        Self { api, scope, policy, seen: Arc::default() }
    }

    /// Arranges for a copy of the context, since only the build will show whether it uses a stack.
    pub fn prepare_source(
        &self,
        state: &ClusterState,
        spec: &v1::BuildSpec,
        method: &Method,
        limits: Option<&v1::TaskLimits>,
    ) {
        if has_stacks(state, &self.scope.tenant) {
            let store = self.api.image_store().map_err(|fault| fault.to_string());
            let recipe = source::recipe(spec, method, limits);
            self.seen().source = Some(recipe.and_then(|recipe| Spool::new(store?, recipe)));
        }
    }

    /// Copies the context as the build reads it, which it does on a thread that may block.
    pub fn observe(&self, input: Input) -> Input {
        let tracker = self.clone();
        input
            .map(move |message| {
                if let exec_input::Input::Stdin(data) = &message {
                    tracker.append(data);
                }
                message
            })
            .boxed()
    }

    /// Copies a context that arrived as a list of files, if the build has used a stack. Blocks.
    pub fn observe_mirror(&self, mirror: &Mirror) {
        if self.seen().uses.is_empty() {
            return;
        }

        let append = |data: bytes::Bytes| -> io::Result<()> {
            self.append(&data);
            let is_kept = matches!(self.seen().source, Some(Ok(_)));
            if is_kept { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
        };
        let mut output = chunks::Writer::new(source::CHUNK_BYTES, append);
        if let Err(error) = mirror.write_tar(&mut output).and_then(|()| output.flush()) {
            let mut seen = self.seen();
            seen.source = seen.source.take().map(|spool| spool.and(Err(source::not_stored(error))));
        }
    }

    fn append(&self, data: &[u8]) {
        let mut seen = self.seen();
        seen.source = seen.source.take().map(|spool| spool.and_then(|spool| spool.append(data)));
    }

    /// Makes the stack or image of this name available on this server.
    pub fn base_image(&self, name: String) -> BoxFuture<'static, Result<(Digest, Pin), Failure>> {
        let tracker = self.clone();
        Box::pin(async move { tracker.fetch(&name).await.map_err(|fault| Failure::of(&fault)) })
    }

    /// Stores the source if the build used a stack. A source that cannot be kept does not fail the build.
    pub async fn finish(&self, session: &Session) -> Tracked {
        let Seen { uses, source, .. } = std::mem::take(&mut *self.seen());
        if uses.is_empty() {
            return Tracked::default();
        }

        let stored = match source {
            Some(Ok(spool)) => spool.store().await,
            Some(Err(problem)) => Err(problem),
            None => Err("its stack was created during its build: deploy it again".to_owned()),
        };
        let mut provenance = Provenance { stacks: uses, ..Provenance::default() };
        let mut tracked = Tracked::default();
        let line = match stored {
            Ok(image) => {
                let secured = self.api.host.secure(&image.manifest, &Progress::new().0).await;
                tracked.secured = Some((image.manifest.clone(), secured));
                tracked._pin = Some(image.pin);
                provenance.source = Some(image.manifest);
                provenance.source_bytes = image.size_bytes;
                format!("the source is kept for rebuilds ({})", Bytes(image.size_bytes))
            }
            Err(problem) => {
                let line =
                    format!("warning: `nodectl image stack rebuild` cannot rebuild it, because {problem}");
                provenance.source_problem = problem;
                line
            }
        };

        session.log(&format!("built on stack {}; {line}", provenance.summary())).await;
        tracked.provenance = Some(Arc::new(provenance));
        tracked
    }

    async fn fetch(&self, name: &str) -> Result<(Digest, Pin), Fault> {
        let known = self.seen().images.get(name).cloned();
        if let Some(known) = known {
            return Ok(known);
        }

        let stack = self.api.store.view().state.read_named_stack(&self.scope.tenant, name)?;
        if let Some(stack) = stack {
            let (version, fetched) = self.api.fetch_stack(&stack).await?;
            let image = (version.image.clone(), fetched.pin);
            self.seen().images.insert(name.to_owned(), image.clone());
            self.note(StackUse {
                name: name.into(),
                version: version.number,
                image: version.image,
                via: String::new(),
            });
            return Ok(image);
        }

        let fetched = self.api.local_image(&self.scope, name, self.policy, &Progress::new().0).await?;
        self.note_inherited(name);
        Ok((fetched.image.manifest, fetched.pin))
    }

    /// An image that was built on a stack passes that stack on.
    fn note_inherited(&self, name: &str) {
        let state = self.api.store.view().state;
        let name = in_own_registry(&state, name).unwrap_or(name);
        let Ok((via, record)) = self.api.find_image(&state, &self.scope, name) else { return };
        for used in record.provenance.iter().flat_map(|provenance| &provenance.stacks) {
            self.note(StackUse { via: via.clone(), ..used.clone() });
        }
    }

    fn note(&self, used: StackUse) {
        let mut seen = self.seen();
        let is_known = seen.uses.iter().any(|other| other.name == used.name && other.image == used.image);
        if !is_known && seen.uses.len() < STACK_USES_MAX {
            seen.uses.push(used);
        }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().expect("no panic while it is held")
    }
}
