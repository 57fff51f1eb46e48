//! Guards the commands that take a node out of the cluster, and with it the only copy of its volumes:
//! `node leave`, `node rm` and `join --replace`.

use crate::client::{Client, request};
use crate::commands::apps::volume_trash::volumes_phrase;
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::views;
use nodectl_model::ids::NodeName;
use nodectl_pki::Token;
use nodectl_pki::mesh::dial_pinned;
use nodectl_proto::v1;
use nodectl_proto::v1::join_preview_client::JoinPreviewClient;
use std::net::SocketAddr;

/// The volumes on one node.
pub struct NodeVolumes {
    node: String,
    views: Vec<v1::VolumeView>,
    databases: Vec<v1::NodeDatabase>,
    /// Those of `views` that a leave copies to other nodes.
    movable: Vec<v1::VolumeView>,
    volume_obstacles: Vec<String>,
}

impl NodeVolumes {
    /// `node` is a name or an id.
    pub async fn fetch(node: &str, client: &Client) -> anyhow::Result<Self> {
        let message = v1::NodeVolumesRequest { node: node.to_owned() };
        let reply = client.volume_lifecycle().await?.list_on_node(request(message)).await;
        let reply = reply.map_err(from_status)?.into_inner();

        let movable = reply.movable_volumes.iter().filter_map(|at| reply.volumes.get(*at as usize));
        Ok(Self {
            node: node.to_owned(),
            movable: movable.cloned().collect(),
            views: reply.volumes,
            databases: reply.databases,
            volume_obstacles: reply.obstacles,
        })
    }

    /// Leaves out the volumes and the members of databases that a leave moves to other nodes.
    pub fn without_movable(mut self) -> Self {
        self.views.retain(|view| !self.movable.contains(view));
        self.databases.retain(|database| !self.movable.iter().any(|view| owns(database, view)));
        self.without(|database| database.obstacle.is_empty())
    }

    /// Leaves out the members of databases that have their data on other nodes too.
    pub fn without_replicated(self) -> Self {
        self.without(|database| database.survives_loss)
    }

    fn without(mut self, is_safe: fn(&v1::NodeDatabase) -> bool) -> Self {
        self.views.retain(|view| !self.databases.iter().any(|it| is_safe(it) && owns(it, view)));
        self.databases.retain(|database| !is_safe(database));
        self
    }

    /// The names of the running databases that have a member on the node.
    pub fn running_databases(&self) -> Vec<String> {
        let is_running = |database: &&v1::NodeDatabase| {
            self.views.iter().any(|view| owns(database, view) && !view.used_by.is_empty())
        };
        self.databases.iter().filter(is_running).map(qualified_name).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.views.is_empty()
    }

    pub fn is_node_up(&self) -> bool {
        self.views.iter().any(|view| view.node_is_up)
    }

    /// Explains why each database cannot follow a leave.
    pub fn obstacles(&self) -> Vec<String> {
        let describe = |it: &v1::NodeDatabase| {
            format!("database {} cannot move off {}: {}", qualified_name(it), self.node, it.obstacle)
        };
        self.databases.iter().filter(|it| !it.obstacle.is_empty()).map(describe).collect()
    }

    /// The error of a `leave` that would strand these volumes.
    pub fn refusal(&self) -> anyhow::Error {
        if let Some(obstacle) = self.obstacles().first() {
            return Failure::new(format!("not removed: {obstacle}"))
                .hint("--force leaves anyway, and strands the data on that machine")
                .into();
        }
        let reasons = [vec![self.summary()], self.volume_obstacles.clone()].concat();
        Failure::new(format!("not removed: {}", reasons.join("; ")))
            .hint(
                "keep the data with `nodectl volume move` or delete it with `nodectl volume rm`\n\
                 --force leaves anyway, and strands the data on that machine",
            )
            .into()
    }

    /// Call after the node was removed.
    pub fn warn_stranded(&self) {
        let warning = |name: &String| {
            format!(
                "volume {name} is stranded: its only copy is in the data directory of {}; see `nodectl help volume adopt`",
                self.node
            )
        };
        confirm::warn(&self.names().iter().map(warning).collect::<Vec<_>>());
    }

    pub fn summary(&self) -> String {
        format!("{} has the only copy of {}", self.node, volumes_phrase(&self.names()))
    }

    fn names(&self) -> Vec<String> {
        let name = |view: &v1::VolumeView| match (tenant_of(view), views::Volume::new(view).volume) {
            ("" | "default", volume) => volume,
            (tenant, volume) => format!("{tenant}/{volume}"),
        };
        self.views.iter().map(name).collect()
    }
}

fn owns(database: &v1::NodeDatabase, view: &v1::VolumeView) -> bool {
    let app = view.record.as_ref().and_then(|record| record.app.as_ref());
    app.is_some_and(|app| app.tenant == database.tenant && app.app == database.name)
}

fn qualified_name(database: &v1::NodeDatabase) -> String {
    match database.tenant.as_str() {
        "default" => database.name.clone(),
        tenant => format!("{tenant}/{}", database.name),
    }
}

fn tenant_of(view: &v1::VolumeView) -> &str {
    view.record.as_ref().and_then(|record| record.app.as_ref()).map_or("", |app| app.tenant.as_str())
}

/// Asks before `join --replace` strands volumes. `name` defaults to this machine's.
///
/// # Errors
/// The server refuses the join or cannot be reached, or the operator declined.
pub fn confirm_replace(address: SocketAddr, token: &Token, name: Option<&str>) -> anyhow::Result<()> {
    let host_name = || std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.map_or_else(|| NodeName::label_of_host(host_name().trim()), str::to_owned);
    let message = v1::JoinRequest {
        token_id: token.id.clone(),
        secret: bytes::Bytes::copy_from_slice(token.secret()),
        facts: Some(v1::NodeFacts { name: name.clone(), ..Default::default() }),
        ..Default::default()
    };

    let preview = async {
        let (channel, _) = dial_pinned(&address.to_string(), token.pin).await?;
        let reply = JoinPreviewClient::new(channel).replace(request(message)).await;
        anyhow::Ok(reply.map_err(from_status)?.into_inner().warnings)
    };
    let warnings = tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(preview)?;

    if warnings.is_empty() {
        return Ok(());
    }
    confirm::warn(&warnings);
    confirm::require(&format!("on the cluster at {address}: replace {name} anyway?"))
}
