//! Waits for the jobs, builds and commands that a node's restart would end.

use crate::client::{Client, request};
use crate::commands::nodes::bundle::tenants;
use crate::commands::nodes::restart::WaitArguments;
use crate::failure::{Failure, from_status};
use crate::output::{Out, plain};
use nodectl_proto::v1;
use nodectl_proto::v1::jobs_client::JobsClient;
use nodectl_proto::v1::tasks_client::TasksClient;
use std::time::{Duration, Instant};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Covers an election.
const UNCORDON_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps new work off a node during its restart.
pub(super) struct Cordon<'a> {
    client: &'a Client,
    node: &'a str,
    /// A cordon that an operator set stays.
    pub is_ours: bool,
}

impl<'a> Cordon<'a> {
    pub fn new(client: &'a Client, node: &'a str) -> Self {
        Self { client, node, is_ours: false }
    }

    pub async fn set(&mut self) -> anyhow::Result<()> {
        self.is_ours |= self.change(true).await?;
        Ok(())
    }

    pub async fn lift(&mut self, out: &Out) {
        let since = Instant::now();
        while self.is_ours && self.change(false).await.is_err() {
            if since.elapsed() > UNCORDON_TIMEOUT {
                out.note(format!("{0} is still cordoned: run `nodectl node uncordon {0}`", self.node));
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.is_ours = false;
    }

    /// Returns once nothing runs on the node. It is cordoned if something does, so that the wait has an end.
    pub async fn await_idle(&mut self, args: &WaitArguments, out: &Out) -> anyhow::Result<()> {
        if args.interrupt_jobs {
            return Ok(());
        }

        let (node, since, mut shown) = (self.node, Instant::now(), String::new());
        loop {
            let work = plain(&running_on(self.client, node).await?.join(", "));
            if work.is_empty() {
                return Ok(());
            }
            if since.elapsed() >= args.job_timeout {
                let hint = "raise --job-timeout, or end them with --interrupt-jobs";
                return Err(Failure::new(format!("halted before {node}, which still runs {work}"))
                    .hint(hint)
                    .into());
            }

            if shown.is_empty() {
                self.set().await?;
            }
            if shown != work {
                out.note(format!("{node}: waiting for {work}"));
                shown = work;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn change(&self, is_cordoned: bool) -> anyhow::Result<bool> {
        let message = v1::SetNodeModeRequest {
            node: self.node.into(),
            cordoned: Some(is_cordoned),
            ..Default::default()
        };
        Ok(self
            .client
            .nodes()
            .await?
            .set_mode(request(message))
            .await
            .map_err(from_status)?
            .into_inner()
            .changed)
    }
}

/// Ends `work` at Ctrl-C, so that the caller can lift its cordon.
pub(super) async fn interruptible<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::select! {
        result = work => result,
        _ = tokio::signal::ctrl_c() => Err(Failure::new("interrupted").into()),
    }
}

/// `name`, after its tenant unless that is the default one.
pub(super) fn qualified(tenant: &str, name: &str) -> String {
    if tenant == "default" { name.to_owned() } else { format!("{tenant}/{name}") }
}

async fn running_on(client: &Client, node: &str) -> anyhow::Result<Vec<String>> {
    let channel = client.channel().await?;
    let (mut tasks, mut jobs) = (TasksClient::new(channel.clone()), JobsClient::new(channel));

    let mut work = Vec::new();
    for tenant in tenants(client).await? {
        let message = v1::ListTasksRequest { tenant: tenant.clone(), ..Default::default() };
        for task in tasks.list(request(message)).await.map_err(from_status)?.into_inner().tasks {
            if task.state == "running" && task.node == node {
                work.push(format!("{} {} of {}", task.kind, task.id, qualified(&tenant, &task.owner)));
            }
        }

        let message = v1::ListJobsRequest { tenant: tenant.clone(), ..Default::default() };
        let listed = jobs.list(request(message)).await.map_err(from_status)?.into_inner().jobs;
        for job in listed.into_iter().filter(|job| job.active_runs > 0) {
            let name = qualified(&tenant, &format!("{}/{}", job.app, job.name));
            let message =
                v1::JobHistoryRequest { tenant: tenant.clone(), app: job.app, job: job.name, run: 0 };
            let runs = jobs.history(request(message)).await.map_err(from_status)?.into_inner().runs;
            if runs.iter().flat_map(|run| &run.tasks).any(|task| task.state == "running" && task.node == node)
            {
                work.push(format!("job {name}"));
            }
        }
    }
    Ok(work)
}
