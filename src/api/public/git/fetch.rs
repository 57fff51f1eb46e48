//! The GitDeploys service: deploys a commit that this server fetches from another repository.

use super::gate::PushGate;
use crate::git::{self, DeployOptions, Destinations, Error, Remote, Source};
use crate::{Fault, auth};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use nodectl_base::background;
use nodectl_driver::child;
use nodectl_model::finding::ConsentWay;
use nodectl_model::ids::{AppKey, AppName};
use nodectl_proto::v1::{self, git_deploys_server::GitDeploys};
use std::num::NonZeroU16;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// The variables become one string in the hook's environment, which Linux limits to 128 KiB.
pub(super) const REQUEST_BYTES_MAX: usize = 64 << 10;

#[nodectl_macros::async_impl]
impl GitDeploys for PushGate {
    type DeployStream = BoxStream<'static, Result<v1::DeployRepositoryOutput, Status>>;

    async fn deploy(
        &self,
        request: Request<v1::DeployRepositoryRequest>,
    ) -> Result<Response<Self::DeployStream>, Status> {
        let request = request.into_inner();
        let app = app_of(&request)?;
        let (source, options) = self.plan_fetch(&app, &request).map_err(status_of)?;
        let (Some(call), Some(receiver)) = (auth::current(), self.api.host.git()) else {
            return Err(Status::failed_precondition("this server cannot fetch repositories"));
        };
        let policy = git::LinkPolicy::of_app(&self.api.store.view().state, &app);
        let push = self.push_for(auth::Call::clone(&call), app);
        let repository = receiver.open(&push.app, &push.directory).await.map_err(status_of)?;

        // A slow reader holds up the deploy's output, as in a push.
        let (output, chunks) = mpsc::channel(16);
        let (report, outcome) = oneshot::channel();
        let stopping = self.api.stopping.clone();
        background::spawn(async move {
            let work = Box::pin(repository.fetch_and_deploy(push, source, policy, options, output.clone()));
            tokio::select! {
                result = work => drop(report.send(result)),
                () = output.closed() => {}
                () = stopping.cancelled() => {}
            }
        });

        let lines =
            ReceiverStream::new(chunks).map(|data| Ok::<_, Status>(v1::DeployRepositoryOutput { data }));
        let failure = futures_util::stream::once(outcome).filter_map(|outcome| {
            std::future::ready(match outcome {
                Ok(Ok(_)) => None,
                Ok(Err(error)) => Some(Err(status_of(error))),
                Err(_) => Some(Err(Status::unavailable("the server is stopping"))),
            })
        });
        Ok(Response::new(lines.chain(failure).boxed()))
    }
}

/// Authorizes it too.
pub(super) fn app_of(request: &v1::DeployRepositoryRequest) -> Result<AppKey, Fault> {
    let tenant = auth::tenant(&request.tenant)?;
    let name = AppName::new(&request.app).map_err(|error| Fault::Invalid(error.to_string()))?;
    let app = AppKey { tenant, app: name };
    auth::check_app(&app)?;
    Ok(app)
}

impl PushGate {
    pub(super) fn plan_fetch(
        &self,
        app: &AppKey,
        request: &v1::DeployRepositoryRequest,
    ) -> Result<(Source, DeployOptions), Error> {
        let remote = Remote::parse(&request.url, &request.reference, &request.token)?;
        if remote.exposes_credentials() && !request.allow_http {
            return Err(Error::Refused(
                "the token would travel unencrypted: use an https URL, or allow plain http".into(),
            ));
        }
        let subdirectory = git::subdirectory_of(&request.directory)?;

        let child = child::Options {
            origin: Some(git::origin(&remote.url, &request.reference, &subdirectory)),
            port: request.port.map(checked_port).transpose()?,
            env: request.env.clone(),
            accepted: request.accepted(),
            consent_way: Some(ConsentWay::Form),
            ..Default::default()
        };

        let exempt = auth::is_administrator().then(|| (remote.host.clone(), remote.port));
        let destinations =
            Destinations::new(&self.api.store.view().state, &app.tenant, Vec::from_iter(exempt))
                .with_repository(&remote.host, app);
        Ok((Source::new(remote, destinations), DeployOptions { subdirectory, child, is_preview: false }))
    }
}

fn checked_port(port: u32) -> Result<NonZeroU16, Error> {
    let checked = u16::try_from(port).ok().and_then(NonZeroU16::new);
    checked.ok_or_else(|| Error::Refused(format!("invalid port {port}: use 1 to 65535")))
}

fn status_of(error: Error) -> Status {
    let message = error.to_string();
    match error {
        Error::Denied(_) => Status::permission_denied(message),
        Error::Refused(_) | Error::DeployFailed { .. } => Status::invalid_argument(message),
        Error::Busy(_) | Error::GitMissing => Status::failed_precondition(message),
        Error::Io(cause) => Status::internal(format!("could not deploy the repository: {cause}")),
    }
}
