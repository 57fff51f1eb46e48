//! The Jobs service. Any server lists, queues and cancels runs; the leader starts them (`controller::jobs`).

mod control;
mod show;

pub(crate) use show::explain;

use crate::public::dry_runs::forecast;
use crate::public::workloads::target;
use crate::{Api, Fault, StoreError, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::job::JobSpec;
use nodectl_model::app::job::schedule::Schedule;
use nodectl_model::command::Rejection;
use nodectl_model::ids::AppKey;
use nodectl_model::syntax::suggest::nearest;
use nodectl_model::task::State;
use nodectl_model::task::job::{JobKey, Run, STATE_PREFIX, Trigger};
use nodectl_proto::v1;
use nodectl_scheduler::jobs::{Draft, QUEUE_MAX};
use tonic::{Request, Response, Status};

/// The leader changes a busy job a few times per second.
const CONFLICT_RETRIES: usize = 20;
/// Leaves room in a gRPC message of 4 MiB.
const REPLY_BYTES_MAX: usize = 3 << 20;

#[nodectl_macros::async_impl]
impl v1::jobs_server::Jobs for Api {
    async fn list(
        &self,
        request: Request<v1::ListJobsRequest>,
    ) -> Result<Response<v1::ListJobsReply>, Status> {
        let request = request.into_inner();
        let state = self.view(false).await?.state;
        let tenant = tenant(&request.tenant)?;
        let apps = match request.app.as_str() {
            "" => target::visible_apps(&state, &tenant).map(|app| app.key.clone()).collect(),
            name => vec![find_app(&state, &request.tenant, name)?],
        };
        let mut jobs: Vec<_> = apps.iter().flat_map(|app| state.jobs_of(app)).collect();
        jobs.sort_by(|one, other| one.0.cmp(&other.0));

        let jobs = jobs.iter().map(|(key, spec)| show::job(&state, key, spec, self.store.now())).collect();
        Ok(Response::new(v1::ListJobsReply { jobs }))
    }

    async fn history(
        &self,
        request: Request<v1::JobHistoryRequest>,
    ) -> Result<Response<v1::JobRunsReply>, Status> {
        let request = request.into_inner();
        let state = self.view(false).await?.state;
        let app = find_app(&state, &request.tenant, &request.app)?;
        let jobs = match request.job.as_str() {
            "" => state.jobs_of(&app).map(|(key, _)| key).collect(),
            name => vec![find_job(&state, app, name)?],
        };

        let mut runs: Vec<_> =
            jobs.iter().flat_map(|key| show::runs(&state, key, self.store.now())).collect();
        runs.retain(|run| [0, run.number].contains(&request.run));
        if jobs.len() > 1 {
            runs.sort_by_key(|run| std::cmp::Reverse(run.started_at_ms.unwrap_or(run.due_at_ms)));
        }

        let mut bytes = 0;
        runs.retain(|run| {
            bytes += prost::Message::encoded_len(run);
            bytes <= REPLY_BYTES_MAX
        });

        Ok(Response::new(v1::JobRunsReply { runs }))
    }

    async fn run(&self, request: Request<v1::RunJobRequest>) -> Result<Response<v1::JobRunsReply>, Status> {
        let request = request.into_inner();
        let state = self.view(false).await?.state;
        let key = find_job(&state, find_app(&state, &request.tenant, &request.app)?, &request.job)?;
        state.check_outside_effect("run jobs").map_err(Fault::from)?;
        let spec =
            state.scheduled_job(&key).ok_or_else(|| Fault::Conflict(format!("job {key} was removed")))?;

        let now_ms = self.store.now().unix_ms;
        let (trigger, times) = match &request.backfill {
            // Later due times are the schedule's to run.
            Some(period) => {
                let record = state.job_state(&key);
                let last_ms = record.next_due_ms.map_or(now_ms, |next| now_ms.min(next - 1));
                if let Some(pause) = record.pause {
                    let advice = format!("resume it first with `nodectl job resume {key}`");
                    return Err(Fault::Conflict(format!("job {key} is {pause}; {advice}")).into());
                }
                (Trigger::Backfill, backfill_times(&spec, period, last_ms).map_err(Fault::Invalid)?)
            }
            None => (Trigger::Manual, vec![now_ms]),
        };

        let (by, options) = (self.by(), request.backfill.unwrap_or_default());
        let ignores_upstream = options.ignore_upstream && !spec.after.is_empty();
        let change = |draft: &mut Draft<'_>| -> Result<Vec<Run>, String> {
            let runs = draft.request(trigger, &times, &by)?;
            Ok(if ignores_upstream { draft.ignore_upstream(&times, &by) } else { runs })
        };
        Ok(Response::new(self.change_job(&key, options.dry_run, &change).await?))
    }

    async fn stop(&self, request: Request<v1::StopJobRequest>) -> Result<Response<v1::JobRunsReply>, Status> {
        let request = request.into_inner();
        let state = self.view(false).await?.state;
        let key = find_job(&state, find_app(&state, &request.tenant, &request.app)?, &request.job)?;
        let by = self.by();
        let (number, reason) = ((request.run != 0).then_some(request.run), format!("stopped by {by}"));
        let has_cleanup = state.scheduled_job(&key).is_some_and(|spec| spec.cleanup.is_some());
        let change = |draft: &mut Draft<'_>| match (draft.cancel(number, &reason), number) {
            (_, Some(number)) if draft.is_cleaning_up(number) => Err(format!(
                "run {number} is running its cleanup; cancel that with `nodectl job skip {key} {number} cleanup`"
            )),
            (runs, Some(number)) if runs.is_empty() => {
                let dismissed = draft.dismiss(number, &by);
                let run =
                    dismissed.ok_or_else(|| format!("run {number} of job {key} is not queued or running"))?;
                forecast::add_effects([format!(
                    "The failure of run #{number} of job {key} is no longer reported."
                )]);
                Ok(vec![run])
            }
            (runs, _) => {
                forecast::add_effects(runs.iter().map(|run| describe_stop(&key, run, has_cleanup)));
                Ok(runs)
            }
        };
        Ok(Response::new(self.change_job(&key, false, &change).await?))
    }
}

type Change<'a> = dyn Fn(&mut Draft<'_>) -> Result<Vec<Run>, String> + Sync + 'a;

impl Api {
    /// Applies `change` to the newest state, again if the job changes meanwhile.
    async fn change_job(
        &self,
        key: &JobKey,
        is_dry_run: bool,
        change: &Change<'_>,
    ) -> Result<v1::JobRunsReply, Fault> {
        for _ in 0..CONFLICT_RETRIES {
            let state = self.view(false).await?.state;
            state.check_job_records(key)?;
            let mut draft = Draft::load(&state, key, self.store.now());
            let runs = change(&mut draft).map_err(Fault::Conflict)?;

            if let Some(action) = draft.into_action(usize::MAX).filter(|_| !is_dry_run) {
                match self.store.propose(&self.by(), action).await {
                    Err(StoreError::Rejected(Rejection::Conflict(_))) => continue,
                    result => _ = result?,
                }
            }

            return Ok(v1::JobRunsReply {
                runs: runs.into_iter().map(|run| show::run(&state, key, run)).collect(),
            });
        }

        Err(Fault::Unavailable(format!("job {key} is changing too quickly; try again")))
    }
}

fn describe_stop(key: &JobKey, run: &Run, has_cleanup: bool) -> String {
    let fate = match run.state {
        State::Cancelled => "is cancelled before it starts",
        _ if has_cleanup => "is stopped with its tasks, and then runs its cleanup",
        _ => "is stopped with its tasks",
    };
    format!("Run #{} of job {key} {fate}.", run.request.number)
}

fn backfill_times(spec: &JobSpec, period: &v1::JobBackfill, last_ms: u64) -> Result<Vec<u64>, String> {
    let schedule = Schedule::of(spec)
        .ok_or_else(|| format!("job {} has no schedule to backfill; use `nodectl job run`", spec.name))?;
    let from_ms = schedule.parse_time(&period.from, false)?;
    let to_ms = if period.to.is_empty() { last_ms } else { schedule.parse_time(&period.to, true)? };
    if from_ms > to_ms && !period.to.is_empty() {
        return Err("the period ends before it starts".into());
    }

    let times: Vec<u64> = schedule.between(from_ms, to_ms.min(last_ms)).take(QUEUE_MAX + 1).collect();
    match times.len() {
        0 => Err(format!("job {} has no past due time in that period ({})", spec.name, spec.timezone)),
        1..=QUEUE_MAX => Ok(times),
        _ => Err(format!("the period has more than {QUEUE_MAX} due times; backfill it in parts")),
    }
}

fn find_app(state: &ClusterState, tenant_name: &str, name: &str) -> Result<AppKey, Fault> {
    Ok(target::app(state, &tenant(tenant_name)?, &target::app_name(name)?)?.key.clone())
}

/// Also finds a job that a deploy removed, while its last runs finish or it is paused.
fn find_job(state: &ClusterState, app: AppKey, name: &str) -> Result<JobKey, Fault> {
    let key = target::process_name(name).ok().map(|name| JobKey { app: app.clone(), name });
    let has_record = |key: &JobKey| state.setting(&key.setting(STATE_PREFIX)).is_some();
    key.filter(|key| state.job(key).is_some() || has_record(key)).ok_or_else(|| {
        let names: Vec<&str> = state.jobs_of(&app).map(|(_, job)| job.name.as_str()).collect();
        let hint = match nearest(name, names.iter().copied()) {
            Some(suggestion) => format!("did you mean {suggestion}?"),
            None if names.is_empty() => "add [[job]] to its manifest and deploy it".into(),
            None => format!("its jobs are {}", names.join(", ")),
        };
        Fault::NotFound(format!("app {app} has no job {name:?}: {hint}"))
    })
}
