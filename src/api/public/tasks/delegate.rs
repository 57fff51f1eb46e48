//! Calls the executor of any node, and supervises one-off commands on workers.

use super::prepare::{Prepared, Work};
use super::start::{BUFFERED_EVENTS, RECORD_TIMEOUT};
use super::view;
use crate::stream::Reply;
use crate::{Api, Fault};
use futures_util::{StreamExt, stream};
use nodectl_agent::task::{Input, Run, outcome_of};
use nodectl_base::background;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretId;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::task::{Limits, Task};
use nodectl_proto::v1::machine_client::MachineClient;
use nodectl_proto::v1::{self, task_event::Event};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

const SWEEP_TIMEOUT: Duration = Duration::from_secs(10);

impl Api {
    /// Describes a command for an executor, with the secrets that it needs.
    pub(crate) fn delegated_task(
        &self,
        state: &ClusterState,
        id: &str,
        run: Run,
        limits: Limits,
    ) -> v1::DelegatedTask {
        let tenant = &run.release.app.tenant;
        // The node reports a secret that is missing here as the task's failure.
        let secrets = run.release.spec.secrets_of(&run.process).into_iter().filter_map(|secret| {
            let key = SecretId { tenant: tenant.clone(), name: secret.name.clone() };
            let opened = self.vault.as_ref()?.open(state, &key, secret.version);
            let value =
                opened.inspect_err(|error| tracing::warn!(%error, "could not open a task's secret")).ok()?;
            let (name, value) = (key.name.to_string(), value.expose().to_vec());
            Some(v1::NodeSecret { tenant: tenant.to_string(), name, version: secret.version, value })
        });
        let secrets = secrets.collect();
        let volumes = run.volumes.iter().map(|record| v1::VolumeRecord::from(&**record)).collect();
        v1::DelegatedTask {
            id: id.to_owned(),
            release: Some((&*run.release).into()),
            run: Some(v1::RunSpec {
                exec: Some(run.exec),
                entrypoint: run.entrypoint,
                retries: 0,
                detach: true,
                ..Default::default()
            }),
            secrets,
            cpu_max_milli: limits.cpu_max_milli,
            memory_bytes: limits.memory_bytes,
            disk_bytes: limits.disk_bytes,
            timeout_ms: limits.timeout.as_millis() as u64,
            is_job: false,
            volumes,
            incarnation: run.incarnation,
        }
    }

    /// Starts, joins or cancels a task; see `Executor::execute`.
    pub(crate) async fn execute_on(
        &self,
        node: NodeId,
        task: v1::DelegatedTask,
        input: Input,
    ) -> Result<Reply<v1::TaskEvent>, Status> {
        let Some(mut peer) = self.stream_peer(node) else {
            return Ok(self.node_tasks.execute_task(task, input)?);
        };

        let (sender, request) = mpsc::channel(1);
        let _ = sender.try_send(v1::DelegatedInput { start: Some(task), input: None });
        background::spawn(forward_input(input, sender));

        let response = peer
            .run_task(ReceiverStream::new(request))
            .await
            .map_err(|status| self.peer_error(node, &status))?;
        Ok(self.relay(node, response.into_inner()))
    }

    pub(crate) async fn delegated_log(
        &self,
        node: NodeId,
        request: v1::TaskRequest,
    ) -> Result<Reply<v1::TaskEvent>, Status> {
        let Some(mut peer) = self.stream_peer(node) else {
            return Ok(self.node_tasks.read_task_log(request).await?);
        };
        let response = peer.task_log(request).await.map_err(|status| self.peer_error(node, &status))?;
        Ok(self.relay(node, response.into_inner()))
    }

    pub(crate) async fn sweep_node(
        &self,
        node: NodeId,
        request: v1::SweepTasksRequest,
    ) -> Result<v1::SweepTasksReply, Status> {
        let Some(mut peer) = self.machine_peer(node) else {
            return Ok(self.node_tasks.sweep(request).await?);
        };
        let reply = tokio::time::timeout(SWEEP_TIMEOUT, peer.sweep_tasks(request)).await;
        let reply = reply.unwrap_or_else(|_| Err(Status::unavailable("no answer")));
        Ok(reply.map_err(|status| self.peer_error(node, &status))?.into_inner())
    }

    /// If this server loses sight of the task, the leader's sweep records its result.
    pub(super) async fn start_on_worker(
        self,
        worker: NodeId,
        mut prepared: Prepared,
        input: Input,
    ) -> Result<Reply<v1::TaskEvent>, Fault> {
        if let Work::Run(run) = &prepared.work {
            // A worker may fetch only the images of its instances by itself.
            let images = Vec::from_iter(self.store.view().state.images_on(&run.release, worker));
            for image in images {
                self.host.prefetch_image(image, worker).await?;
            }
        }
        self.assign_task(&mut prepared, worker);

        let Prepared { work: Work::Run(run), mut task, is_detached, .. } = prepared else {
            return Err(Fault::Internal("a worker cannot build".into()));
        };

        task.is_delegated = true;
        let state = self.store.view().state;
        let mut delegated = self.delegated_task(&state, &task.id, run, task.limits);
        delegated.run =
            delegated.run.map(|run| v1::RunSpec { retries: task.retries, detach: is_detached, ..run });
        self.store.propose(&task.created_by, Action::ChangeSettings(state.plan_new_task(&task))).await?;

        let input = if is_detached { stream::empty().boxed() } else { input };
        let events = self.execute_on(worker, delegated, input).await;
        let events = events.map_err(|status| Fault::Unavailable(status.message().to_owned()))?;
        let started = stream::iter([Ok(v1::TaskEvent { event: Some(Event::Started(view(&state, &task))) })]);
        let (client, output) = mpsc::channel(BUFFERED_EVENTS);
        background::spawn(self.clone().follow_worker(task, events, client, is_detached));

        Ok(if is_detached { started.boxed() } else { started.chain(ReceiverStream::new(output)).boxed() })
    }

    async fn follow_worker(
        self,
        mut task: Task,
        mut events: Reply<v1::TaskEvent>,
        client: mpsc::Sender<Result<v1::TaskEvent, Status>>,
        is_detached: bool,
    ) {
        let mut needs_client = !is_detached;
        let result = loop {
            tokio::select! {
                () = self.stopping.cancelled() => return,
                () = client.closed(), if needs_client => {
                    needs_client = false;
                    let cancel = v1::SweepTasksRequest { cancel: vec![task.id.clone()], ..Default::default() };
                    if self.sweep_node(task.node(), cancel).await.is_err() {
                        return;
                    }
                }
                event = events.next() => match event {
                    Some(Ok(v1::TaskEvent { event: Some(Event::Finished(result)) })) => break result,
                    Some(other) => _ = client.send(other).await,
                    None => return,
                },
            }
        };

        task.end(outcome_of(result), self.store.now().unix_ms);
        let finished = Event::Finished(view(&self.store.view().state, &task));
        let _ = tokio::time::timeout(RECORD_TIMEOUT, self.record_result(&task)).await;
        let _ = client.send(Ok(v1::TaskEvent { event: Some(finished) })).await;
    }

    /// A client for `node`, or `None` for this node.
    pub(super) fn machine_peer(&self, node: NodeId) -> Option<MachineClient<Channel>> {
        let dialer = self.dialer.as_ref().filter(|_| self.node != Some(node))?;
        Some(MachineClient::new(dialer.channel(node)))
    }

    /// As [`Self::machine_peer`], on a connection of its own. A stream that nobody reads would fill the window of the
    /// shared one, which Raft needs.
    fn stream_peer(&self, node: NodeId) -> Option<MachineClient<Channel>> {
        let dialer = self.dialer.as_ref().filter(|_| self.node != Some(node))?;
        Some(MachineClient::new(dialer.fresh(node)))
    }
}

async fn forward_input(mut input: Input, peer: mpsc::Sender<v1::DelegatedInput>) {
    while let Some(message) = input.next().await {
        let input = Some(v1::ExecInput { input: Some(message) });
        if peer.send(v1::DelegatedInput { start: None, input }).await.is_err() {
            return;
        }
    }
}
