//! Maps a URL to its page. Pages only read; `actions` makes the changes.

mod access;
mod app;
mod apps;
mod config;
mod controls;
mod dependencies;
mod jobs;
mod monitoring;
mod new_app;
mod nodes;
mod operations;
mod overview;
mod project;
pub(crate) mod projects;
mod reach;
mod releases;
mod rollout;
mod routes;
mod settings;
mod shell;
mod source;
mod storage;
mod tasks;
mod tenants;
mod topology;
mod uptests;

pub(crate) use storage::databases::restorable;

use super::builds::Builds;
use super::client::{Client, decode, encode};
use super::feed::{Feed, Snapshot};
use super::http::Fields;
use super::identity::{Identity, Right};
use super::scope::Scope;
use super::states::{self, Tone};
use super::{Builder, Dashboard, widgets};
use http::StatusCode;
use maud::{Html, html};
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1::{self, TenantRole};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tonic::Status;

/// A request, with the cluster as the viewer last saw it.
#[derive(Clone)]
pub(super) struct Context {
    pub feed: Arc<Feed>,
    pub client: Client,
    pub snapshot: Snapshot,
    /// Below `/ui/` and the tenant.
    pub path: String,
    pub fields: Fields,
    pub builder: Option<Builder>,
    pub builds: Builds,
    now_ms: u64,
}

pub(super) struct Page {
    pub title: String,
    pub status: StatusCode,
    /// Updates replace parts by position, so a page keeps their number fixed and leaves some empty.
    pub parts: Vec<Html>,
}

impl Page {
    /// `command` shows the same in the CLI.
    fn new(title: &str, command: &str, mut parts: Vec<Html>) -> Self {
        parts.push(widgets::command(command));
        Self { title: title.to_owned(), status: StatusCode::OK, parts }
    }

    fn not_found(message: &str) -> Self {
        Self::error(StatusCode::NOT_FOUND, "Not found", message)
    }

    fn forbidden(message: &str) -> Self {
        Self::error(StatusCode::FORBIDDEN, "No access", message)
    }

    fn error(status: StatusCode, title: &str, message: &str) -> Self {
        let body = html! {
            div class="blank" { h1 { (title) } p { (message) } p { a href="/ui" { "Go to the overview" } } }
        };
        Self { title: title.to_owned(), status, parts: vec![body] }
    }
}

pub(super) async fn render(context: &Context) -> Page {
    let mut page = match context.path.split_once('/').unwrap_or((&context.path, "")) {
        _ if !context.snapshot.has_data() => {
            let body = html! {
                div class="blank" {
                    h1 { "Waiting for the cluster" } p { "This page loads when a server answers." }
                }
            };
            Page::new("Waiting", "nodectl cluster show", vec![body])
        }
        ("", "") => overview::render(context).await,
        ("apps", "") => apps::render(context).await,
        ("apps", target) => app::render(context, target).await,
        ("new", "") => new_app::render(context).await,
        ("projects", name) if !name.is_empty() => Box::pin(project::render(context, name)).await,
        ("stacks", "") => Box::pin(source::stacks::render(context)).await,
        ("builds", id) => source::builds::render(context, id),
        ("tasks", id) => tasks::render(context, id).await,
        ("nodes" | "zones", _) if !context.identity().is_administrator => {
            Page::forbidden("Only cluster administrators see nodes.")
        }
        ("nodes", "") => nodes::list(context),
        ("nodes", name) => nodes::render(context, name).await,
        ("zones", name) => nodes::zone(context, name).await,
        ("databases", "") => Box::pin(storage::databases::list(context)).await,
        ("databases", name) => Box::pin(storage::databases::render(context, name)).await,
        ("backups", "") => Box::pin(storage::backup_store::render(context)).await,
        ("volumes", "") => Box::pin(storage::volumes::render(context)).await,
        ("volumes", name) => Box::pin(storage::backups::render(context, name)).await,
        ("dependencies", "") => Box::pin(dependencies::render(context)).await,
        ("alerts", "") => monitoring::alerts::render(context).await,
        ("operations", "") => Box::pin(operations::render(context)).await,
        ("activity", "") => monitoring::activity::render(context),
        ("access", "") => access::render(context).await,
        ("tenants", "") => tenants::render(context).await,
        ("audit", "") if !context.identity().has_in_whole_tenant(TenantRole::Owner) => {
            Page::forbidden("Only the tenant's owners see its audit log.")
        }
        ("audit", "") => monitoring::audit::render(context).await,
        _ => Page::not_found("There is no such page."),
    };

    page.parts.insert(0, stale_banner(context));
    page.parts = page.parts.into_iter().map(|part| context.scope().apply(part)).collect();
    page
}

fn stale_banner(context: &Context) -> Html {
    html! { @if let Some(reason) = context.snapshot.staleness(context.now_ms) {
        p class="banner" id="stale" role="alert" {
            (widgets::badge((Tone::Degraded, "Stale")))
                " · This is the last known state of apps, instances and nodes"
            @if let Some(at) = context.snapshot.confirmed_at_ms { ", confirmed " (widgets::time(at)) }
            ": " (widgets::prose(reason)) ". Changes may fail."
        }
    } }
}

impl Context {
    pub fn new(feed: Arc<Feed>, client: Client, path: String, fields: Fields, dashboard: &Dashboard) -> Self {
        let (builder, builds) = (dashboard.builder.clone(), dashboard.builds.clone());
        let mut context =
            Self { feed, client, snapshot: Snapshot::default(), path, fields, builder, builds, now_ms: 0 };
        context.refresh();
        context
    }

    pub fn refresh(&mut self) {
        self.snapshot = self.feed.snapshot.borrow().clone();
        self.now_ms = nodectl_base::clock::now().unix_ms;
    }

    pub fn identity(&self) -> &Identity {
        &self.snapshot.identity
    }

    pub fn scope(&self) -> Scope<'_> {
        let is_in_url = !self.feed.tenant.is_empty();
        Scope { tenant: if is_in_url { &self.feed.tenant } else { &self.identity().tenant }, is_in_url }
    }

    /// The tenants that the viewer can switch to, in order, including the open one.
    pub async fn tenant_names(&self) -> BTreeSet<String> {
        let identity = self.identity();
        let mut names: BTreeSet<String> = identity.grants.iter().map(|grant| grant.tenant.clone()).collect();
        if identity.is_administrator {
            let reply =
                self.read(rpc::tenants::LIST, v1::ListTenantsRequest::default()).await.unwrap_or_default();
            names.extend(reply.tenants.into_iter().map(|tenant| tenant.name));
        }
        names.extend(Some(identity.tenant.clone()).filter(|name| !name.is_empty()));
        names
    }

    /// A node's name, as a link for those who may open its page.
    fn node_link(&self, name: &str) -> Html {
        html! { @if self.identity().is_administrator { (widgets::link("nodes", name)) } @else { (name) } }
    }

    pub fn field(&self, name: &str) -> &str {
        self.fields.get(name)
    }

    pub fn is_checked(&self, name: &str) -> bool {
        !self.field(name).is_empty()
    }

    /// Whether to offer the changes of `app`, or those of the whole tenant if it is empty.
    /// Only the server knows whether a grant covers a database, so every deployer is offered those of one.
    pub fn may_deploy(&self, app: &str) -> bool {
        if app.is_empty() {
            return self.identity().deploys_in_whole_tenant();
        }
        self.identity().may(Right::AppDeployer, (!self.is_database(app)).then_some(app))
    }

    /// Opens the dialog of an action. Empty for a viewer without its right.
    pub fn button(&self, label: &str, action: &str, parameters: &[(&str, &str)]) -> Html {
        let url = widgets::url(&format!("do/{action}"), parameters);
        html! { @if super::actions::is_offered(action, parameters, self) {
            button type="button" id=(url) data-dialog=(url) { (label) }
        } }
    }

    pub fn app(&self, name: &str) -> Option<&v1::AppStatus> {
        self.apps().iter().find(|status| states::app_name(status) == name)
    }

    pub fn apps_of_project(&self, project: &str) -> Vec<&v1::AppStatus> {
        self.apps().iter().filter(|app| app.project.as_ref().is_some_and(|it| it.name == project)).collect()
    }

    pub fn is_database(&self, app: &str) -> bool {
        self.app(app).is_some_and(|status| status.is_database)
    }

    /// `name` is empty for all databases.
    pub async fn databases(&self, name: &str) -> Result<Vec<v1::DatabaseStatus>, Status> {
        let request = v1::ListDatabasesRequest { name: name.to_owned(), stale: true, ..Default::default() };
        Ok(self.read(rpc::databases::LIST, request).await?.databases)
    }

    pub fn apps(&self) -> &[v1::AppStatus] {
        self.snapshot.status.as_ref().map_or(&[], |status| &status.apps)
    }

    /// The risks that `nodectl status APP` prints. The feed's status of all apps has none.
    async fn warnings(&self, app: &str) -> Vec<String> {
        let request = v1::StatusRequest { target: app.to_owned(), stale: true, ..Default::default() };
        let reply = self.feed.sample(rpc::apps::STATUS.name, encode(request)).await;
        let status = reply.and_then(|reply| reply.and_then(decode::<v1::StatusReply>).ok());
        status.into_iter().flat_map(|status| status.apps).flat_map(|app| app.warnings).collect()
    }

    /// For an administrator, the instances of the tenants other than the open one.
    async fn other_instances(&self) -> Vec<v1::Instance> {
        let tenants =
            self.sample(rpc::tenants::LIST, v1::ListTenantsRequest::default()).await.unwrap_or_default();
        let others =
            tenants.tenants.into_iter().filter(|it| it.apps > 0 && it.name != self.identity().tenant);
        let lists = others
            .map(|it| self.sample(rpc::apps::LIST, v1::ListAppsRequest { tenant: it.name, stale: true }));
        let lists = futures_util::future::join_all(lists).await;
        lists.into_iter().flatten().flat_map(|list| list.apps).flat_map(|app| app.instances).collect()
    }

    /// By id.
    fn nodes(&self) -> BTreeMap<&str, &v1::Node> {
        self.snapshot
            .status
            .iter()
            .flat_map(|status| &status.nodes)
            .map(|node| (node.id.as_str(), node))
            .collect()
    }

    /// Zones and placement mean nothing then.
    fn has_one_node(&self) -> bool {
        self.snapshot.status.as_ref().is_some_and(|status| status.nodes.len() == 1)
    }

    /// The leader's name, unless it may be out of date.
    fn leader(&self) -> Option<&str> {
        let cluster = self
            .snapshot
            .cluster
            .as_deref()
            .filter(|it| it.unconfirmed.is_empty() && !it.leader.is_empty())?;
        self.snapshot.staleness(self.now_ms).is_none().then_some(&cluster.leader)
    }

    /// Whether the text contains every word of the page's filter.
    fn matches(&self, text: &dyn Fn() -> String) -> bool {
        let filter = self.field("q");
        filter.is_empty() || {
            let text = text().to_lowercase();
            filter.to_lowercase().split_whitespace().all(|word| text.contains(word))
        }
    }

    pub async fn read<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: Q,
    ) -> Result<R, Status> {
        if let Some(reason) = self.snapshot.disconnection() {
            return Err(Status::unavailable(reason));
        }
        self.client.read(method, request).await
    }

    /// A read that may be slow and may lag by a few seconds. It does not hold up the page.
    async fn sample<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: Q,
    ) -> Result<R, Status> {
        let reply = self.feed.sample(method.name, encode(request)).await;
        decode(reply.unwrap_or_else(|| Err(Status::unavailable("waiting for the answer")))?)
    }
}
