//! The GitDeploys service: deploys a commit that this server fetches from another repository.

use super::gate::PushGate;
use crate::git::{self, DeployOptions, Destinations, Error, Remote, Source};
use crate::{Fault, auth};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use nodectl_base::background;
use nodectl_model::finding::ConsentWay;
use nodectl_model::ids::{AppKey, AppName};
use nodectl_proto::v1::{self, git_deploys_server::GitDeploys};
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
                Ok(Ok(())) => None,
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

        let mut arguments = git::source_arguments(&remote.url, &request.reference, &subdirectory);
        arguments.extend(request.port.iter().map(|port| format!("--port={port}")));
        arguments.extend(request.env.iter().map(|(name, value)| format!("--env={name}={value}")));
        arguments.extend(git::consent_arguments(&request.accepted(), &ConsentWay::Form));

        let exempt = auth::is_administrator().then(|| (remote.host.clone(), remote.port));
        let destinations =
            Destinations::new(&self.api.store.view().state, &app.tenant, Vec::from_iter(exempt));
        Ok((Source::new(remote, destinations), DeployOptions { subdirectory, arguments, is_preview: false }))
    }
}

fn status_of(error: Error) -> Status {
    let message = error.to_string();
    match error {
        Error::Denied(_) => Status::permission_denied(message),
        Error::Refused(_) => Status::invalid_argument(message),
        Error::Busy(_) | Error::GitMissing => Status::failed_precondition(message),
        Error::Io(cause) => Status::internal(format!("could not deploy the repository: {cause}")),
    }
}
