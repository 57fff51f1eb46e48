//! Starts a move of volumes. `operations::volume_move` has its steps.

use crate::public::workloads::storage::volume_data::{check_destination, existing, location};
use crate::public::workloads::storage::volume_move::{companion_notes, plan_move};
use crate::{Api, Fault};
use nodectl_model::finding::{Finding, Level};
use nodectl_model::operation::{Plan, VolumeMove};
use nodectl_operations::volume_move::check_may_stop;
use nodectl_proto::v1;
use tonic::Status;

pub(crate) async fn start(api: &Api, request: v1::VolumeLocation) -> Result<v1::MoveVolumeReply, Status> {
    let state = api.view(false).await?.state;
    let record = existing(&state, &request.tenant, &request.volume)?;
    let node = crate::public::cluster::nodes::find(&state, &request.node)?;
    let volumes = plan_move(&state, &record, node, request.force)?;
    let mut location = location(&record, node);
    if volumes.is_empty() {
        return Ok(v1::MoveVolumeReply { location: Some(location), operation: None });
    }

    check_destination(node)?;
    if state.database_with_roles(&record.key.app).is_some() {
        api.wait_for_stop(&record).await;
    }
    let mut plan = VolumeMove::new(&state, &volumes, node, api.store.now());
    plan.force = request.force;
    check_may_stop(&api.store.view().state, &plan).map_err(Fault::from)?;

    location.notes = companion_notes(&record, &volumes);
    let operation = api.start_operation(Some(&record.key.app.tenant), Plan::VolumeMove(plan), &[]).await?;
    Ok(v1::MoveVolumeReply { location: Some(location), operation: Some(operation) })
}

/// Starts a move, and waits for its end.
pub(crate) async fn run(api: &Api, request: v1::VolumeLocation) -> Result<v1::VolumeLocation, Status> {
    let reply = start(api, request).await?;
    let mut location = reply.location.unwrap_or_default();
    let Some(started) = reply.operation else { return Ok(location) };

    let mut changes = api.store.watch();
    while let Some(view) = changes.changed().await {
        let Some(ended) = view.state.operation(&started.id).filter(|it| !it.is_advancing()) else { continue };
        if ended.status != nodectl_model::operation::Status::Done {
            return Err(Fault::Conflict(ended.error()).into());
        }
        let is_warning = |note: &String| Finding::of_note("", note).level == Level::Warning;
        location.notes.extend(ended.notes.into_iter().filter(is_warning));
        return Ok(location);
    }
    Err(crate::stream::stopped().into())
}
