//! Internal app addresses and their services. An address is the same on every node and stable for
//! the app's lifetime. Pure; the proxy and `discovery` serve them.

use super::super::ids::{AppKey, AppName, ProcessName, TenantName};
use super::direct::DirectRules;
use super::instances::NamedSlots;
use super::policy::CallerPolicy;
use super::project::ProjectService;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The range of app addresses: 240.209.0.0/16. Like Istio's, it is in 240/4 (RFC 1112's class E), which no
/// network uses. 198.18.0.0/15 would collide with the fake addresses of Clash, Surge and OrbStack, which a
/// developer's machine may run. Linux has routed 240/4 since 2.6.25, and only the kernels of this host and
/// its containers see these addresses.
const RANGE: Ipv4Addr = Ipv4Addr::new(240, 209, 0, 0);
pub const RANGE_PREFIX_LEN: u8 = 16;
/// App numbers range from 1 to this, which excludes the network and broadcast addresses.
pub const NUMBER_MAX: u16 = u16::MAX - 1;
/// The HTTP port at an app's address, regardless of the port that the process listens on.
pub const HTTP_PORT: u16 = 80;
/// The last label of every name.
pub const DOMAIN: &str = "internal";
/// The label below [`DOMAIN`] for names that include a tenant.
pub const TENANT_ZONE: &str = "tenant";

/// The name at which containers reach the API. It would otherwise be the process `api` of an app `nodectl`.
pub const API_HOST: &str = "api.nodectl.internal";
/// In the range of the instances, whose every port leads to the proxy, and with the number that no app has.
pub const API_ADDRESS: Ipv4Addr = Ipv4Addr::new(248, 0, 0, 1);
/// The port of [`API_HOST`] at which the client itself speaks TLS with a server, as the CLI does.
pub const API_TLS_PORT: u16 = 7400;

/// The services at an app's internal address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Internal {
    /// The host part of the address; never 0.
    pub number: u16,
    /// The process that `APP.internal` refers to.
    pub main: Option<ProcessName>,
    /// TCP services by port.
    pub tcp: BTreeMap<u16, ProcessName>,
    /// For the ports in `tcp` that do not lead to their process's own port: the port in the container.
    #[serde(default)]
    pub target_ports: BTreeMap<u16, u16>,
    #[serde(default)]
    pub project: Option<Arc<ProjectService>>,
    /// The containers that may connect to the address.
    #[serde(default)]
    pub callers: CallerPolicy,
    /// The outside networks that the app's containers may reach; `None` is no limit.
    #[serde(default, with = "ranges_as_text")]
    pub egress: Option<Vec<Ipv4Net>>,
    /// The slots that have a name and an address of their own.
    #[serde(default)]
    pub slots: NamedSlots,
    /// `None` in a worker's cached table from before feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub direct: Option<DirectRules>,
}

impl Internal {
    pub fn address(&self) -> Ipv4Addr {
        address_of(self.number)
    }

    /// The ports that have a service.
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        self.main.iter().map(|_| HTTP_PORT).chain(self.tcp.keys().copied())
    }
}

/// Checks that `port` is among the `served` ports of an app's address.
///
/// # Errors
/// The ports that work.
pub fn check_port(app: &AppKey, served: impl Iterator<Item = u16>, port: u16) -> Result<(), String> {
    let served: BTreeSet<u16> = served.collect();
    if served.contains(&port) {
        return Ok(());
    }

    let advice = if served.contains(&HTTP_PORT) {
        "use http:// without a port, which leads to the port of its main process, or give it a [[tcp]] service"
    } else {
        "give it a [[tcp]] service with that port"
    };
    Err(format!("the internal name of {} has no service on port {port}: {advice}", app.qualified()))
}

/// The network that all addresses are in.
pub fn range() -> (Ipv4Addr, u8) {
    (RANGE, RANGE_PREFIX_LEN)
}

pub fn address_of(number: u16) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(RANGE) | u32::from(number))
}

/// The app number in an address; `None` if the address is outside the app range.
pub fn number_of(address: Ipv4Addr) -> Option<u16> {
    let number = u32::from(address) ^ u32::from(RANGE);
    u16::try_from(number).ok().filter(|number| (1..=NUMBER_MAX).contains(number))
}

/// Whether a host, as returned by [`super::normal_host`], is in the containers' internal domain.
pub fn is_internal(host: &str) -> bool {
    host.strip_suffix(DOMAIN).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// `APP.internal` or `PROCESS.APP.internal`, as (process, app); not checked against any table.
pub fn parse_host(host: &str) -> Option<(Option<&str>, &str)> {
    let rest = host.strip_suffix(DOMAIN)?.strip_suffix('.')?;
    let (process, app) = match rest.split_once('.') {
        Some((process, app)) => (Some(process), app),
        None => (None, rest),
    };
    let is_label = |text: &str| !text.is_empty() && !text.contains('.');
    (is_label(app) && process.is_none_or(is_label)).then_some((process, app))
}

/// `[PROCESS.]APP.TENANT.tenant.internal`, as (process, app, tenant); not checked against any table.
pub fn parse_qualified_host(host: &str) -> Option<(Option<&str>, &str, &str)> {
    let rest = host.strip_suffix(DOMAIN)?.strip_suffix('.')?.strip_suffix(TENANT_ZONE)?.strip_suffix('.')?;
    let (rest, tenant) = rest.rsplit_once('.')?;
    let (process, app) = rest.split_once('.').map_or((None, rest), |(process, app)| (Some(process), app));
    Some((process, app, tenant))
}

/// The app in `[[SLOT.]PROCESS.]APP.TENANT.tenant.internal`. No other network uses that zone, so only these names
/// lead a node to an app: a company's own `.internal` names must stay what they are, whatever app is deployed.
pub fn app_of_full_name(host: &str) -> Option<AppKey> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let labels: Vec<&str> = host.split('.').collect();
    let [.., app, tenant, TENANT_ZONE, DOMAIN] = labels[..] else { return None };
    Some(AppKey { tenant: TenantName::new(tenant).ok()?, app: AppName::new(app).ok()? })
}

/// The apps whose internal names are in `text`, as a container of `tenant` means them. They need not exist.
pub fn apps_named_in(text: &str, tenant: &TenantName) -> Vec<AppKey> {
    let app_of = |host: &str| {
        let labels: Vec<&str> = host.trim_end_matches('.').split('.').collect();
        let (tenant, app) = match labels[..] {
            [.., app, tenant, TENANT_ZONE, DOMAIN] => (TenantName::new(tenant).ok()?, app),
            [.., app, DOMAIN] => (tenant.clone(), app),
            _ => return None,
        };
        Some(AppKey { tenant, app: AppName::new(app).ok()? })
    };

    let text = text.to_ascii_lowercase();
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-' || c == '.'));
    words.filter_map(app_of).collect()
}

/// The name at which containers of any tenant reach an app.
pub fn qualified_host(key: &AppKey) -> String {
    format!("{}.{}.{TENANT_ZONE}.{DOMAIN}", key.app, key.tenant)
}

mod ranges_as_text {
    use ipnet::Ipv4Net;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(ranges: &Option<Vec<Ipv4Net>>, to: S) -> Result<S::Ok, S::Error> {
        ranges.as_ref().map(|ranges| ranges.iter().map(Ipv4Net::to_string).collect::<Vec<_>>()).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<Ipv4Net>>, D::Error> {
        let Some(texts) = Option::<Vec<String>>::deserialize(from)? else { return Ok(None) };
        let ranges: Result<Vec<Ipv4Net>, _> = texts.iter().map(|text| text.parse()).collect();
        ranges.map(Some).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_ip_maps_back_to_its_app_number() {
        for number in [1, 255, 256, NUMBER_MAX] {
            assert_eq!(number_of(address_of(number)), Some(number));
        }
        assert_eq!(address_of(258).to_string(), "240.209.1.2");
        for other in ["240.209.0.0", "240.209.255.255", "240.208.0.1", "240.210.0.1", "10.209.0.1"] {
            assert_eq!(number_of(other.parse().unwrap()), None, "{other}");
        }
    }

    #[test]
    fn internal_host_parses_into_app_and_process() {
        for (host, expected) in [
            ("shop.internal", Some((None, "shop"))),
            ("api.shop.internal", Some((Some("api"), "shop"))),
            ("a.b.c.internal", None),
            ("internal", None),
            (".internal", None),
            ("a..internal", None),
            (".a.internal", None),
            ("shop.localhost", None),
            ("shopinternal", None),
        ] {
            assert_eq!(parse_host(host), expected, "{host}");
        }

        assert!(is_internal("internal") && is_internal("a.b.c.internal"));
        assert!(!is_internal("xinternal") && !is_internal("internal.example.com"));
    }
}
