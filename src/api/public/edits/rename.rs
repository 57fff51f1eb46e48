//! Renames an app. `model::apply::rename` makes the change; this checks the things that only a server knows.

use crate::public::workloads::rollout::refusals::capacity;
use crate::public::workloads::target;
use crate::{Api, Fault};
use nodectl_controller::backups::operation::Operation;
use nodectl_forge::records::{self, Status};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::{SettingChange, SettingOp, SettingWrite};
use nodectl_model::command::{Action, Command};
use nodectl_model::forge::{CONNECTIONS, setting_key};
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use nodectl_scheduler::standby::last_copies_on;
use std::time::Duration;
use tokio::time::Instant;

/// Enough for the backup of a small volume, which starts by itself after a first deploy.
const WAIT_MAX: Duration = Duration::from_secs(30);

impl Api {
    pub(super) async fn rename_app(&self, old: &AppKey, new: &AppKey) -> Result<v1::ChangeReply, Fault> {
        let state = self.await_idle(old, new).await?;
        target::app(&state, &old.tenant, &old.app)?;
        check_no_last_copy(&state, old)?;

        let settings = self.resealed_connection(&state, old, new)?;
        let action = Action::RenameApp { app: old.clone(), name: new.app.clone(), settings };
        let mut after = state.clone();
        after
            .apply(state.index + 1, &Command::new(state.now, "simulation", action.clone()))
            .0
            .into_result()?;
        check_restart(&state, &after, old, new).await?;

        self.store.propose(&self.by(), action).await?;
        let index = self.store.shared_view().state.index;
        self.host.wait_for_routes(index).await;
        Ok(v1::ChangeReply { changed: true, index, notes: Vec::new() })
    }

    /// Returns the state once the leader has no work in the old name.
    async fn await_idle(&self, old: &AppKey, new: &AppKey) -> Result<ClusterState, Fault> {
        let deadline = Instant::now() + WAIT_MAX;
        let mut watch = self.store.watch();
        let mut state = self.view(false).await?.state;
        while let Some(work) = leader_work(&state, old) {
            let busy = Fault::Conflict(format!("cannot rename app {old} to {new}: {work}"));
            let view = tokio::time::timeout_at(deadline, watch.changed()).await.map_err(|_| busy)?;
            state = view.ok_or_else(crate::stream::stopped)?.state;
        }
        Ok(state)
    }

    /// A setting's secret is bound to its key, which has the app's name.
    fn resealed_connection(
        &self,
        state: &ClusterState,
        old: &AppKey,
        new: &AppKey,
    ) -> Result<Vec<SettingChange>, Fault> {
        let key = setting_key(CONNECTIONS, old);
        let Some(setting) = state.setting(&key) else { return Ok(Vec::new()) };

        let vault = self.vault()?;
        let sealed = vault.open_setting_to_reseal(state, &key).and_then(|secret| {
            let (key, if_version) = (setting_key(CONNECTIONS, new), Some(setting.version));
            vault.seal_setting(state, &SettingWrite { key, if_version, op: SettingOp::Reseal(secret) })
        });
        Ok(vec![sealed.map_err(|error| Fault::Internal(error.to_string()))?])
    }
}

/// A standby does not follow a rename: it is deleted, and a new one is copied from the volumes.
fn check_no_last_copy(state: &ClusterState, app: &AppKey) -> Result<(), Fault> {
    let mut last_copies = state.nodes.keys().flat_map(|node| last_copies_on(state, *node));
    match last_copies.find(|record| record.key.app == *app) {
        Some(record) => Err(Fault::Conflict(format!(
            "cannot rename app {app}, because that would delete the only available copy of volume {}: fail \
             over first, with `{} backups restore {}`",
            record.key,
            nodectl_model::app::volume::copies::program(app),
            record.key
        ))),
        None => Ok(()),
    }
}

fn leader_work(state: &ClusterState, app: &AppKey) -> Option<String> {
    let is_pending = |it: &Operation| {
        it.finished_at_ms.is_none() && it.task.subjects().iter().any(|subject| subject.app() == Some(app))
    };
    if Operation::all(state).iter().any(is_pending)
        || state.repositories_of(app).iter().any(|it| it.is_running)
    {
        return Some(format!("a backup or restore is in progress (`nodectl backups show {app}`)"));
    }

    let is_deploying = records::attempts(state, app).values().any(|it| it.status == Status::Deploying);
    is_deploying.then(|| "a commit is being deployed (`nodectl git repo ls`)".to_owned())
}

/// An instance that cannot be replaced would keep running under the old name.
async fn check_restart(
    before: &ClusterState,
    after: &ClusterState,
    old: &AppKey,
    new: &AppKey,
) -> Result<(), Fault> {
    let restart = Action::Restart { app: old.clone(), process: None, slot: None };
    let obstacle = match capacity::check_restart(before, old, &restart).await {
        Ok(waiting) => {
            let postponed = nodectl_scheduler::explain::postponed(after, new);
            let Some(unplaced) = waiting.iter().chain(&postponed).next() else { return Ok(()) };
            unplaced.to_string()
        }
        Err(Fault::Conflict(_)) => "there is no capacity for a new instance beside the old one".to_owned(),
        Err(fault) => return Err(fault),
    };
    Err(Fault::Conflict(format!(
        "cannot rename app {old} to {new}: its instances must restart, but {obstacle}; resolve that, or run \
         `nodectl app stop {old}` first"
    )))
}
