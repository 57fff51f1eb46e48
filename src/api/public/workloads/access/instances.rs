//! The Instances service: exec here, logs in `logs.rs`.

use super::restarting::{is_replaced, is_running};
use crate::host::{ExecRequest, ExecSession, HostError};
use crate::public::workloads::target;
use crate::stream::Reply;
use crate::{Api, Fault, View, exec, tenant};
use futures_util::StreamExt;
use nodectl_controller::store::holds;
use nodectl_model::ClusterState;
use nodectl_model::database::admin;
use nodectl_model::ids::TenantName;
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::manifest::command_line_words;
use nodectl_model::operation::Aspect;
use nodectl_model::syntax::target::Target;
use nodectl_proto::v1::exec_input::Input;
use nodectl_proto::{INSTANCE_KEY, v1};
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status, Streaming};

#[nodectl_macros::async_impl]
impl v1::instances_server::Instances for Api {
    type LogsStream = Reply<v1::LogEntry>;
    type ExecStream = Reply<v1::ExecOutput>;

    async fn logs(&self, request: Request<v1::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        Ok(Response::new(self.read_logs(request.into_inner()).await?))
    }

    async fn exec(
        &self,
        request: Request<Streaming<v1::ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let mut inputs = request.into_inner();
        let first = tokio::time::timeout(START_WITHIN, inputs.next()).await;
        let start = match first {
            Ok(Some(Ok(v1::ExecInput { input: Some(Input::Start(start)) }))) => start,
            Ok(Some(Err(status))) => return Err(status),
            Ok(_) => {
                return Err(Fault::Invalid("the first exec message must be a start request".into()).into());
            }
            Err(_) => return Err(Fault::Invalid("no start request was received".into()).into()),
        };
        let (session, chosen) = self.start(start).await?;
        let mut response = Response::new(self.until_stopped(exec::relay(session, inputs)));
        if let Some(name) = chosen.and_then(|instance| instance.name().parse().ok()) {
            response.metadata_mut().insert(INSTANCE_KEY, name);
        }

        Ok(response)
    }
}

/// Timeout for the first message, which a working client sends with the call.
pub(crate) const START_WITHIN: Duration = Duration::from_secs(10);
const NOT_FOUND_STATUS: u8 = 127;
/// The kernel rejects a longer name with another error than a missing one.
const FILE_NAME_BYTES_MAX: usize = 255;

impl Api {
    /// Returns a linearizable view if there is a leader, otherwise the local one, since instances keep
    /// running without a leader.
    pub(crate) async fn view_of_here(&self) -> Result<View, Fault> {
        match self.view(false).await {
            Err(Fault::Unavailable(_)) if !self.stopping.is_cancelled() => Ok(self.store.view()),
            other => other,
        }
    }

    /// Starts the session. Also returns the chosen instance if there was more than one candidate.
    async fn start(&self, mut start: v1::ExecStart) -> Result<(ExecSession, Option<Arc<Instance>>), Fault> {
        let tenant = tenant(&start.tenant)?;
        let mut target = target::parse(&start.target)?;
        if start.command.first().is_none_or(String::is_empty) {
            return Err(Fault::Invalid(format!("no command specified: nodectl exec {target} -- COMMAND")));
        }

        let texts = || start.command.iter().chain(start.env.keys()).chain(start.env.values());
        if texts().any(|text| text.contains('\0')) {
            return Err(Fault::Invalid("a command and its environment cannot have NUL characters".into()));
        }
        if let Some(name) = start.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            return Err(Fault::Invalid(format!("invalid variable name {name:?}")));
        }

        let state = self.await_restart(&tenant, &target).await?;
        if !start.sidecar.is_empty() {
            let app = &target::app(&state, &tenant, &target.app)?.key;
            target.process = Some(super::sidecars::find_process(&state, app, &target, &start.sidecar)?);
        }
        let (instance, is_only) = choose(&state, &tenant, &target)?;
        if admin::is_import(&start.command) {
            holds::check(&self.view(false).await?.state, &instance.app, Aspect::Contents)?;
            // An upgrade finds running imports by this name.
            start.env.insert("PGAPPNAME".into(), admin::IMPORT.into());
        }
        let request = exec::request(instance.id, start);
        Ok((self.exec_program_or_line(request).await?, (!is_only).then_some(instance)))
    }

    /// A single argument that names no program is a command line, such as `a && b`.
    async fn exec_program_or_line(&self, request: ExecRequest) -> Result<ExecSession, HostError> {
        let Some(command) = command_line_words(&request.command) else {
            return self.host.exec(request).await;
        };
        let is_too_long = request.command[0].len() > FILE_NAME_BYTES_MAX;
        match self.host.exec(request.clone()).await {
            Err(HostError::Command { exit_status, .. }) if exit_status == NOT_FOUND_STATUS || is_too_long => {
                self.host.exec(ExecRequest { command, ..request }).await
            }
            result => result,
        }
    }
}

/// Chooses the instance for a command: the named one, else the first ready one, else the first running one
/// (an instance that never gets ready needs debugging). Also returns whether it was the only candidate.
pub(crate) fn choose(
    state: &ClusterState,
    tenant: &TenantName,
    target: &Target,
) -> Result<(Arc<Instance>, bool), Fault> {
    let instances = target::instances(state, tenant, target)?;
    let app = target::app(state, tenant, &target.app)?;

    // A slot has two instances while one replaces the other.
    let mut running: Vec<_> =
        state.instances_of(&app.key).filter(|it| target::matches(target, it) && is_running(it)).collect();
    // Prefer `web`, which is what users usually mean by an app's name.
    running.sort_by_key(|it| {
        let is_leaving = is_replaced(app, it) || it.desired == Desired::Stop;
        (
            it.process.as_str() != "web",
            is_leaving,
            !state.serves(it),
            it.process.clone(),
            it.slot,
            Reverse(it.id),
        )
    });
    if let Some(&first) = running.first() {
        let is_only = running.iter().all(|it| (&it.process, it.slot) == (&first.process, first.slot));
        return Ok((first.clone(), is_only));
    }

    Err(Fault::Conflict(match instances.first() {
        Some(instance) if target.slot.is_some() => {
            format!("{target} is not running: it is {}; see `nodectl status {target}`", phase(instance))
        }
        _ => format!("no instance of {target} is running: see `nodectl status {}`", target.app),
    }))
}

fn phase(instance: &Instance) -> &'static str {
    match instance.observed.phase {
        _ if instance.desired == Desired::Stop => "being stopped",
        Phase::Pending => "not yet acknowledged by its node",
        Phase::Preparing => "being prepared",
        Phase::Starting | Phase::Running => "running",
        Phase::Backoff if instance.observed.has_exited() => "not running, since it has exited",
        Phase::Backoff => "waiting to be started again",
        Phase::Stopping => "being stopped",
        Phase::Stopped => "stopped",
    }
}
