//! The JobControl service: pausing jobs, and retrying or skipping the actions of a run.

use super::{find_app, find_job};
use crate::public::dry_runs::forecast;
use crate::{Api, Fault};
use nodectl_model::app::job::CatchUp;
use nodectl_model::task::State;
use nodectl_model::task::job::{JobKey, Run};
use nodectl_proto::v1;
use nodectl_scheduler::jobs::Draft;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::{Request, Response, Status};

const REASON_BYTES_MAX: usize = 200;

#[nodectl_macros::async_impl]
impl v1::job_control_server::JobControl for Api {
    async fn pause(
        &self,
        request: Request<v1::PauseJobRequest>,
    ) -> Result<Response<v1::JobPauseReply>, Status> {
        let request = request.into_inner();
        let key = self.job_to_control(&request.tenant, &request.app, &request.job).await?;
        let reason = request.reason.trim();
        if reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
            let problem = format!("the reason must be one line of at most {REASON_BYTES_MAX} bytes");
            return Err(Fault::Invalid(problem).into());
        }

        let (by, changed) = (self.by(), AtomicBool::new(false));
        let change = |draft: &mut Draft<'_>| -> Result<Vec<Run>, String> {
            changed.store(draft.pause(&by, reason)?, Ordering::Relaxed);
            Ok(Vec::new())
        };
        let runs = self.change_job(&key, false, &change).await?.runs;

        Ok(Response::new(v1::JobPauseReply { changed: changed.load(Ordering::Relaxed), runs }))
    }

    async fn resume(
        &self,
        request: Request<v1::ResumeJobRequest>,
    ) -> Result<Response<v1::JobPauseReply>, Status> {
        let request = request.into_inner();
        let key = self.job_to_control(&request.tenant, &request.app, &request.job).await?;
        let policy = catch_up_policy(&request.catch_up)?;

        let (by, changed) = (self.by(), AtomicBool::new(false));
        let change = |draft: &mut Draft<'_>| -> Result<Vec<Run>, String> {
            let runs = draft.resume(&by, policy)?;
            changed.store(runs.is_some(), Ordering::Relaxed);
            Ok(runs.unwrap_or_default())
        };
        let runs = self.change_job(&key, false, &change).await?.runs;

        Ok(Response::new(v1::JobPauseReply { changed: changed.load(Ordering::Relaxed), runs }))
    }

    async fn retry(
        &self,
        request: Request<v1::JobActionRequest>,
    ) -> Result<Response<v1::JobRunsReply>, Status> {
        let request = request.into_inner();
        let key = self.job_to_control(&request.tenant, &request.app, &request.job).await?;
        self.store.view().state.check_outside_effect("run jobs").map_err(Fault::from)?;

        let (by, action) = (self.by(), Some(request.action.as_str()).filter(|name| !name.is_empty()));
        let change = |draft: &mut Draft<'_>| -> Result<Vec<Run>, String> {
            let run = draft.retry(request.run, action, &by)?;
            let action = action.unwrap_or("its failed actions");
            report_continuation(&key, &run, &format!("with another attempt of {action}"));
            Ok(vec![run])
        };
        Ok(Response::new(self.change_job(&key, false, &change).await?))
    }

    async fn skip(
        &self,
        request: Request<v1::JobActionRequest>,
    ) -> Result<Response<v1::JobRunsReply>, Status> {
        let request = request.into_inner();
        let key = self.job_to_control(&request.tenant, &request.app, &request.job).await?;

        let (by, action) = (self.by(), Some(request.action.as_str()).filter(|name| !name.is_empty()));
        let change = |draft: &mut Draft<'_>| -> Result<Vec<Run>, String> {
            let run = draft.skip(request.run, action, &by)?;
            let action = action.unwrap_or("its action");
            report_continuation(&key, &run, &format!("as if {action} had succeeded"));
            let is_running = run.state == State::Running;
            forecast::add_effects(is_running.then(|| format!("Any running task of {action} is cancelled.")));
            Ok(vec![run])
        };
        Ok(Response::new(self.change_job(&key, false, &change).await?))
    }
}

impl Api {
    async fn job_to_control(&self, tenant: &str, app: &str, job: &str) -> Result<JobKey, Fault> {
        let state = self.view(false).await?.state;
        find_job(&state, find_app(&state, tenant, app)?, job)
    }
}

/// For the dry run of a retry or a skip.
fn report_continuation(key: &JobKey, run: &Run, manner: &str) {
    forecast::add_effects([format!("Run #{} of job {key} continues {manner}.", run.request.number)]);
    let had_ended = run.state == State::Queued;
    forecast::add_effects(
        had_ended.then(|| "It has ended, so it starts again on the serving release.".to_owned()),
    );
}

fn catch_up_policy(text: &str) -> Result<Option<CatchUp>, Fault> {
    match CatchUp::NAMES.into_iter().find(|(name, _)| *name == text) {
        None if !text.is_empty() => Err(Fault::Invalid("catch_up must be none, once or all".into())),
        found => Ok(found.map(|(_, policy)| policy)),
    }
}
