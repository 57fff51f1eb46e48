//! Changes the list of destinations that tenants' receivers may have.

use crate::public::dry_runs::forecast;
use crate::{Api, Fault};
use nodectl_controller::alert::destination::{self, Destination};
use nodectl_controller::alert::is_blocked;
use nodectl_controller::alert::records::Records;
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::DESTINATION_LIST;
use nodectl_model::command::Action;
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::tenant::self_service::ALERT_DESTINATIONS;
use nodectl_proto::v1;

/// The list is one setting.
const DESTINATIONS_MAX: usize = 100;

impl Api {
    pub(crate) async fn allow_destination(&self, text: &str) -> Result<v1::AlertDestinationChange, Fault> {
        let destination = Destination::parse(text).map_err(Fault::Invalid)?.to_string();
        let state = self.view(false).await?.state;

        let mut list = destination::list(&state);
        list.push(destination.clone());
        list.sort();
        list.dedup();
        if list.len() > DESTINATIONS_MAX {
            return Err(Fault::Invalid(format!(
                "the limit is {DESTINATIONS_MAX} destinations: remove one first"
            )));
        }

        self.store_destinations(&state, &list, destination, "added").await
    }

    pub(crate) async fn disallow_destination(&self, text: &str) -> Result<v1::AlertDestinationChange, Fault> {
        let destination = Destination::parse(text).map_err(Fault::Invalid)?.to_string();
        let state = self.view(false).await?.state;

        let mut list = destination::list(&state);
        if !list.contains(&destination) {
            return Err(Fault::NotFound(format!(
                "there is no destination {destination}: see `nodectl alert destination ls`"
            )));
        }
        list.retain(|other| *other != destination);

        let change = self.store_destinations(&state, &list, destination, "removed").await?;
        forecast::add_effects([format!(
            "Destination {} is no longer allowed for tenants' receivers.",
            change.destination
        )]);
        let blocked = change.blocked_receivers.iter();
        forecast::add_effects(blocked.map(|name| format!("Receiver {name} is blocked, and gets no alerts.")));
        Ok(change)
    }

    async fn store_destinations(
        &self,
        state: &ClusterState,
        list: &[String],
        destination: String,
        outcome: &str,
    ) -> Result<v1::AlertDestinationChange, Fault> {
        let change = DESTINATION_LIST
            .set(ALERT_DESTINATIONS, &list.to_vec())
            .if_version(state.setting_version(ALERT_DESTINATIONS));
        let message = format!("destination {destination} for the alerts of tenants {outcome}");
        let notice = Notice {
            kind: EventKind::AccessChanged,
            app: None,
            target: "cluster".into(),
            node: None,
            message,
            fact: None,
        };
        self.store
            .propose(&self.by(), Action::Record { changes: vec![change], notices: vec![notice] })
            .await?;

        let mut receivers = Records::of(state).receivers;
        let vault = self.vault().ok();
        receivers.retain(|name, receiver| {
            vault.is_some_and(|vault| is_blocked(state, vault, list, (name.as_str(), &*receiver)))
        });
        Ok(v1::AlertDestinationChange { destination, blocked_receivers: receivers.into_keys().collect() })
    }
}
