//! The DryRuns service: the dry run of a call is the call itself, on a private copy of the state.
//!
//! ```text
//!   request ─► the method's handler ─► `copy` of the store ─► the scheduler ─► `effects`
//!                      └─► `forecast`: the effects of work that it only stores, such as an operation
//! ```
//!
//! `summary` and `losses` then give the few sentences that a person reads first.

pub(crate) mod confirmation;
mod copy;
mod earlier;
mod effects;
pub(crate) mod forecast;
mod losses;
pub(crate) mod stored_work;
pub(crate) mod summary;

pub(crate) use effects::listed;

use crate::auth::{self, Call, table};
use crate::{Api, Fault, Store, middleware, registration};
use bytes::Bytes;
use copy::StoreCopy;
use earlier::Earlier;
use nodectl_proto::raw::{RawClient, TENANT_KEY};
use nodectl_proto::{rpc, v1};
use prost::Message;
use std::sync::{Arc, Weak};
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tower::ServiceExt;

/// The methods that change only replicated state, or that skip their other effects if `Api::is_dry_run` is set.
pub(crate) const METHODS: &[&str] = &[
    rpc::alerts::REMOVE_RECEIVER.name,
    rpc::apps::CANCEL_DEPLOYMENT.name,
    rpc::apps::DEPLOY.name,
    rpc::apps::PAUSE.name,
    rpc::apps::PROMOTE.name,
    rpc::apps::REMOVE.name,
    rpc::apps::RESTART.name,
    rpc::apps::RESUME.name,
    rpc::apps::ROLLBACK.name,
    rpc::apps::SCALE.name,
    rpc::apps::START.name,
    rpc::apps::STOP.name,
    rpc::backups::REMOVE.name,
    rpc::backups::RESTORE.name,
    rpc::backups::RUN.name,
    rpc::backups::SET_STORE.name,
    rpc::config::CHANGE.name,
    rpc::controls::ADD_BLOCKS.name,
    rpc::controls::REMOVE_BLOCKS.name,
    rpc::controls::SET_MAINTENANCE.name,
    rpc::data_rollbacks::START.name,
    rpc::database_admin::CHANGE_PASSWORD.name,
    rpc::database_admin::RESTORE.name,
    rpc::database_admin::UPGRADE.name,
    rpc::database_archives::DELETE.name,
    rpc::database_archives::RESTORE.name,
    rpc::databases::ATTACH.name,
    rpc::databases::CREATE.name,
    rpc::databases::DETACH.name,
    rpc::databases::END_SESSION.name,
    rpc::databases::REMOVE.name,
    rpc::dependencies::APPROVE.name,
    rpc::dependencies::REFUSE.name,
    rpc::dependencies::REVOKE.name,
    rpc::dependencies::SET_VALUES.name,
    rpc::dependencies::WITHDRAW.name,
    rpc::edits::ADD_DOMAIN.name,
    rpc::edits::REMOVE_DOMAIN.name,
    rpc::edits::SET.name,
    rpc::edits::SET_SECRET.name,
    rpc::git_deploys::DEPLOY.name,
    rpc::job_control::RETRY.name,
    rpc::job_control::SKIP.name,
    rpc::jobs::STOP.name,
    rpc::logs::REMOVE_SINK.name,
    rpc::node_maintenance::LEAVE.name,
    rpc::node_maintenance::MOVE_VOLUME.name,
    rpc::node_maintenance::REBOOT.name,
    rpc::nodes::REMOVE.name,
    rpc::nodes::SET_MODE.name,
    rpc::operations::CANCEL.name,
    rpc::operations::RESUME.name,
    rpc::project_backup_lifecycle::REMOVE.name,
    rpc::project_backups::CREATE.name,
    rpc::project_backups::RESTORE.name,
    rpc::project_lifecycle::REMOVE.name,
    rpc::project_rollouts::START.name,
    rpc::projects::DEPLOY.name,
    rpc::repositories::CONNECT_APP.name,
    rpc::repositories::DISCONNECT_APP.name,
    rpc::secrets::REMOVE.name,
    rpc::secrets::SET.name,
    rpc::self_service::REMOVE_DESTINATION.name,
    rpc::self_service::REMOVE_TENANT.name,
    rpc::ssh_keys::REMOVE.name,
    rpc::stacks::REMOVE.name,
    rpc::tasks::CANCEL.name,
    rpc::tenants::REMOVE.name,
    rpc::tenants::REMOVE_USER.name,
    rpc::tenants::SET_QUOTA.name,
    rpc::tenants::SET_ROLE.name,
    rpc::tokens::REVOKE.name,
    rpc::volume_lifecycle::PURGE.name,
    rpc::volume_lifecycle::PURGE_APP.name,
    rpc::volume_lifecycle::RESET.name,
    rpc::volume_lifecycle::UNDELETE.name,
    rpc::volumes::REMOVE.name,
];

/// Their deploys run in a child process, which cannot work on a copy. It makes the dry run of its own request instead.
const CLI_METHODS: [&str; 3] =
    [rpc::git_deploys::DEPLOY.name, rpc::projects::DEPLOY.name, rpc::repositories::CONNECT_APP.name];

#[nodectl_macros::async_impl]
impl v1::dry_runs_server::DryRuns for Api {
    async fn show(&self, request: Request<v1::DryRunRequest>) -> Result<Response<v1::DryRun>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let call = Arc::new(authorize(&request.method, metadata.contains_key(TENANT_KEY))?);
        let earlier = Earlier::read(&metadata)?;

        let dry_run = match CLI_METHODS.contains(&request.method.as_str()) {
            true => auth::scope(call, Some(self.store.clone()), Box::pin(self.try_with_cli(request))).await,
            false => Box::pin(self.try_on_copy(call, request, earlier, extensions)).await,
        };
        dry_run.map(Response::new)
    }
}

/// The current call as one of `method`, after the checks that the access layer would make.
fn authorize(method: &str, names_tenant: bool) -> Result<Call, Status> {
    let rule = method.split_once('/').and_then(|(service, name)| table::rule(service, name));
    let rule = rule.filter(|_| METHODS.contains(&method)).ok_or_else(|| {
        Status::unimplemented(format!(
            "{method:?} has no dry run; these methods have one: {}",
            METHODS.join(", ")
        ))
    })?;
    let current =
        auth::current().ok_or_else(|| Fault::Internal("the caller of this request is unknown".into()))?;

    let call = Call { method: method.to_owned(), rule, ..Call::clone(&current) };
    match names_tenant {
        true => call.check_tenant(&call.tenant)?,
        false => call.check_rule()?,
    }
    call.check_host_processes()?;
    Ok(call)
}

impl Api {
    /// Whether the request is a dry run, or follows one that a person has seen. The access layer has then compared
    /// its fingerprint.
    pub(crate) fn is_confirmed<T>(&self, request: &Request<T>) -> bool {
        self.is_dry_run || request.metadata().contains_key(nodectl_proto::raw::PLAN_KEY)
    }

    async fn try_on_copy(
        &self,
        call: Arc<Call>,
        request: v1::DryRunRequest,
        earlier: Earlier,
        extensions: http::Extensions,
    ) -> Result<v1::DryRun, Status> {
        auth::scope(call.clone(), Some(self.store.clone()), self.await_leader(&request)).await?;
        let mut view = self.view(false).await?;
        view.state = earlier.start(view.state).await?;
        let before = view.state.clone();
        let copy = Arc::new(StoreCopy::new(self.store.clone(), view));
        let api = Api { store: copy.clone(), is_dry_run: true, ..self.clone() };
        let client = client_of(registration::server_services(&api, api.host.clone()), extensions);
        for (call, step) in earlier.calls {
            let handler = Box::pin(call_once(&client, &step.method, step.request));
            auth::scope(call, Some(self.store.clone()), handler).await?;
        }

        let handler = Box::pin(call_once(&client, &request.method, request.request));
        let handler = auth::scope(call, Some(self.store.clone()), handler);
        let (reply, mut forecast) = forecast::collect(request.assumes_consent, handler).await;
        let reply = reply?;

        let after = forecast.state.take().unwrap_or_else(|| copy.view().state);
        let states = tokio::task::spawn_blocking(move || effects::States::settle(before, after));
        let states = states.await.map_err(|error| Fault::Internal(error.to_string()))?;
        let mut dry_run = states.describe();
        let summary = summary::choose(&states, &forecast, &dry_run);
        let mut losses = losses::list(&states, &forecast);
        losses.retain(|loss| *loss != summary);
        dry_run.effects.splice(0..0, forecast.effects.into_iter().map(|effect| effect.text));

        let hashed = [dry_run.encode_to_vec(), states.basis(forecast.apps).into_bytes()].concat();
        dry_run.fingerprint = blake3::hash(&hashed).to_hex().to_string();
        dry_run.summary = summary;
        dry_run.losses = losses;
        dry_run.findings = forecast.findings.iter().map(v1::Finding::from).collect();
        dry_run.effects.extend(forecast.warnings);
        dry_run.reply = reply;
        Ok(dry_run)
    }

    /// Makes the handler's waits for the leader, which does not change a copy.
    async fn await_leader(&self, request: &v1::DryRunRequest) -> Result<(), Fault> {
        let method = request.method.as_str();
        let restores =
            [rpc::backups::RESTORE.name, rpc::project_backups::RESTORE.name, rpc::data_rollbacks::START.name];
        if restores.contains(&method) {
            self.await_catalogues().await?;
        }
        if method == rpc::database_admin::RESTORE.name {
            self.await_backups_to_restore(&decode(request)?).await?;
        }
        Ok(())
    }

    async fn try_with_cli(&self, request: v1::DryRunRequest) -> Result<v1::DryRun, Status> {
        let gate = self.push_gate.get().and_then(Weak::upgrade);
        let gate =
            gate.ok_or_else(|| Status::unimplemented("this server deploys no projects or repositories"))?;
        let dry_run = if request.method == rpc::projects::DEPLOY.name {
            Box::pin(gate.dry_run(&decode(&request)?)).await
        } else if request.method == rpc::git_deploys::DEPLOY.name {
            Box::pin(gate.try_fetch(&decode(&request)?)).await
        } else {
            Box::pin(gate.try_connection(&decode(&request)?)).await
        };
        Ok(dry_run?)
    }
}

fn decode<Q: Message + Default>(request: &v1::DryRunRequest) -> Result<Q, Fault> {
    Q::decode(request.request.clone()).map_err(|error| Fault::Invalid(error.to_string()))
}

/// A client of `routes` that bypasses the access layer, so its calls are those of the current caller.
fn client_of(routes: Routes, extensions: http::Extensions) -> RawClient {
    RawClient::new(move |mut request| {
        request.extensions_mut().extend(extensions.clone());
        let response = routes.clone().oneshot(middleware::lists::limit(request));
        Box::pin(async move {
            let Ok(response) = response.await;
            Ok(response)
        })
    })
}

async fn call_once(client: &RawClient, method: &str, request: Bytes) -> Result<Bytes, Status> {
    let reply = client.call(method, vec![request], false).await?.message().await?;
    reply.ok_or_else(|| Status::internal("the reply is missing"))
}
