//! Records work that is not a task, such as a restore drill, as one. It then counts towards its tenant's quota on
//! every server, and a restart of this server releases it as it does any task.

use super::start::RECORD_TIMEOUT;
use crate::{Api, Fault};
use nodectl_agent::task::Session;
use nodectl_base::background;
use nodectl_base::clock;
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use nodectl_model::task::{Limits, Outcome, State, Task};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

const AUTHOR: &str = "controller";

/// One instance and its memory. Dropping it records the end of the task.
struct Reservation {
    api: Api,
    task: Task,
    session: Arc<Session>,
}

impl Api {
    /// Runs `work`, which `description` names in `task ls`, if the quota has room for it.
    pub(crate) async fn within_quota<T>(
        &self,
        app: &AppKey,
        description: String,
        memory_bytes: u64,
        work: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let quota = self.store.view().state.tenant(&app.tenant).quota;
        if quota.memory_bytes.or(quota.instances).is_none() {
            return work.await;
        }

        let mut held = self.reserve(app, description, memory_bytes).await?;
        let result = held.session.cancel.run_until_cancelled(work).await;
        let result = result.ok_or_else(|| Fault::Unavailable("it was cancelled".into()))?;
        let outcome = match &result {
            Ok(_) => Outcome::new(State::Succeeded, ""),
            Err(fault) => Outcome::new(State::Failed, fault.to_string()),
        };

        // The caller's next piece of work may need the room.
        if let Some(ending) = held.spawn_end(outcome) {
            _ = tokio::time::timeout(RECORD_TIMEOUT, ending).await;
        }
        result
    }

    async fn reserve(
        &self,
        app: &AppKey,
        description: String,
        memory_bytes: u64,
    ) -> Result<Reservation, Fault> {
        let task = Task {
            id: hex::encode(clock::random_bytes::<5>()),
            tenant: app.tenant.to_string(),
            owner: app.app.to_string(),
            node: self.node.map_or(0, |node| node.0),
            command: vec![description],
            limits: Limits { memory_bytes, ..Limits::default() },
            created_by: AUTHOR.into(),
            created_at_ms: self.store.now().unix_ms,
            ..Task::default()
        };
        let session = Session::new(task.limits, self.stopping.child_token(), mpsc::channel(1).0);
        let session =
            self.task_runner()?.register(&task.id, session).map_err(|error| Fault::Internal(error.0))?;

        // The guard comes first, since the record may be committed although the proposal fails or is dropped.
        let changes = self.store.view().state.plan_new_task(&task);
        let held = Reservation { api: self.clone(), task, session };
        self.store.propose(AUTHOR, Action::ChangeSettings(changes)).await?;
        Ok(held)
    }
}

impl Reservation {
    /// `None` if it has ended already.
    fn spawn_end(&mut self, outcome: Outcome) -> Option<JoinHandle<()>> {
        if self.task.state != State::Running {
            return None;
        }

        self.task.end(outcome, self.api.store.now().unix_ms);
        let (api, task, session) = (self.api.clone(), self.task.clone(), self.session.clone());
        Some(background::spawn(async move {
            if api.store.read().await.ok().is_none_or(|view| view.state.task(&task.id).is_some()) {
                api.record_result(&task).await;
            }
            drop(session);
        }))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.spawn_end(Outcome::new(State::Cancelled, ""));
    }
}
