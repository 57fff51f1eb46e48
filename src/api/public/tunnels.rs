//! The Tunnels service: a TCP connection or a tar stream to an instance.
//!
//! Both are exec sessions of a built-in command of the runtime (`runtime::exec::builtin`), so they reach any node
//! and are confined like the container's own processes.

use super::workloads::access::instances::{START_WITHIN, choose};
use super::workloads::target;
use crate::host::ExecRequest;
use crate::stream::Reply;
use crate::{Api, Fault, exec, tenant};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use nodectl_model::ClusterState;
use nodectl_model::ids::TenantName;
use nodectl_model::instance::Instance;
use nodectl_model::internal::tcp_services;
use nodectl_model::syntax::target::Target;
use nodectl_proto::v1::{exec_input::Input, exec_output::Output};
use nodectl_proto::{INSTANCE_KEY, v1};
use tonic::{Request, Response, Status, Streaming};

/// The kernel's limit.
const PATH_BYTES_MAX: usize = 4095;

type Session = Response<Reply<v1::ExecOutput>>;

#[nodectl_macros::async_impl]
impl v1::tunnels_server::Tunnels for Api {
    type ForwardStream = Reply<v1::ExecOutput>;
    type CopyStream = Reply<v1::ExecOutput>;

    async fn forward(&self, request: Request<Streaming<v1::ForwardInput>>) -> Result<Session, Status> {
        let mut inputs = request.into_inner();
        let first = first_message(&mut inputs).await?;
        let start = first.start.ok_or_else(no_start)?;
        let (state, tenant, mut target) = self.tunnel_target(&start.tenant, &start.target).await?;
        let port = u16::try_from(start.port).ok().filter(|port| *port > 0);
        let port = port.ok_or_else(|| {
            Fault::Invalid(format!("the port must be from 1 to 65535; it is {}", start.port))
        })?;

        let port = select_process(&state, &tenant, &mut target, port)?;
        let (instance, _) = choose(&state, &tenant, &target)?;
        if start.check_only {
            let done = v1::ExecOutput { output: Some(Output::ExitStatus(0)) };
            return Ok(naming(&instance, Box::pin(stream::iter([Ok(done)]))));
        }

        let data = stream::iter([Ok(first.data)]).chain(inputs.map(|input| input.map(|input| input.data)));
        Ok(self.open_tunnel(&instance, ["connect", &port.to_string()], "", data).await?)
    }

    async fn copy(&self, request: Request<Streaming<v1::CopyInput>>) -> Result<Session, Status> {
        let mut inputs = request.into_inner();
        let first = first_message(&mut inputs).await?;
        let start = first.start.ok_or_else(no_start)?;
        let (state, tenant, target) = self.tunnel_target(&start.tenant, &start.target).await?;
        if start.path.is_empty() || start.path.len() > PATH_BYTES_MAX || start.path.contains('\0') {
            return Err(Fault::Invalid(format!(
                "the path must have 1 to {PATH_BYTES_MAX} bytes, and no NUL"
            ))
            .into());
        }

        let (instance, is_only) = choose(&state, &tenant, &target)?;
        let data = stream::iter([Ok(first.data)]).chain(inputs.map(|input| input.map(|input| input.data)));
        let command = [if start.upload { "unpack" } else { "pack" }, start.path.as_str()];
        // The container's root can read and write every file, as with `docker cp`.
        let session = self.open_tunnel(&instance, command, "0:0", data).await?;
        if is_only || !start.upload {
            return Ok(session);
        }

        let text =
            format!("warning: {target} has several instances, and only {} gets the copy\n", instance.name());
        let warning = v1::ExecOutput { output: Some(Output::Stderr(text.into())) };
        Ok(session
            .map(|outputs| -> Reply<v1::ExecOutput> { Box::pin(stream::iter([Ok(warning)]).chain(outputs)) }))
    }
}

impl Api {
    async fn tunnel_target(
        &self,
        tenant_name: &str,
        written: &str,
    ) -> Result<(ClusterState, TenantName, Target), Fault> {
        let (tenant, target) = (tenant(tenant_name)?, target::parse(written)?);
        let state = self.await_restart(&tenant, &target).await?;
        Ok((state, tenant, target))
    }

    /// `user` is empty for the container's own.
    async fn open_tunnel(
        &self,
        instance: &Instance,
        [builtin, argument]: [&str; 2],
        user: &str,
        data: impl Stream<Item = Result<Bytes, Status>> + Send + Unpin + 'static,
    ) -> Result<Session, Fault> {
        let request = ExecRequest {
            instance: instance.id,
            sidecar: None,
            // An empty program marks a built-in command.
            command: vec![String::new(), builtin.to_owned(), argument.to_owned()],
            terminal: false,
            size: None,
            env: Default::default(),
            user: user.to_owned(),
            working_dir: String::new(),
        };
        let session = self.host.exec(request).await?;

        let inputs = data.map(|data| data.map(|data| v1::ExecInput { input: Some(Input::Stdin(data)) }));
        Ok(naming(instance, self.until_stopped(exec::relay(session, inputs))))
    }
}

async fn first_message<T>(inputs: &mut Streaming<T>) -> Result<T, Status> {
    let first = tokio::time::timeout(START_WITHIN, inputs.message()).await.unwrap_or(Ok(None))?;
    Ok(first.ok_or_else(no_start)?)
}

fn no_start() -> Fault {
    Fault::Invalid("the first message must have `start`".into())
}

fn naming(instance: &Instance, outputs: Reply<v1::ExecOutput>) -> Session {
    let mut response = Response::new(outputs);
    if let Ok(name) = instance.name().parse() {
        response.metadata_mut().insert(INSTANCE_KEY, name);
    }
    response
}

/// Narrows an app to the process that has `port`, as its own or as that of its TCP service. Returns the port in
/// the container.
fn select_process(
    state: &ClusterState,
    tenant: &TenantName,
    target: &mut Target,
    port: u16,
) -> Result<u16, Fault> {
    let app = target::app(state, tenant, &target.app)?;
    let Some(release) = target::base_of(state, app).filter(|_| target.process.is_none()) else {
        return Ok(port);
    };

    let processes = &release.spec.processes;
    // `web` comes first, as for every other target.
    let listening = processes
        .iter()
        .filter(|(_, it)| it.port == Some(port))
        .min_by_key(|(name, _)| name.as_str() != "web");
    let services = tcp_services(app, &release.spec);
    let serving = services
        .get(&port)
        .and_then(|name| processes.iter().find(|(known, _)| known.as_str() == name.as_str()));

    let Some((name, process)) = listening.or(serving) else { return Ok(port) };
    target.process = Some(name.clone());
    Ok(process.port.unwrap_or(port))
}
