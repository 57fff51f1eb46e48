//! The parts that creating and updating a database share: its image, its deploy and the nodes that it needs.

use crate::public::workloads::rollout::deploy::{check_platform, content_hash};
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::placement::Placement;
use nodectl_model::cluster::node::Node;
use nodectl_model::command::{Action, ImageRecord};
use nodectl_model::database::image::Version;
use nodectl_model::database::manifest::Size;
use nodectl_model::database::{Database, Engine};
use nodectl_model::ids::Digest;
use std::collections::BTreeMap;
use std::sync::Arc;

/// An image of a database engine.
pub(super) struct EngineImage {
    pub name: String,
    pub record: Arc<ImageRecord>,
    pub version: Version,
    entrypoint: Vec<String>,
}

impl Api {
    pub(super) async fn engine_image(
        &self,
        engine: Engine,
        (name, record): (String, Arc<ImageRecord>),
    ) -> Result<EngineImage, Fault> {
        let image = self.host.image(&record.digest).await?;
        let version = Version::of_image(engine, &name, &image.env)?;
        Ok(EngineImage { name, record, version, entrypoint: image.entrypoint })
    }

    pub(super) async fn engine_version(
        &self,
        engine: Engine,
        name: &str,
        image: &Digest,
    ) -> Result<Version, Fault> {
        let env = self.host.image(image).await?.env;
        Ok(Version::of_image(engine, name, &env)?)
    }
}

impl EngineImage {
    /// The spec of the database's app with this image.
    pub fn spec(
        &self,
        state: &ClusterState,
        database: &Database,
        size: Size,
        previous: Option<&AppSpec>,
    ) -> Result<AppSpec, Fault> {
        size.check(database.engine)?;
        check_platform(state, &self.name, &self.record)?;

        let mut spec = state.database_spec(database, size, previous)?;
        // Valkey's supervisor starts it through the image's entrypoint, which changes the user and loads modules.
        if let Some(process) = spec.processes.get_mut(&Engine::Valkey.process())
            && let Some(entrypoint) = &mut process.container.entrypoint
        {
            entrypoint.extend_from_slice(&self.entrypoint);
        }
        Ok(AppSpec { images: self.record.by_platform(), ..spec })
    }

    /// Supersedes a running rollout, which may be stuck on the very setting that this one changes.
    pub fn deploy(&self, state: &ClusterState, database: &Database, spec: AppSpec) -> Action {
        let base = state.app(&database.key).and_then(|app| state.base_release(app));
        Action::Deploy {
            app: database.key.clone(),
            image: self.record.digest.clone(),
            image_name: self.name.clone(),
            hash: content_hash(&self.record.digest, &spec),
            spec: Arc::new(AppSpec { basis: base.map(|release| state.basis_of(release)), ..spec }),
            force: true,
            reset_scale: false,
            reads: BTreeMap::new(),
        }
    }
}

pub(super) fn scale(database: &Database, members: u32) -> Action {
    Action::Scale {
        app: database.key.clone(),
        counts: BTreeMap::from([(database.engine.process(), members)]),
    }
}

/// The nodes that could take a member now.
pub(super) fn usable_nodes(state: &ClusterState) -> Vec<&Node> {
    let pool = Placement::default().pool;
    let nodes = state.nodes.values().map(|node| &**node);
    nodes.filter(|node| node.accepts_volumes() && pool.has(node)).collect()
}

/// Refuses more members than there are nodes for.
pub(super) fn check_nodes(state: &ClusterState, members: u32) -> Result<(), Fault> {
    let nodes = usable_nodes(state).len();
    if nodes >= members as usize {
        return Ok(());
    }
    Err(Fault::Conflict(format!(
        "each member needs a node of its own, and {nodes} of the {members} needed can take instances: see \
         `nodectl node ls`"
    )))
}
