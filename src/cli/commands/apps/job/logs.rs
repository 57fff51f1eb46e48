//! Prints the output of a run's tasks, one after another in the order of their starts.

use super::Target;
use crate::failure::{Failure, from_status, may_pass};
use crate::output::escapes::harmless_stdout;
use nodectl_proto::v1::{self, task_event::Event, tasks_client::TasksClient};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tonic::Status;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Long enough for an election.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

#[derive(clap::Args, Debug, Default)]
pub struct Filter {
    /// Keep printing until the run ends
    #[arg(short, long)]
    follow: bool,
    /// Only the output of this action
    #[arg(long)]
    action: Option<String>,
    /// Only the output from this node
    #[arg(long)]
    node: Option<String>,
}

/// The part of a task's log that has been read.
#[derive(Default)]
struct Progress {
    bytes: usize,
    /// The output, if it is printed as JSON at the end.
    held: Vec<u8>,
    is_complete: bool,
}

/// For `job logs`. With `-o json`, prints one object per task.
pub(super) async fn print(target: &Target, number: u64, filter: &Filter) -> anyhow::Result<()> {
    let (run, failure) = copy_run(target, number, filter, true).await?;
    if run.tasks.is_empty() {
        target.out.note(format!("run {number} has no output: its state is {}", run.state));
    } else if !run.tasks.iter().any(|task| filter.matches(task)) {
        let hint = format!("see `nodectl job history {}/{} {number}`", run.app, run.job);
        return Err(Failure::new(format!("no task of run {number} matches")).hint(hint).into());
    }
    failure.map_or(Ok(()), |status| Err(from_status(status)))
}

/// For `job run`. Returns the run once it has ended.
pub(super) async fn follow(target: &Target, number: u64) -> anyhow::Result<v1::JobRun> {
    let filter = Filter { follow: true, ..Filter::default() };
    let (run, failure) = copy_run(target, number, &filter, !target.out.is_json()).await?;
    if let Some(status) = failure {
        target.out.note(format!("some output is missing: {}", status.message()));
    }
    Ok(run)
}

/// Returns the run, and the error of a log that could not be read.
async fn copy_run(
    target: &Target,
    number: u64,
    filter: &Filter,
    shows_output: bool,
) -> anyhow::Result<(v1::JobRun, Option<Status>)> {
    let mut progress = BTreeMap::<String, Progress>::new();
    let (mut failure, mut last_message) = (None, String::new());
    loop {
        let run = poll(target, number, filter.follow).await?;
        let is_last_pass = !filter.follow || run.finished_at_ms.is_some();
        if !is_last_pass && !run.message.is_empty() && run.message != last_message {
            target.out.note(&run.message);
            last_message.clone_from(&run.message);
        }

        for task in
            run.tasks.iter().filter(|task| shows_output && !task.id.is_empty() && filter.matches(task))
        {
            if !progress.contains_key(&task.id) && (run.tasks.len() > 1 || task.action != run.job) {
                let attempt =
                    if task.attempt > 1 { format!(", attempt {}", task.attempt) } else { String::new() };
                target.out.note(format!("==> {} on {}{attempt}", task.action, task.node));
            }

            let read = progress.entry(task.id.clone()).or_default();
            if read.is_complete {
                continue;
            }

            match copy_task(target, task, filter.follow, read).await? {
                // Its node may not have received the task yet.
                Err(_) if task.state == "running" && filter.follow => break,
                Err(status) if task.state == "running" && status.code() == tonic::Code::NotFound => {}
                Err(status) => failure = Some(status),
                Ok(()) => {}
            }

            read.is_complete = true;
            if target.out.is_json() {
                let output = String::from_utf8_lossy(&std::mem::take(&mut read.held)).into_owned();
                let v1::JobTask { action, node, attempt, .. } = task;
                target.out.json_line(
                    &json!({ "run": number, "action": action, "node": node, "attempt": attempt, "output": output }),
                )?;
            }
        }

        if is_last_pass {
            return Ok((run, failure));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn poll(target: &Target, number: u64, waits_for_leader: bool) -> anyhow::Result<v1::JobRun> {
    let start = Instant::now();
    loop {
        match target.try_history(number).await {
            Err(status) if waits_for_leader && may_pass(&status) && start.elapsed() < OUTAGE_MAX => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            result => return result.map_err(from_status)?.pop().ok_or_else(|| target.no_run(number)),
        }
    }
}

/// Continues where an earlier call stopped. The inner error is the server's, the outer one ours.
async fn copy_task(
    target: &Target,
    task: &v1::JobTask,
    follow: bool,
    read: &mut Progress,
) -> anyhow::Result<Result<(), Status>> {
    let request = v1::TaskRequest { tenant: String::new(), id: task.id.clone(), follow };
    let mut events = match TasksClient::new(target.channel.clone()).logs(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => return Ok(Err(status)),
    };

    let mut position = 0;
    loop {
        let data = match events.message().await {
            Ok(Some(v1::TaskEvent { event: Some(Event::Stdout(data)) })) => data,
            Ok(Some(_)) => continue,
            ended => return Ok(ended.map(drop)),
        };

        let new = &data[read.bytes.saturating_sub(position).min(data.len())..];
        position += data.len();
        read.bytes += new.len();
        match target.out.is_json() {
            true => read.held.extend_from_slice(new),
            false => crate::commands::apps::exec::write(&mut std::io::stdout(), &harmless_stdout(new))?,
        }
    }
}

impl Filter {
    fn matches(&self, task: &v1::JobTask) -> bool {
        self.action.as_ref().is_none_or(|action| *action == task.action)
            && self.node.as_ref().is_none_or(|node| *node == task.node)
    }
}
