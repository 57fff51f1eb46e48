//! The `Dns` service: the DNS provider, and the webhook that is told which nodes take clients.
//! `controller::dns` acts on these settings.

mod settings;
mod status;

use super::cluster::nodes::find;
use crate::{Api, Fault};
use nodectl_controller::dns::{Client, check_notify};
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::{ACME_ORDER, DNS_PROVIDER, DNS_WEBHOOK};
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::dns::records::DELIVERY;
use nodectl_model::dns::{NOTIFY, PROVIDER, Provider};
use nodectl_model::ingress::certificates::{ORDERS, order_key};
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::ingress::serving::Departure;
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

type StatusReply = Result<Response<v1::DnsStatus>, Status>;

#[nodectl_macros::async_impl]
impl v1::dns_server::Dns for Api {
    async fn set(&self, request: Request<v1::SetDnsRequest>) -> StatusReply {
        let (request, state) = (request.into_inner(), self.view(false).await?.state);
        state.check_outside_effect("write DNS records").map_err(Fault::from)?;
        let skips_check = request.skips_check;
        let (provider, credentials) = settings::provider(&state, request).map_err(Fault::Invalid)?;

        let mut effective: Provider = provider.clone();
        if effective.zones.is_empty() {
            effective.zones.extend(IngressOption::Domain.get(&state).map(str::to_owned));
        }
        let write = DNS_PROVIDER.set(PROVIDER, &provider).with_secret(credentials.to_secret());
        let client =
            Client::new(effective, credentials).map_err(|error| Fault::Invalid(error.to_string()))?;
        if !skips_check {
            Box::pin(client.check()).await.map_err(check_failed)?;
        }

        let writes = std::iter::once(write).chain(blocked_orders(&state)).collect();
        self.change_dns(writes).await
    }

    async fn unset(&self, _: Request<v1::DnsRequest>) -> StatusReply {
        self.change_dns(vec![SettingWrite::remove(PROVIDER)]).await
    }

    async fn set_notify(&self, request: Request<v1::SetDnsNotifyRequest>) -> StatusReply {
        let v1::SetDnsNotifyRequest { url, secret, ca_pem, skips_check } = request.into_inner();
        let state = self.view(false).await?.state;
        state.check_outside_effect("notify load balancers").map_err(Fault::from)?;
        let (webhook, credentials) = settings::webhook(url, secret, &ca_pem).map_err(Fault::Invalid)?;

        let checked = Box::pin(check_notify(&webhook.ca_pem, &credentials, true)).await;
        checked.map_err(|error| Fault::Invalid(error.to_string()))?;
        if !skips_check {
            Box::pin(check_notify(&webhook.ca_pem, &credentials, false)).await.map_err(check_failed)?;
        }

        let write = DNS_WEBHOOK.set(NOTIFY, &webhook).with_secret(credentials.to_secret());
        self.change_dns(vec![write, SettingWrite::remove(DELIVERY)]).await
    }

    async fn unset_notify(&self, _: Request<v1::DnsRequest>) -> StatusReply {
        self.change_dns(vec![SettingWrite::remove(NOTIFY), SettingWrite::remove(DELIVERY)]).await
    }

    async fn status(&self, _: Request<v1::DnsRequest>) -> StatusReply {
        Ok(Response::new(status::of(&self.view(false).await?.state)))
    }

    async fn get_departure(
        &self,
        request: Request<v1::DepartureRequest>,
    ) -> Result<Response<v1::Departure>, Status> {
        let state = self.view(false).await?.state;
        let node = find(&state, &request.get_ref().node)?.id;
        Ok(Response::new(departure_to_wire(state.departure(node, self.store.now().unix_ms))))
    }
}

impl Api {
    async fn change_dns(&self, writes: Vec<SettingWrite>) -> StatusReply {
        self.write_settings(writes).await?;
        Ok(Response::new(status::of(&self.store.view().state)))
    }
}

pub(crate) fn departure_to_wire(departure: Departure) -> v1::Departure {
    v1::Departure { pending: departure.pending, linger_ms: departure.linger_ms }
}

fn check_failed(error: nodectl_controller::dns::Error) -> Fault {
    Fault::Conflict(format!("{error}; nothing was changed, and --no-check stores the settings anyway"))
}

/// Ends the backoff of the orders that may have failed because of the previous provider.
fn blocked_orders(state: &ClusterState) -> Vec<SettingWrite> {
    let orders =
        state.settings_under(ORDERS).filter_map(|(host, it)| Some((host, it.readable(&ACME_ORDER)?)));
    let blocked = orders.filter(|(host, order)| {
        order.provider_error.is_some() || (host.starts_with('*') && order.last_error.is_some())
    });
    blocked.map(|(host, _)| SettingWrite::remove(order_key(host))).collect()
}
