//! The `Outside` service. It stores declarations; `controller::outside` checks their servers.

use crate::public::workloads::rollout::refusals::exposed_routes;
use crate::{Api, Fault, tenant};
use nodectl_base::outbound::server::check_not_local;
use nodectl_base::outbound::tls::parse_certificates;
use nodectl_controller::EffectError;
use nodectl_controller::outside::{HostPorts, resolve};
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::OUTSIDE_SERVICE;
use nodectl_model::command::{Action, Rejection};
use nodectl_model::ids::{AppKey, AppName, NameError, NodeId};
use nodectl_model::outside::guard::{self, Forbidden};
use nodectl_model::outside::{
    Address, Declaration, OutsideService, RECORDS, Route, Server, record_key, spec_of,
};
use nodectl_model::routes::exposure::Occasion;
use nodectl_proto::v1;
use std::net::SocketAddr;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::outside_server::Outside for Api {
    async fn set(
        &self,
        request: Request<v1::SetOutsideRequest>,
    ) -> Result<Response<v1::OutsideView>, Status> {
        let request = request.into_inner();
        let key = key(&request.tenant, &request.name)?;
        let state = self.view(false).await?.state;

        let declaration = Declaration::from(request.spec.clone().unwrap_or_default());
        let action = plan_set(&state, request).await?;
        self.refuse_own_port(&state, &declaration).await?;
        self.store.propose(&self.by(), action).await.map_err(Fault::from)?;

        let state = self.view(false).await?.state;
        Ok(Response::new(view(&state, find(&state, &key)?)))
    }

    async fn list(
        &self,
        request: Request<v1::ListOutsideRequest>,
    ) -> Result<Response<v1::OutsideList>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let state = self.view_of_here().await?.state;

        let services = if request.name.is_empty() {
            let readable = state.require_readable(&OUTSIDE_SERVICE.keys, &format!("{RECORDS}{tenant}/"));
            readable.map_err(|error| Fault::from(Rejection::from(error)))?;
            state.declared_services_of(&tenant)
        } else {
            vec![find(&state, &key(&request.tenant, &request.name)?)?]
        };
        let services = services.into_iter().map(|service| view(&state, service)).collect();
        Ok(Response::new(v1::OutsideList { services }))
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveOutsideRequest>,
    ) -> Result<Response<v1::OutsideView>, Status> {
        let request = request.into_inner();
        let key = key(&request.tenant, &request.name)?;
        let state = self.view(false).await?.state;

        let service = find(&state, &key)?;
        let changes = state.plan_remove_service(&service, request.force).map_err(Fault::from)?;
        self.store.propose(&self.by(), Action::ChangeSettings(changes)).await.map_err(Fault::from)?;
        Ok(Response::new(view(&state, service)))
    }
}

#[nodectl_macros::async_impl]
impl HostPorts for Api {
    async fn check(&self, node: NodeId, address: SocketAddr) -> Result<v1::HostPortReply, EffectError> {
        let request = v1::HostPortRequest { address: address.to_string() };
        Ok(self.host.node(Some(node)).check_host_port(request).await?)
    }
}

impl Api {
    /// Asks the service's node, because the cluster does not know all of its listeners.
    async fn refuse_own_port(&self, state: &ClusterState, declaration: &Declaration) -> Result<(), Fault> {
        let Some(node) = guard::node_of(state, declaration) else { return Ok(()) };
        for address in declaration.parse_addresses()? {
            for server in servers_of(&address).await? {
                let request = v1::HostPortRequest { address: server.address.to_string() };
                if self.host.node(Some(node.id)).check_host_port(request).await?.is_own {
                    return Err(server.refusal(&Forbidden::OwnPort).into());
                }
            }
        }
        Ok(())
    }
}

/// Resolves only new addresses, so that a share can change while DNS is down.
pub(crate) async fn plan_set(state: &ClusterState, request: v1::SetOutsideRequest) -> Result<Action, Fault> {
    let key = key(&request.tenant, &request.name)?;
    state.refuse_in_trial("outside services")?;
    match request.if_version.filter(|version| *version != state.setting_version(&record_key(&key))) {
        None => {}
        Some(0) => {
            return Err(Fault::Conflict(format!(
                "outside service {key} exists: change it with `nodectl ingress outside set {key}`"
            )));
        }
        Some(_) => return Err(Fault::Conflict(format!("{key} was changed concurrently: try again"))),
    }

    let declaration = Declaration::from(request.spec.unwrap_or_default());
    let ca = &declaration.tls_ca;
    if !ca.is_empty() && (parse_certificates(ca).is_empty() || ca.contains("PRIVATE KEY")) {
        return Err(Fault::Invalid("the TLS CA must have PEM certificates, and no private key".into()));
    }

    // The guard must see every address again when the node changes.
    let keeps_node = state.declared_service(&key).is_some_and(|old| old.declaration.node == declaration.node);
    let known = if keeps_node { state.outside_status(&key).servers } else { Vec::new() };
    let mut addresses = declaration.parse_addresses()?;
    addresses.retain(|address| known.iter().all(|server| server.source != *address));
    let mut found = Vec::new();
    for address in &addresses {
        found.extend(servers_of(address).await?);
    }

    check_routes(state, &key, &declaration)?;
    let is_on_node = !declaration.node.is_empty();
    let changes = state.plan_declare_service(&key, declaration, found.clone())?;
    if !is_on_node {
        for server in found {
            check_not_local(server.address.ip()).map_err(|reason| server.refusal(&reason))?;
        }
    }
    Ok(Action::ChangeSettings(changes))
}

/// A change of the share or of the addresses is not held up by the routes that the service already has.
fn check_routes(state: &ClusterState, key: &AppKey, declaration: &Declaration) -> Result<(), Fault> {
    let keeps_routes =
        state.declared_service(key).is_some_and(|old| old.declaration.routes == declaration.routes);
    let occasion = if keeps_routes { Occasion::Edit } else { Occasion::Deploy };
    exposed_routes::check_between(state, state, key, &spec_of(&declaration.check()?), occasion)
}

async fn servers_of(address: &Address) -> Result<Vec<Server>, Fault> {
    let servers = resolve(address).await;
    servers.map_err(|error| Fault::Invalid(format!("could not resolve {}: {error}", address.host)))
}

fn key(tenant_name: &str, name: &str) -> Result<AppKey, Fault> {
    let invalid = |error| Fault::Invalid(NameError { kind: "service", ..error }.to_string());
    Ok(AppKey { tenant: tenant(tenant_name)?, app: AppName::new(name).map_err(invalid)? })
}

fn find(state: &ClusterState, key: &AppKey) -> Result<OutsideService, Fault> {
    state.read(&OUTSIDE_SERVICE, &record_key(key)).map_err(Rejection::from)?.ok_or_else(|| {
        Fault::NotFound(format!("there is no outside service {key}: see `nodectl ingress outside ls`"))
    })
}

fn view(state: &ClusterState, service: OutsideService) -> v1::OutsideView {
    let key = service.key();
    let server =
        |it: &Server| v1::OutsideServer { address: it.address.to_string(), healthy: it.error.is_none() };
    v1::OutsideView {
        tenant: key.tenant.to_string(),
        name: key.app.to_string(),
        version: state.setting_version(&record_key(&key)),
        routes: service.routes.iter().map(Route::name).collect(),
        servers: state.outside_status(&key).servers.iter().map(server).collect(),
        problems: state.outside_problems(&key),
        warnings: exposed_routes::describe_service(state, &key, &service.spec()),
        spec: Some(service.declaration.into()),
    }
}
