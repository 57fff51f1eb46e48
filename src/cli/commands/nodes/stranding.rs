//! Shows the data that is lost when a node goes out of the cluster, for `node leave`, `node rm` and `join --replace`.
//! The server decides what counts as a loss.

use crate::client::{Client, request};
use crate::commands::apps::volume_trash::volumes_phrase;
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::plain;
use crate::views;
use nodectl_model::finding::{Finding, code};
use nodectl_model::ids::NodeName;
use nodectl_model::inventory;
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
    pub leave_losses: Losses,
    pub removal_losses: Losses,
}

/// The findings of one way to remove a node.
pub struct Losses(Vec<Finding>);

impl Losses {
    pub fn lacking_consent(&self, accepted: &[String]) -> Vec<Finding> {
        self.0.iter().filter(|finding| finding.lacks_consent(accepted)).cloned().collect()
    }

    /// The error of a script that lacks a consent. `flag` consents to everything.
    pub fn refusal(&self, accepted: &[String], flag: &str) -> anyhow::Error {
        let message = inventory::refusal(&self.0, accepted, flag).unwrap_or_default();
        Failure { findings: self.lacking_consent(accepted), ..Failure::new(plain(&message)) }.into()
    }

    /// Call after `node` was removed.
    pub fn warn_of_stranded_volumes(&self, node: &str) {
        let mut warnings = Vec::new();
        for finding in self.0.iter().filter(|finding| finding.code == code::STRANDED_VOLUME) {
            let text = format!(
                "volume {} is stranded in the data directory of {node}: see `nodectl help volume adopt`",
                finding.subject
            );
            warnings.push(Finding { text, ..finding.clone() }.sentence());
        }
        confirm::warn(&warnings);
    }

    /// Call after the node was removed, when the remedies no longer work.
    pub fn warn_of_copies(&self) {
        let copies = self.0.iter().filter(|finding| finding.code != code::STRANDED_VOLUME);
        confirm::warn(&copies.map(|finding| finding.text.clone()).collect::<Vec<_>>());
    }
}

impl NodeVolumes {
    /// `node` is a name or an id.
    pub async fn fetch(node: &str, client: &Client) -> anyhow::Result<Self> {
        let message = v1::NodeVolumesRequest { node: node.to_owned() };
        let reply = client.volume_lifecycle().await?.list_on_node(request(message)).await;
        let reply = reply.map_err(from_status)?.into_inner();

        Ok(Self {
            node: node.to_owned(),
            views: reply.volumes,
            databases: reply.databases,
            leave_losses: Losses(reply.leave_findings.iter().map(Finding::from).collect()),
            removal_losses: Losses(reply.removal_findings.iter().map(Finding::from).collect()),
        })
    }

    /// Leaves out the members of databases that have their data on other nodes too.
    pub fn without_replicated(mut self) -> Self {
        self.views.retain(|view| !self.databases.iter().any(|it| it.survives_loss && owns(it, view)));
        self.databases.retain(|database| !database.survives_loss);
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
