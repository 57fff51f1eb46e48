//! The Repositories and Previews services. `crate::forge` has the leader's side.

mod ci;
mod connect;
mod disconnection;
mod options;
mod platform;
mod previews;
pub(crate) mod webhook;

pub(crate) use connect::Planned;
pub(crate) use disconnection::Disconnection;
pub(crate) use platform::{check_controls_previews, check_removable, confinement};

use crate::public::scope::Scope;
use crate::public::workloads::target;
use crate::{Api, Fault, auth};
use nodectl_forge::records::{
    self, ATTEMPT, Connection, DELIVERY, PreviewOptions, Target, attempt_key, progress_key,
};
use nodectl_model::ClusterState;
use nodectl_model::cluster::services::Service;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::forge::{CONNECTIONS, setting_key};
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::repositories_server::Repositories for Api {
    async fn connect_app(
        &self,
        request: Request<v1::ConnectRepositoryRequest>,
    ) -> Result<Response<v1::ConnectRepositoryReply>, Status> {
        Ok(Response::new(Box::pin(self.connect_repository(request.into_inner())).await?))
    }

    async fn list(
        &self,
        request: Request<v1::ListRepositoriesRequest>,
    ) -> Result<Response<v1::RepositoryList>, Status> {
        let request = request.into_inner();
        let scope = Scope::of(&request.tenant)?;
        let state = self.view(false).await?.state;

        let apps = listed_apps(&state, &scope, &request.app)?;
        let repositories =
            apps.iter().filter_map(|app| Some(view(&state, app, &Connection::of(&state, app)?)));
        Ok(Response::new(v1::RepositoryList { repositories: repositories.collect() }))
    }

    async fn disconnect_app(
        &self,
        request: Request<v1::DisconnectRepositoryRequest>,
    ) -> Result<Response<v1::DisconnectRepositoryReply>, Status> {
        let request = request.into_inner();
        let app = authorized_app(&request.tenant, &request.app)?;
        let state = self.view(false).await?.state;
        let access = self.forge().access(&state, &app)?;
        crate::public::forge::check_controls_previews(&state, &app)?;

        self.write_settings(vec![SettingWrite::remove(setting_key(CONNECTIONS, &app))]).await?;
        if self.is_dry_run {
            disconnection::report_effects(&state, &app, &access.connection.url);
            return Ok(Response::new(v1::DisconnectRepositoryReply::default()));
        }

        let mut notes = Vec::from_iter(Box::pin(connect::unregister_webhook(&state, &access)).await);
        if !access.connection.deploy_key.is_empty() {
            notes.push("the deploy key can now be deleted from the repository".to_owned());
        }
        Ok(Response::new(v1::DisconnectRepositoryReply { url: access.connection.url, notes }))
    }
}

fn authorized_app(tenant: &str, name: &str) -> Result<AppKey, Fault> {
    let app = AppKey { tenant: auth::tenant(tenant)?, app: target::app_name(name)? };
    auth::check_app(&app)?;
    Ok(app)
}

/// Whether a list for `wanted`, which is empty for all apps, shows `app`.
fn is_listed(scope: &Scope, wanted: &str, app: &AppKey) -> bool {
    app.tenant == scope.tenant && scope.shows(app) && (wanted.is_empty() || app.app.as_str() == wanted)
}

fn listed_apps(state: &ClusterState, scope: &Scope, wanted: &str) -> Result<Vec<AppKey>, Fault> {
    if !wanted.is_empty() {
        authorized_app(scope.tenant.as_str(), wanted)?;
    }
    Ok(records::connected_apps(state).into_keys().filter(|app| is_listed(scope, wanted, app)).collect())
}

fn view(state: &ClusterState, app: &AppKey, connection: &Connection) -> v1::RepositoryView {
    let record = state.setting(&attempt_key(app, Target::Branch));
    let attempt: records::Attempt = record.and_then(|record| record.readable(&ATTEMPT)).unwrap_or_default();
    let progress = |name: &str| state.setting(&progress_key(app, name));

    // Until the leader has taken up a new connection, the attempt is that of the old one.
    let is_current = attempt.request >= state.setting_version(&setting_key(CONNECTIONS, app));
    let attempt = if is_current { attempt } else { records::Attempt::default() };
    v1::RepositoryView {
        app: app.app.to_string(),
        url: connection.url.clone(),
        branch: connection.branch.clone(),
        directory: connection.directory.clone(),
        watch: connection.watch.clone(),
        environment: connection.environment.clone(),
        forge: connection.api.as_ref().map_or("", |api| api.kind.name()).to_owned(),
        deploy_key: connection.deploy_key.clone(),
        wait_for_ci: connection.waits_for_ci,
        required_checks: connection.required_checks.clone(),
        previews: connection.previews.as_ref().map(options_view),
        poll_interval_ms: connection.poll_interval(state, app).as_millis() as u64,
        last_delivery_at_ms: progress(DELIVERY).map_or(0, |it| it.updated_at.unix_ms),
        status: attempt.status.name().to_owned(),
        commit: attempt.commit,
        message: attempt.message,
        warnings: attempt.warnings,
        problem: state.service_health(&Service::Repository(app.clone())).error.unwrap_or_default(),
        updated_at_ms: record.map_or(0, |it| it.updated_at.unix_ms),
    }
}

fn options_view(options: &PreviewOptions) -> v1::PreviewOptions {
    v1::PreviewOptions {
        ttl_ms: options.ttl_ms,
        idle_after_ms: options.idle_after_ms,
        config_sets: options.config_sets.iter().map(ToString::to_string).collect(),
        secrets: options.secrets.iter().map(ToString::to_string).collect(),
        dependencies: options.dependencies.iter().cloned().collect(),
        database: options.database.as_ref().map(ToString::to_string).unwrap_or_default(),
    }
}
