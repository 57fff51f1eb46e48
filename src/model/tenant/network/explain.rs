//! The sentences of `nodectl why` about connections and egress.

use super::{caller_of, relative_name};
use crate::ClusterState;
use crate::app::App;
use crate::app::network::NetworkSpec;
use crate::cluster::gate::REHEARSAL_GROUP;
use crate::ids::AppKey;
use crate::instance::{Instance, Phase};
use crate::outside::guard::{self, Forbidden};
use crate::project::main_process;
use crate::routes::instances::parse_address;
use crate::routes::internal::{API_ADDRESS, DOMAIN, number_of, qualified_host};
use crate::routes::policy::{Caller, Refusal};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

impl ClusterState {
    /// Returns whether the newest release of `app` may connect to `callee`, and the reasons.
    pub fn explain_connection(&self, app: &App, callee: &AppKey) -> (bool, Vec<String>) {
        let (caller, empty) = (&app.key, NetworkSpec::default());
        let name = relative_name(callee, &caller.tenant);
        let spec = self.current_releases(app).next().map_or(&empty, |release| &release.spec.network);
        let verdict = self.check_connection(caller, spec, callee);

        // Without an allowance, the answer must be the same whether or not the app exists.
        let exists = self.app(callee).is_some() || self.is_declared_service(callee);
        let is_missing = !exists && (verdict.is_ok() || callee.tenant == caller.tenant);
        if is_missing {
            return (false, vec![format!("{caller} cannot connect to {name}: there is no such app")]);
        }

        let mut lines = match &verdict {
            Ok(()) => vec![
                format!("{caller} may connect to {name}: {}", self.reason_for_access(caller, spec, callee)),
                self.describe_address(caller, callee),
            ],
            Err(denial) => {
                let denial = self.explain_denial(denial, spec.environment.as_deref());
                vec![format!("{caller} may not connect to {name}: {denial}")]
            }
        };
        for release in self.live_releases(app) {
            let is_allowed = self.check_connection(caller, &release.spec.network, callee).is_ok();
            if is_allowed != verdict.is_ok() {
                let (number, state) = (release.number, if is_allowed { "allowed" } else { "denied" });
                lines.push(format!("containers of v{number}, whose depends_on differs, are {state}"));
            }
        }

        (verdict.is_ok(), lines)
    }

    /// Returns whether the containers of `app` may connect to an address, and the reasons. Without a `port`, any will do.
    pub fn explain_address(&self, app: &App, ip: IpAddr, port: Option<u16>) -> (bool, Vec<String>) {
        if let Some(callee) = self.app_at(ip).filter(|callee| self.is_visible(app, callee)) {
            let (is_allowed, mut lines) = self.explain_connection(app, &callee);
            lines.insert(1, format!("{ip} is an address of {}", relative_name(&callee, &app.key.tenant)));
            return (is_allowed, lines);
        }

        let (is_allowed, line) = if ip == API_ADDRESS {
            self.explain_api_access(&app.key, port)
        } else {
            self.explain_other_address(app, ip, port)
        };
        (is_allowed, vec![line])
    }

    /// The app or outside service that has the address: as its own, a slot's or a container's.
    fn app_at(&self, ip: IpAddr) -> Option<AppKey> {
        let IpAddr::V4(address) = ip else { return None };
        let Some(number) = number_of(address).or_else(|| Some(parse_address(address)?.0)) else {
            let has_address = |instance: &&Arc<Instance>| {
                let observed = &instance.observed;
                observed.phase != Phase::Stopped
                    && observed.address.map(|own| own.ip()).or(observed.portless_ip) == Some(ip)
            };
            // In trial mode, instances have loopback addresses.
            let instance = self.instances().find(has_address).filter(|_| !ip.is_loopback());
            return instance.map(|instance| instance.app.clone());
        };

        let app = self.apps.values().find(|app| app.number == number).map(|app| app.key.clone());
        let has_number = |key: &AppKey| self.declared_service(key).is_some_and(|it| it.number == number);
        app.or_else(|| self.declared_service_keys().find(has_number))
    }

    fn is_visible(&self, app: &App, callee: &AppKey) -> bool {
        let caller = Caller { app: Some(app.key.app.clone()), ..Caller::of_tenant(app.key.tenant.clone()) };
        self.caller_policy(callee).is_visible_to(&caller, callee)
    }

    fn explain_other_address(&self, app: &App, ip: IpAddr, port: Option<u16>) -> (bool, String) {
        let is_in_egress = self.egress_ranges(app).is_none_or(|ranges| match ip {
            IpAddr::V4(ip) => ranges.iter().any(|range| range.contains(&ip)),
            IpAddr::V6(_) => false,
        });
        let is_public_port = |port: u16| {
            let mut listeners = self.nodes.values().flat_map(|node| &node.health.endpoints.listeners);
            listeners.any(|listener| guard::reaches(SocketAddr::new(ip, port), SocketAddr::V4(*listener)))
        };

        let (is_allowed, reason) = match guard::check(self, ip) {
            _ if ip.is_loopback() => (true, "it is the container itself, and not its node"),
            Err(Forbidden::Node) if !port.is_none_or(is_public_port) => (
                false,
                "it is a node, of which containers reach only the HTTP, HTTPS and public TCP ports; apps that an \
                 administrator allows reach the API at api.nodectl.internal, and other servers on a node need an \
                 outside service",
            ),
            Err(Forbidden::Metadata) => (false, "it is a link-local or cloud metadata address"),
            Err(Forbidden::Container | Forbidden::Reserved) => {
                (false, "it is reserved for the cluster, and belongs to no app that allows this one")
            }
            _ if !is_in_egress => {
                (false, "its egress limit lacks that address; see `nodectl network group ls`")
            }
            Err(_) => (true, "it is a node, of which containers reach the HTTP, HTTPS and public TCP ports"),
            Ok(()) => (true, "no egress limit excludes that address"),
        };
        let address = port.map_or_else(|| ip.to_string(), |port| SocketAddr::new(ip, port).to_string());
        let verb = if is_allowed { "may" } else { "may not" };
        (is_allowed, format!("{} {verb} connect to {address}: {reason}", app.key))
    }

    /// Describes a call of `app` that a proxy has blocked. `None` if its newest release may make that call.
    pub fn explain_blocked_call(&self, app: &App, callee: &AppKey) -> Option<String> {
        let spec = &self.current_releases(app).next()?.spec.network;
        let denial = self.check_connection(&app.key, spec, callee).err()?;
        let name = relative_name(callee, &app.key.tenant);
        Some(format!(
            "its call to {name} was blocked: {}",
            self.explain_denial(&denial, spec.environment.as_deref())
        ))
    }

    /// Describes the app's denied or missing dependencies and its egress limit. Empty for most apps.
    pub fn explain_network(&self, app: &App) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(release) = self.current_releases(app).next() {
            let spec = &release.spec.network;
            for callee in spec.depends_on.iter().map(|dependency| dependency.key(&app.key.tenant)) {
                let name = relative_name(&callee, &app.key.tenant);
                if let Err(denial) = self.check_connection(&app.key, spec, &callee) {
                    let is_requested = denial.refusal == Refusal::NotAllowed
                        && !self.requests_between(&app.key, &callee).is_empty();
                    // The line about the request has the remedy.
                    let denial = if is_requested {
                        "it is not approved".into()
                    } else {
                        self.explain_denial(&denial, None)
                    };
                    lines.push(format!("connections to the dependency {name} are denied: {denial}"));
                } else if self.app(&callee).is_none_or(|callee| callee.removing)
                    && !self.is_declared_service(&callee)
                {
                    lines.push(format!("the dependency {name} does not exist"));
                }
            }
        }

        lines.extend(self.explain_requests(&app.key));
        lines.extend(self.egress_groups(app).map(|groups| {
            if groups.is_empty() {
                return "egress is blocked: the app cannot connect to outside networks".to_owned();
            }
            let names = groups.into_iter().collect::<Vec<_>>().join(", ");
            format!("egress is limited to these CIDR groups: {names}; see `nodectl network group ls`")
        }));
        lines.extend(self.is_rehearsal().then(|| {
            format!(
                "this cluster is a rehearsal, so the app reaches only the outside networks that you allow with \
                 `nodectl network group set {REHEARSAL_GROUP} CIDR`"
            )
        }));

        lines
    }

    fn reason_for_access(&self, caller: &AppKey, spec: &NetworkSpec, callee: &AppKey) -> String {
        if caller == callee {
            return "an app can always call itself".into();
        }

        let policy = self.caller_policy(callee);
        let identity = caller_of(caller, spec);
        let reason = match policy.allowance_for(&identity) {
            Some(_) if !self.has_allowance(caller, callee) => {
                format!("tenant {} has approved its request", callee.tenant)
            }
            Some(source) => format!("tenant {} allows connections from {source}", callee.tenant),
            None => "both are in the same tenant".into(),
        };
        let is_shared =
            spec.confinement.as_ref().is_some_and(|it| it.excludes(&callee.app, &policy.environment));
        if policy.declared_only || (is_shared && caller.tenant == callee.tenant) {
            format!("{reason}, and {caller} lists it in depends_on")
        } else {
            reason
        }
    }

    fn describe_address(&self, caller: &AppKey, callee: &AppKey) -> String {
        let mut releases = self.app(callee).into_iter().flat_map(|app| self.current_releases(app));
        if !self.is_declared_service(callee) && !releases.any(|release| main_process(&release.spec).is_some())
        {
            return "however, none of its processes has a port".into();
        }
        let is_local = caller.tenant == callee.tenant;
        let host = if is_local { format!("{}.{DOMAIN}", callee.app) } else { qualified_host(callee) };
        match self.declared_service(callee).and_then(|service| service.declaration.tcp_port()) {
            Some(port) => format!("its address is {host}:{port}"),
            None => format!("its address is {host}"),
        }
    }
}
