//! `nodectl job`: its arguments and calls. `show.rs` prints jobs and runs, and `logs.rs` their output.

mod control;
mod logs;
mod show;

use crate::client::{Channel, Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Out, OutputArguments, units};
use crate::target::{TargetArguments, choose_app, choose_optional, parse_app};
use crate::time::{At, Purpose};
use clap::{Args, Subcommand};
use nodectl_model::app::job::CLEANUP;
use nodectl_proto::v1::{self, jobs_client::JobsClient};
use std::process::ExitCode;

/// The exit status of timeout(1).
const TIMED_OUT: u8 = 124;

#[derive(Subcommand, Debug)]
pub enum JobVerb {
    #[command(flatten)]
    Scheduled(ScheduledVerb),
    /// List, read and cancel one-off commands and builds
    #[command(subcommand, after_help = "Example:\n  nodectl job task ls")]
    Task(super::task::TaskVerb),
}

// The commands for a manifest's jobs. clap would take a doc comment for the help of `job`.
#[derive(Subcommand, Debug)]
pub enum ScheduledVerb {
    /// List jobs with their last and next runs
    #[command(alias = "list")]
    Ls {
        /// Only those of this app
        #[arg(short, long, value_parser = parse_app)]
        app: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// Run a job now, print its output and exit with its status
    Run {
        #[command(flatten)]
        job: JobArguments,
        /// Print the run's number and leave it running
        #[arg(short, long)]
        detach: bool,
    },
    /// Cancel queued and running runs; the schedule continues
    Stop {
        #[command(flatten)]
        job: JobArguments,
        /// A number from `history`; a failed backfill run is dismissed and stops alerting [default: all]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        run: Option<u64>,
    },
    /// List runs, newest first, or the tasks of one run
    History {
        /// JOB or APP/JOB [default: all jobs of the app]
        job: Option<String>,
        /// Show the tasks of this run
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        run: Option<u64>,
        /// The app [default: the app of ./nodectl.toml]
        #[arg(short, long, value_parser = parse_app)]
        app: Option<String>,
        #[command(flatten)]
        output: OutputArguments,
    },
    /// Print the output of a run
    Logs {
        #[command(flatten)]
        job: JobArguments,
        /// A number from `history` [default: the newest that has started]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        run: Option<u64>,
        #[command(flatten)]
        filter: logs::Filter,
    },
    /// Queue a run for each due time in a past period
    #[command(after_help = "Example:\n  nodectl job backfill nightly --from 2026-03-01 --to 2026-03-07")]
    Backfill {
        #[command(flatten)]
        job: JobArguments,
        /// The start: 7d, yesterday, 2026-03-01 (in the job's time zone unless it has a zone)
        #[arg(long, value_name = "TIME")]
        from: String,
        /// The end, included [default: now]
        #[arg(long, value_name = "TIME")]
        to: Option<String>,
        /// List the runs without queueing them
        #[arg(long)]
        dry_run: bool,
        /// Do not wait for the jobs in `after`
        #[arg(long)]
        ignore_upstream: bool,
    },
    /// Give an action of a run another attempt, or all that failed; the run then continues
    #[command(after_help = "Example:\n  nodectl job retry etl 12 load")]
    Retry(control::ActionArguments),
    /// Let a run continue as if an action had succeeded
    #[command(after_help = "Example:\n  nodectl job skip etl 12 load")]
    Skip(control::ActionArguments),
    /// Stop a job's schedule and alerts until `resume`, also across deploys
    Pause {
        #[command(flatten)]
        job: JobArguments,
        /// A note for others, shown with the job
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Continue the schedule of a paused job
    #[command(alias = "unpause")]
    Resume {
        #[command(flatten)]
        job: JobArguments,
        /// The missed due times to run [default: all if the job has catch_up = "all", else none]
        #[arg(long, value_name = "POLICY", value_parser = ["none", "once", "all"])]
        catch_up: Option<String>,
    },
}

#[derive(Args, Debug)]
pub struct JobArguments {
    /// JOB or APP/JOB
    #[arg(value_name = "JOB")]
    name: String,
    /// The app [default: the app of ./nodectl.toml, else the only one with this job]
    #[arg(short, long, value_parser = parse_app)]
    app: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

/// A connection, and the job that a command is about.
struct Target {
    channel: Channel,
    app: String,
    /// Empty for all jobs of the app.
    job: String,
    out: Out,
}

pub async fn run(verb: JobVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        JobVerb::Scheduled(verb) => run_scheduled(verb, client).await,
        JobVerb::Task(verb) => super::task::manage(verb, "", client).await.map(|()| ExitCode::SUCCESS),
    }
}

async fn run_scheduled(verb: ScheduledVerb, client: Client) -> anyhow::Result<ExitCode> {
    let channel = client.channel().await?;
    match verb {
        ScheduledVerb::Ls { app, output } => show::jobs(&Out::new(output), &list(channel, app).await?)?,
        ScheduledVerb::Run { job, detach } => {
            return run_now(Target::find(channel, job).await?, detach).await;
        }
        ScheduledVerb::Stop { job, run } => stop(Target::find(channel, job).await?, run).await?,
        ScheduledVerb::History { job, run, app, output } => {
            let target = match job {
                Some(name) => Target::find(channel, JobArguments { name, app, output }).await?,
                None => {
                    let app = choose_app(app.as_ref())?.target.app;
                    Target { channel, app, job: String::new(), out: Out::new(output) }
                }
            };
            match run {
                Some(number) => show::tasks(&target.out, &target.run(number).await?)?,
                None => show::runs(&target.out, &target.history(0).await?)?,
            }
        }
        ScheduledVerb::Logs { job, run, filter } => {
            let target = Target::find(channel, job).await?;
            let number = match run {
                Some(number) => number,
                None => target.newest_run().await?,
            };
            logs::print(&target, number, &filter).await?;
        }
        ScheduledVerb::Backfill { job, from, to, dry_run, ignore_upstream } => {
            let target = Target::find(channel, job).await?;
            let (from, to) = read_period(&target, &from, &to.unwrap_or_default()).await?;
            let runs = target.queue(Some(v1::JobBackfill { from, to, dry_run, ignore_upstream })).await?;
            show::backfill(&target.out, &runs, dry_run)?;
        }
        ScheduledVerb::Retry(args) => control::change_action(channel, args, true).await?,
        ScheduledVerb::Skip(args) => control::change_action(channel, args, false).await?,
        ScheduledVerb::Pause { job, reason } => {
            control::pause(Target::find(channel, job).await?, reason).await?
        }
        ScheduledVerb::Resume { job, catch_up } => {
            control::resume(Target::find(channel, job).await?, catch_up).await?
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// As `job run`, with text output.
pub(crate) async fn run_once(app: &str, job: &str, client: &Client) -> anyhow::Result<ExitCode> {
    let arguments =
        JobArguments { name: job.to_owned(), app: Some(app.to_owned()), output: OutputArguments::default() };
    run_now(Target::find(client.channel().await?, arguments).await?, false).await
}

/// Reads both ends in the job's zone, and returns them in RFC 3339. An empty end stays empty.
async fn read_period(target: &Target, from: &str, to: &str) -> anyhow::Result<(String, String)> {
    let jobs = list(target.channel.clone(), Some(target.app.clone())).await?;
    let job = jobs.iter().find(|job| job.name == target.job);
    let Some(zone) = job.and_then(|job| nodectl_model::time_zones::database().get(&job.timezone).ok()) else {
        // The server explains what is wrong with the job.
        return Ok((from.into(), to.into()));
    };

    let read = |flag: &str, text: &str, purpose: Purpose| -> anyhow::Result<String> {
        let at =
            purpose.parse(text).map_err(|error| Failure::new(format!("invalid time {text:?}: {error}")))?;
        At::explain(Some(at), flag, &target.out);
        Ok(units::rfc3339(at.ms()))
    };
    let from = read("--from", from, Purpose::JobFrom(zone.clone()))?;
    Ok((from, if to.is_empty() { String::new() } else { read("--to", to, Purpose::JobTo(zone))? }))
}

async fn run_now(target: Target, detach: bool) -> anyhow::Result<ExitCode> {
    let mut run = target.queue(None).await?.pop().ok_or_else(|| Failure::new("the server queued no run"))?;
    if !detach {
        target.out.note(format!(
            "run {} of {}/{}; it continues if you interrupt this command",
            run.number, run.app, run.job
        ));
        run = logs::follow(&target, run.number).await?;
    }

    if target.out.is_json() {
        target.out.json(&show::run_json(&run))?;
    } else if detach {
        target.out.line(run.number.to_string())?;
    }

    if detach || run.state == "succeeded" {
        return Ok(ExitCode::SUCCESS);
    }

    // The status of a failed action says more than that of a cleanup that failed after it.
    let status = |is_cleanup: bool| {
        let mut tasks = run.tasks.iter().rev().filter(|task| (task.action == CLEANUP) == is_cleanup);
        tasks.find_map(|task| task.exit_status.filter(|status| *status != 0))
    };
    let status = status(false).or_else(|| status(true));
    let code = match run.state.as_str() {
        "timed_out" => TIMED_OUT,
        "failed" => status.map_or(1, |status| status as u8),
        _ => 1,
    };
    let message = format!("run {} {}: {}", run.number, run.state.replace('_', " "), run.message);
    Err(Failure { code, ..Failure::new(message) }.into())
}

async fn stop(target: Target, run: Option<u64>) -> anyhow::Result<()> {
    let (app, job) = (target.app.clone(), target.job.clone());
    let message = v1::StopJobRequest { tenant: String::new(), app, job, run: run.unwrap_or(0) };
    let reply = JobsClient::new(target.channel.clone()).stop(request(message)).await.map_err(from_status)?;
    let stopped = reply.into_inner().runs;

    // A stop leaves only cleanups alone.
    if stopped.is_empty()
        && !target.out.is_json()
        && let Ok(runs) = target.history(0).await
        && let Some(run) = runs.iter().find(|run| run.state == "running")
    {
        let (number, name) = (run.number, format!("{}/{}", run.app, run.job));
        let advice = format!("cancel that with `nodectl job skip {name} {number} cleanup`");
        return target.out.line(format!("run {number} is running its cleanup; {advice}"));
    }

    show::stopped(&target.out, &stopped)
}

async fn list(channel: Channel, app: Option<String>) -> anyhow::Result<Vec<v1::Job>> {
    let filter = v1::ListJobsRequest { tenant: String::new(), app: app.unwrap_or_default() };
    Ok(JobsClient::new(channel).list(request(filter)).await.map_err(from_status)?.into_inner().jobs)
}

impl Target {
    async fn find(channel: Channel, args: JobArguments) -> anyhow::Result<Self> {
        let (app, job) = match (args.name.split_once('/'), args.app) {
            (Some((named, _)), Some(app)) if named != app => {
                return Err(Failure::usage(format!("both {named} and {app} are given as the app")).into());
            }
            (Some((app, job)), _) => (Some(app.to_owned()), job.to_owned()),
            (None, app) => {
                let chosen = choose_optional(&TargetArguments { target: None, app })?;
                (chosen.map(|chosen| chosen.target.app), args.name.clone())
            }
        };

        if job.is_empty() {
            return Err(Failure::usage("the job's name is empty").hint("see `nodectl job ls`").into());
        }

        let app = match app {
            Some(app) => app,
            None => {
                let all = list(channel.clone(), None).await?;
                let apps: Vec<_> =
                    all.into_iter().filter(|other| other.name == job).map(|other| other.app).collect();
                match &apps[..] {
                    [app] => app.clone(),
                    [] => {
                        return Err(Failure::new(format!("no app has a job {job:?}"))
                            .hint("see `nodectl job ls`")
                            .into());
                    }
                    _ => {
                        let problem = format!("several apps have a job {job}: {}", apps.join(", "));
                        return Err(Failure::usage(problem).hint("choose one with -a APP").into());
                    }
                }
            }
        };

        Ok(Self { channel, app, job, out: Out::new(args.output) })
    }

    async fn queue(&self, backfill: Option<v1::JobBackfill>) -> anyhow::Result<Vec<v1::JobRun>> {
        let message = v1::RunJobRequest {
            tenant: String::new(),
            app: self.app.clone(),
            job: self.job.clone(),
            backfill,
        };
        Ok(JobsClient::new(self.channel.clone())
            .run(request(message))
            .await
            .map_err(from_status)?
            .into_inner()
            .runs)
    }

    async fn try_history(&self, run: u64) -> Result<Vec<v1::JobRun>, tonic::Status> {
        let message = v1::JobHistoryRequest {
            tenant: String::new(),
            app: self.app.clone(),
            job: self.job.clone(),
            run,
        };
        Ok(JobsClient::new(self.channel.clone()).history(request(message)).await?.into_inner().runs)
    }

    async fn history(&self, run: u64) -> anyhow::Result<Vec<v1::JobRun>> {
        self.try_history(run).await.map_err(from_status)
    }

    async fn run(&self, number: u64) -> anyhow::Result<v1::JobRun> {
        self.history(number).await?.pop().ok_or_else(|| self.no_run(number))
    }

    async fn newest_run(&self) -> anyhow::Result<u64> {
        let runs = self.history(0).await?;
        let newest = runs.iter().find(|run| run.started_at_ms.is_some()).or(runs.last());
        Ok(newest
            .ok_or_else(|| Failure::new(format!("job {}/{} has not run yet", self.app, self.job)))?
            .number)
    }

    fn no_run(&self, number: u64) -> anyhow::Error {
        let job = format!("{}/{}", self.app, self.job);
        Failure::new(format!("run {number} is not in the history of job {job}"))
            .hint(format!("see `nodectl job history {job}`"))
            .into()
    }
}
