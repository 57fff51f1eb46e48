//! The life of a task: placement, the initial record, execution, and the final record.

use super::prepare::{Prepared, Work};
use super::{authorize_and_annotate, is_forwarded, view};
use crate::public::images::ImageScope;
use crate::public::stacks::tracker::Tracker;
use crate::stream::Reply;
use crate::{Api, Fault, Progress, StoreError, auth};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use nodectl_agent::task::{Input, Runner, Session};
use nodectl_base::background;
use nodectl_base::clock;
use nodectl_build::executor::Failure;
use nodectl_images::Imported;
use nodectl_model::ClusterState;
use nodectl_model::command::{Action, ImageRecord};
use nodectl_model::ids::{NodeId, TenantName};
use nodectl_model::task::{Kind, State, Task};
use nodectl_model::tenant::rights::Rights;
use nodectl_proto::v1::{self, task_event::Event};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Long enough for an election. After it, the client gets the result although it is not recorded yet.
pub(super) const RECORD_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Keeps a pipe busy, and lets a slow client hold the command back.
pub(super) const BUFFERED_EVENTS: usize = 16;

type Inputs = BoxStream<'static, Result<v1::TaskInput, Status>>;

impl Api {
    /// Starts a task for the current caller, as if its client had sent it.
    pub(crate) fn submit_task(
        &self,
        start: v1::TaskStart,
        input: Input,
    ) -> BoxFuture<'_, Result<Reply<v1::TaskEvent>, Status>> {
        let first = stream::iter([v1::TaskInput { start: Some(start), input: None }]);
        let rest = input
            .map(|input| v1::TaskInput { start: None, input: Some(v1::ExecInput { input: Some(input) }) });
        Box::pin(self.start_task(first.chain(rest).map(Ok).boxed()))
    }

    pub(super) async fn start_task(&self, mut inputs: Inputs) -> Result<Reply<v1::TaskEvent>, Status> {
        let first =
            tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, inputs.try_next()).await.unwrap_or(Ok(None))?;
        let Some(mut start) = first.and_then(|message| message.start) else {
            return Err(Fault::Invalid("the first message must describe the task".into()).into());
        };

        if !is_forwarded() {
            start.forwarded_for = self.by();
        }

        let state = self.view(false).await?.state;
        let scope = authorize_and_annotate(
            &mut start.tenant,
            &mut start.forwarded_grant,
            &mut start.more_forwarded_grants,
        )?;
        state.refuse_commands_in_trial("builds and commands").map_err(Fault::from)?;

        let state = Box::pin(self.await_stopping_instances(state, &scope.tenant, &start)).await;
        let mut prepared = Box::pin(self.prepare_for_original_caller(&state, scope, start.clone())).await?;
        let mut worker = None;
        while !is_forwarded() {
            let node = match prepared.pinned_node() {
                Some(node) => node,
                None => {
                    nodectl_scheduler::task::place(&state, &prepared.requirements).map_err(Fault::Conflict)?
                }
            };
            if state.nodes.get(&node).is_some_and(|node| node.raft_id.is_none()) && self.node != Some(node) {
                worker = Some(node);
                break;
            }
            let Some(mut peer) = self.task_peer(node) else { break };

            // The input is held back until the peer has accepted, so that another can be tried.
            let (to_peer, request) = mpsc::channel(1);
            let _ = to_peer.try_send(v1::TaskInput { start: Some(start.clone()), input: None });

            match peer
                .start(ReceiverStream::new(request))
                .await
                .map_err(|status| self.peer_error(node, &status))
            {
                Ok(response) => {
                    background::spawn(forward_input(inputs, to_peer));
                    return Ok(self.relay(node, response.into_inner()));
                }
                // A command is not retried, because it may have started.
                Err(status) if status.code() == Code::Unavailable && prepared.task.kind == Kind::Build => {
                    prepared.requirements.unreachable.push(node);
                }
                Err(status) => return Err(status),
            }
        }

        prepared.task.created_by = start.forwarded_for;
        let inputs = tokio_stream::StreamExt::map_while(inputs, Result::ok).fuse();
        let input =
            inputs.filter_map(|message| std::future::ready(message.input.and_then(|exec| exec.input)));
        // Spawned, so that a client that leaves now cannot strand a record in the running state.
        let started = match worker {
            Some(worker) => {
                background::spawn(self.clone().start_on_worker(worker, prepared, input.boxed())).await
            }
            None => background::spawn(auth::inherit(self.clone().start_here(prepared, input.boxed()))).await,
        };
        Ok(started.map_err(|error| Fault::Internal(error.to_string()))??)
    }

    /// A forwarded call has the rights of a server, with which a manifest could give the build any secret.
    async fn prepare_for_original_caller(
        &self,
        state: &ClusterState,
        scope: ImageScope,
        start: v1::TaskStart,
    ) -> Result<Prepared, Fault> {
        let Some(call) = auth::current().filter(|_| is_forwarded() && scope.apps().is_some()) else {
            return self.prepare_task(state, scope, start).await;
        };
        let call = auth::Call { rights: Rights::Member(scope.to_grants()), ..auth::Call::clone(&call) };
        auth::scope(call.into(), Some(self.store.clone()), self.prepare_task(state, scope, start)).await
    }

    pub(super) fn relay(&self, node: NodeId, events: Streaming<v1::TaskEvent>) -> Reply<v1::TaskEvent> {
        let api = self.clone();
        events.map(move |event| event.map_err(|status| api.peer_error(node, &status))).boxed()
    }

    pub(super) fn assign_task(&self, prepared: &mut Prepared, node: NodeId) {
        let task = &mut prepared.task;
        task.id = hex::encode(clock::random_bytes::<5>());
        task.tenant = prepared.tenant.to_string();
        task.node = node.0;
        task.created_at_ms = self.store.now().unix_ms;
        task.attempts = 1;
    }

    async fn start_here(self, mut prepared: Prepared, input: Input) -> Result<Reply<v1::TaskEvent>, Fault> {
        let runner = self.task_runner()?;
        self.assign_task(&mut prepared, self.node.unwrap_or(NodeId(0)));
        let mut known_files = None;
        if let Work::Build { build, mirror_key: Some(key), .. } = &mut prepared.work {
            let mirror = runner.open_mirror(key.clone()).await.map_err(|error| Fault::Internal(error.0))?;
            known_files = Some(mirror.known_files().into());
            build.mirror = Some(mirror);
        }

        let task = &prepared.task;
        let (client, events) = mpsc::channel(BUFFERED_EVENTS);
        let cancel = self.stopping.child_token();
        runner.make_room_for_command(task.volumes.len());
        let session = runner.register(&task.id, Session::new(task.limits, cancel.clone(), client.clone()));
        let session =
            session.map_err(|error| Fault::Internal(error.at("could not create the task's log").0))?;

        let state = self.store.view().state;
        if let Err(error) =
            self.store.propose(&task.created_by, Action::ChangeSettings(state.plan_new_task(task))).await
        {
            // The record may still be committed.
            drop(session);
            self.spawn_task_recovery();
            return Err(error.into());
        }

        let started = v1::Task { known_files, ..view(&state, task) };
        let started = stream::iter([Ok(v1::TaskEvent { event: Some(Event::Started(started)) })]);
        if prepared.is_detached {
            background::spawn(self.clone().supervise(
                runner,
                prepared,
                session,
                stream::empty().boxed(),
                client,
            ));
            return Ok(self.until_stopped(started));
        }
        background::spawn(auth::inherit(self.clone().supervise(runner, prepared, session, input, client)));

        let cancel_on_disconnect = cancel.drop_guard();
        Ok(self.until_stopped(started.chain(ReceiverStream::new(events).map(move |event| {
            let _owned_by_the_stream = &cancel_on_disconnect;
            Ok(v1::TaskEvent { event: Some(event) })
        }))))
    }

    async fn supervise(
        self,
        runner: Arc<Runner>,
        prepared: Prepared,
        session: Arc<Session>,
        input: Input,
        client: mpsc::Sender<Event>,
    ) {
        let Prepared { tenant, mut task, work, .. } = prepared;
        let result = match work {
            Work::Run(run) => runner.run(&run, &session, input, &mut task).await,
            Work::Build { build, tags, tracker, .. } => {
                let input = if build.mirror.is_some() { input } else { tracker.observe(input) };
                match runner.build(build, &session, input).await {
                    Ok(image) => {
                        let extended = Box::pin(self.carry_over(&tenant, &task.owner, &image.manifest)).await;
                        let image = extended.unwrap_or(image);
                        let image = Box::pin(self.prefer_running_image(&tenant, &task.owner, image)).await;
                        Box::pin(self.publish_build(&tenant, &image, tags, &tracker, &session, &mut task))
                            .await
                    }
                    Err(failure) => Err(failure),
                }
            }
            Work::Stack { build, job } => {
                let by = task.created_by.clone();
                let built = self.build_stack(runner.clone(), build, *job, session.clone(), by).await;
                built.map(|image| task.image = image.to_string())
            }
        };
        let outcome = session.outcome(result, &task);
        session.log_outcome(&outcome);
        task.end(outcome, self.store.now().unix_ms);
        tracing::info!(
            task = task.id,
            kind = task.kind.name(),
            owner = task.owner,
            state = task.state.name(),
            "task ended"
        );

        let finished = Event::Finished(view(&self.store.view().state, &task));
        let recording = background::spawn(async move {
            self.record_result(&task).await;
            drop(session);
            runner.prune_logs(|id| self.store.view().state.task(id).is_some());
        });
        let _ = tokio::time::timeout(RECORD_TIMEOUT, recording).await;
        let _ = client.send(finished).await;
    }

    async fn publish_build(
        &self,
        tenant: &TenantName,
        image: &Imported,
        names: Vec<String>,
        tracker: &Tracker,
        session: &Session,
        task: &mut Task,
    ) -> Result<(), Failure> {
        // A second node holds the image, and its source, before it gets a name.
        let secured = self.host.secure(&image.manifest, &Progress::new().0).await;
        if let Some(note) = &secured.note {
            session.log(note).await;
        }
        let mut tracked = tracker.finish(session).await;

        let record = ImageRecord {
            digest: image.manifest.clone(),
            size_bytes: image.size_bytes,
            platform: image.platform.to_string(),
            loaded_at: clock::now(),
            variants: Default::default(),
            provenance: tracked.provenance.take(),
        };
        let mut transaction = self.transaction(&self.store.view().state);
        for name in names {
            let action = Action::SetImage { tenant: tenant.clone(), name, image: record.clone() };
            transaction.add(action).map_err(|error| Failure::of(&Fault::from(error)))?;
        }
        self.commit(transaction).await.map_err(|error| Failure::of(&Fault::from(error)))?;

        let mut replicas = vec![(image.manifest.clone(), secured)];
        replicas.extend(tracked.secured.take());
        self.record_holders(&replicas).await.map_err(|fault| Failure::of(&fault))?;
        task.image = image.manifest.to_string();

        Ok(())
    }

    /// Stores the final record, waiting for a leader as long as necessary.
    pub(super) async fn record_result(&self, task: &Task) {
        loop {
            match self.store.propose(&task.created_by, Action::ChangeSettings(vec![task.write()])).await {
                Ok(_) => return self.resume_waiting_instance(task).await,
                Err(StoreError::NoLeader(_)) if !self.stopping.is_cancelled() => {
                    tokio::time::sleep(RETRY_INTERVAL).await
                }
                Err(error) => {
                    return tracing::warn!(%error, task = task.id, "could not record a task's result");
                }
            }
        }
    }

    /// Marks tasks as lost that are recorded as running here but are not, as after a restart.
    pub(crate) fn spawn_task_recovery(&self) {
        let (api, Ok(runner)) = (self.clone(), self.task_runner()) else { return };
        background::spawn(self.stopping.clone().run_until_cancelled_owned(async move {
            while api.store.read().await.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }

            let mut tasks = api.store.view().state.tasks();
            tasks.retain(|task| {
                Some(task.node()) == api.node && !task.is_delegated && runner.session(&task.id).is_none()
            });

            for Task { id, .. } in tasks {
                // Read again: a session ends only after its result is in the state.
                let task = api.store.view().state.task(&id).filter(|task| task.state == State::Running);
                if let Some(task) = task {
                    let message = "the server stopped before the task ended".into();
                    api.record_result(&Task { state: State::Lost, message, ..task }).await;
                }
            }
        }));
    }
}

async fn forward_input(mut inputs: Inputs, peer: mpsc::Sender<v1::TaskInput>) {
    while let Some(Ok(message)) = inputs.next().await {
        if peer.send(message).await.is_err() {
            return;
        }
    }
}
