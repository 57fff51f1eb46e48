//! The Drills service: runs an app's restore drills on request, and shows their results.
//!
//! `run.rs` has a node run one drill, also for the leader's loop in `controller::drills`. `losses.rs` tells
//! `nodectl cluster simulate` what the backups and drills mean for the loss of a node.

pub(crate) mod losses;
mod notes;
mod run;

use super::workloads::target;
use crate::{Api, Fault, tenant};
use nodectl_controller::drills::{self, Driller};
use nodectl_model::ClusterState;
use nodectl_model::app::backup::drill::{Drill, DrillTarget};
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::drills_server::Drills for Api {
    async fn get(&self, request: Request<v1::DrillRequest>) -> Result<Response<v1::DrillReport>, Status> {
        let state = self.view(false).await?.state;

        let mut report = v1::DrillReport::default();
        for target in select(&state, request.get_ref())? {
            match state.drill_record(&target).latest() {
                Some(drill) => report.drills.push(view(&target, drill.clone())),
                None => report.notes.push(format!("{} has had no drill yet", target.name())),
            }
        }
        Ok(Response::new(report))
    }

    async fn run(&self, request: Request<v1::DrillRequest>) -> Result<Response<v1::DrillReport>, Status> {
        self.await_catalogues().await?;
        let state = self.view(false).await?.state;
        let (targets, without_backup): (Vec<_>, Vec<_>) =
            select(&state, request.get_ref())?.into_iter().partition(|it| it.backups().next().is_some());
        if targets.is_empty() {
            let advice = match state.backup_store() {
                Some(_) => "make one with `nodectl backups run`",
                None => "an administrator turns backups on with `nodectl backups set --store STORE`",
            };
            let name = &request.get_ref().target;
            return Err(Fault::Conflict(format!("{name} has no backup to restore: {advice}")).into());
        }

        let notes = without_backup.iter().map(|it| format!("{} has no backup, and was left out", it.name()));
        let mut report = v1::DrillReport { drills: Vec::new(), notes: notes.collect() };
        for target in targets {
            let drill = self.drill(&target).await;
            drills::record(&*self.store, &self.by(), &target, &drill).await;
            report.drills.push(view(&target, drill));
        }
        Ok(Response::new(report))
    }
}

fn select(state: &ClusterState, request: &v1::DrillRequest) -> Result<Vec<DrillTarget>, Fault> {
    let wanted = target::parse(&request.target)?;
    let app = target::app(state, &tenant(&request.tenant)?, &wanted.app)?;
    let all = state.drill_targets(app);
    if all.is_empty() {
        return Err(Fault::Conflict(format!("app {} uses no volume, so it has nothing to restore", app.key)));
    }

    let is_selected = |it: &&DrillTarget| {
        let has_volume = |name: &str| it.volumes.iter().any(|(record, _)| record.key.name == name);
        wanted.process.as_ref().is_none_or(|name| *name == it.process || has_volume(name.as_str()))
            && wanted.slot.is_none_or(|slot| slot == it.slot)
    };
    let selected: Vec<DrillTarget> = all.iter().filter(is_selected).cloned().collect();
    if selected.is_empty() {
        return Err(Fault::NotFound(format!(
            "{wanted} is neither a volume nor an instance with one: see `nodectl volume ls {}`",
            app.key
        )));
    }

    Ok(selected)
}

fn view(target: &DrillTarget, drill: Drill) -> v1::DrillView {
    v1::DrillView {
        instance: target.name(),
        result: drill.verdict.as_str().into(),
        message: drill.message,
        output: drill.output,
        node: drill.node,
        release: drill.release,
        finished_at_ms: drill.finished_at_ms,
        backup_at_ms: drill.backup_at_ms,
        size_bytes: drill.size_bytes,
        restore_ms: drill.restore_ms,
        start_ms: drill.start_ms,
        duration_ms: drill.duration_ms,
        uptests: drill.uptests,
        notes: drill.notes,
    }
}
