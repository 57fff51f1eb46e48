//! A node's announcement that its proxy is about to stop.

use crate::store::{Store, StoreError};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::ingress::serving::{Departure, leaving_key};
use std::time::Duration;

/// Time for an election. Without the record, the node's instances are only replaced sooner.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks `node` as leaving, unless it is already, and returns how far clients have left it. Without a DNS
/// provider or a webhook it only tries to record that the stop is planned, so a stop needs no quorum.
///
/// # Errors
/// The mark could not be stored.
pub async fn announce_stop(store: &dyn Store, node: NodeId) -> Result<Departure, StoreError> {
    let state = store.view().state;
    if state.needs_stop_record(node) {
        let recorded = store.propose("node", Action::Maintain(Maintenance::RecordStop { node }));
        if !matches!(tokio::time::timeout(RECORD_TIMEOUT, recorded).await, Ok(Ok(_))) {
            tracing::debug!(%node, "could not record a planned stop in time");
        }
    }

    if !state.follows_serving_nodes() || !state.nodes.contains_key(&node) {
        return Ok(Departure::default());
    }

    if !state.is_leaving(node) {
        store
            .propose("node", Action::ChangeSettings(vec![SettingChange::set(leaving_key(node), "")]))
            .await?;
    }
    Ok(store.view().state.departure(node, store.now().unix_ms))
}
