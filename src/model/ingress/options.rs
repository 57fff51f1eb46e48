//! The options of `nodectl ingress set`: their names, defaults and validation.

use crate::ClusterState;
use crate::syntax::suggest::nearest;
use ipnet::IpNet;
use std::net::IpAddr;

pub(crate) const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const LETS_ENCRYPT_STAGING: &str = "https://acme-staging-v02.api.letsencrypt.org/directory";
/// The name under which the key of [`IngressOption::AcmeEabKid`] is set. It can never be read.
pub const EAB_KEY: &str = "acme-eab-key";
/// Far above the profile names and key ids of known CAs.
const NAME_BYTES_MAX: usize = 512;
/// Leaves room for an app name of 63 characters and a dot within the 253 of a host name.
const DOMAIN_BYTES_MAX: usize = 189;
/// More than the cluster can order in an hour.
const RATE_MAX: u32 = 100_000;

/// A cluster-wide option, stored as one setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IngressOption {
    Domain,
    DomainTls,
    /// `HOST` or `HOST:PORT`.
    DashboardHost,
    DashboardTls,
    TrustedProxies,
    ProxyProtocol,
    AcmeDirectory,
    AcmeEmail,
    AcmeChallenge,
    AcmeCa,
    AcmeProfile,
    /// The key id of an external account binding. The setting's secret is the HMAC key.
    AcmeEabKid,
    /// New on-demand names per tenant and hour.
    OnDemandRate,
    /// Further IP addresses for the API's certificate, separated by commas.
    ApiAddresses,
}

impl IngressOption {
    pub const ALL: [Self; 14] = [
        Self::Domain,
        Self::DomainTls,
        Self::DashboardHost,
        Self::DashboardTls,
        Self::TrustedProxies,
        Self::ProxyProtocol,
        Self::AcmeDirectory,
        Self::AcmeEmail,
        Self::AcmeChallenge,
        Self::AcmeCa,
        Self::AcmeProfile,
        Self::AcmeEabKid,
        Self::OnDemandRate,
        Self::ApiAddresses,
    ];

    /// The key of the setting.
    pub fn key(self) -> &'static str {
        match self {
            Self::ApiAddresses => "ingress/api-addresses",
            Self::Domain => "ingress/domain",
            Self::DomainTls => "ingress/domain-tls",
            Self::DashboardHost => "ingress/dashboard-host",
            Self::DashboardTls => "ingress/dashboard-tls",
            Self::TrustedProxies => "ingress/trusted-proxies",
            Self::ProxyProtocol => "ingress/proxy-protocol",
            Self::AcmeDirectory => "ingress/acme-directory",
            Self::AcmeEmail => "ingress/acme-email",
            Self::AcmeChallenge => "ingress/acme-challenge",
            Self::AcmeCa => "ingress/acme-ca",
            Self::AcmeProfile => "ingress/acme-profile",
            Self::AcmeEabKid => "ingress/acme-eab-kid",
            Self::OnDemandRate => "ingress/on-demand-rate",
        }
    }

    pub fn name(self) -> &'static str {
        &self.key()[super::PREFIX.len()..]
    }

    pub fn named(name: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|option| option.name() == name).ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.into_iter().map(Self::name).collect();
            match nearest(name, names.iter().copied()) {
                Some(suggestion) => format!("unknown ingress option {name:?}: did you mean {suggestion}?"),
                None => format!("unknown ingress option {name:?}: use one of {}", names.join(", ")),
            }
        })
    }

    /// The stored value, or `None` if the option has its default.
    pub fn get(self, state: &ClusterState) -> Option<&str> {
        state.setting(self.key()).map(|setting| setting.value.as_str())
    }

    /// Validates a value as typed and returns the form to store.
    pub fn normalize(self, value: &str) -> Result<String, String> {
        let value = value.trim();
        let normal = match self {
            Self::Domain => domain(value),
            Self::DomainTls => one_of(value, &["auto", "manual", "off"]),
            Self::DashboardHost => dashboard_host(value),
            Self::DashboardTls => one_of(value, &["auto", "manual"]),
            Self::TrustedProxies => networks(value),
            Self::ProxyProtocol => switch(value),
            Self::AcmeDirectory => directory(value),
            Self::AcmeEmail => email(value),
            Self::AcmeChallenge => one_of(value, &["auto", "http-01", "tls-alpn-01", "dns-01"]),
            Self::AcmeCa => Ok(value.to_owned()),
            Self::AcmeProfile | Self::AcmeEabKid => name_from_ca(value),
            Self::OnDemandRate => hourly_rate(value),
            Self::ApiAddresses => addresses(value)
                .ok_or_else(|| "use IP addresses without a port; a host name needs no setting".to_owned()),
        };

        normal.map_err(|problem| format!("invalid {} {value:?}: {problem}", self.name()))
    }
}

fn one_of(value: &str, choices: &[&str]) -> Result<String, String> {
    let value = value.to_ascii_lowercase();
    if choices.contains(&value.as_str()) {
        Ok(value)
    } else {
        Err(format!("use one of {}", choices.join(", ")))
    }
}

fn switch(value: &str) -> Result<String, String> {
    match value.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" => Ok("on".into()),
        "off" | "false" | "no" => Ok("off".into()),
        _ => Err("use on or off".into()),
    }
}

fn addresses(value: &str) -> Option<String> {
    let words = value.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty());
    let addresses = words.map(|word| Some(word.trim_matches(['[', ']']).parse::<IpAddr>().ok()?.to_string()));
    Some(addresses.collect::<Option<Vec<String>>>()?.join(","))
}

fn hourly_rate(value: &str) -> Result<String, String> {
    let number = value.trim_end_matches("/hour").trim_end_matches("/h").parse::<u32>().ok();
    let rate = number.filter(|rate| *rate <= RATE_MAX).map(|rate| rate.to_string());
    rate.ok_or_else(|| format!("use a number of names per hour, from 0 to {RATE_MAX}"))
}

fn domain(value: &str) -> Result<String, String> {
    let domain = value.trim_start_matches("*.").trim_matches('.').to_ascii_lowercase();
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    if !domain.split('.').all(is_label) || domain.parse::<IpAddr>().is_ok() {
        return Err("use an ASCII domain name without scheme or port, such as apps.example.com".into());
    }
    if domain.len() > DOMAIN_BYTES_MAX {
        return Err(format!("the limit is {DOMAIN_BYTES_MAX} characters"));
    }
    if domain == "localhost" || crate::routes::internal::is_internal(&domain) {
        return Err("every app already has a name under localhost and under internal".into());
    }

    Ok(domain)
}

/// Also accepts the URL that a browser shows.
fn dashboard_host(value: &str) -> Result<String, String> {
    const ADVICE: &str =
        "use one host name for HTTPS, such as nodectl.example.com or nodectl.example.com:8443";

    let value = value.to_ascii_lowercase();
    let authority = value.trim_start_matches("https://").trim_end_matches('/').trim_end_matches("/ui");
    let (host, port) = authority.split_once(':').map_or((authority, None), |(host, port)| (host, Some(port)));
    let host = domain(host).ok().filter(|_| !host.starts_with('*')).ok_or(ADVICE)?;

    match port.map(str::parse::<std::num::NonZeroU16>) {
        None => Ok(host),
        Some(Ok(port)) => Ok(format!("{host}:{port}")),
        Some(Err(_)) => Err(ADVICE.into()),
    }
}

fn networks(value: &str) -> Result<String, String> {
    let parse = |item: &str| {
        let network = item.parse::<IpNet>().or_else(|_| item.parse::<IpAddr>().map(IpNet::from));
        let network =
            network.map_err(|_| format!("{item:?} is not an IP address or a network such as 10.0.0.0/8"))?;
        Ok(network.trunc().to_string())
    };
    let items = value.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty());
    let networks = items.map(parse).collect::<Result<Vec<_>, String>>()?;
    if networks.is_empty() { Err("name at least one network".into()) } else { Ok(networks.join(",")) }
}

fn directory(value: &str) -> Result<String, String> {
    match value {
        "letsencrypt" => Ok(LETS_ENCRYPT.into()),
        "letsencrypt-staging" => Ok(LETS_ENCRYPT_STAGING.into()),
        _ if value.parse::<http::Uri>().is_ok_and(|uri| uri.scheme_str() == Some("https")) => {
            Ok(value.into())
        }
        _ => Err("use letsencrypt, letsencrypt-staging or the https:// URL of an ACME directory".into()),
    }
}

fn name_from_ca(value: &str) -> Result<String, String> {
    if (1..=NAME_BYTES_MAX).contains(&value.len()) && !value.contains(char::is_control) {
        Ok(value.into())
    } else {
        Err(format!("use the CA's name for it, on one line of up to {NAME_BYTES_MAX} characters"))
    }
}

fn email(value: &str) -> Result<String, String> {
    let address = value.trim_start_matches("mailto:");
    let has_both_parts =
        address.split_once('@').is_some_and(|(user, host)| !user.is_empty() && !host.is_empty());
    if has_both_parts && !address.contains(|c: char| c.is_whitespace() || c.is_control() || c == ',') {
        Ok(address.into())
    } else {
        Err("use one address, such as ops@example.com".into())
    }
}

#[cfg(test)]
mod tests {
    use super::IngressOption::*;

    #[test]
    fn values_are_accepted_as_commonly_written() {
        for (option, typed, stored) in [
            (Domain, "*.Apps.Example.com.", "apps.example.com"),
            (DashboardHost, "https://Dash.Example.com:8443/ui/", "dash.example.com:8443"),
            (TrustedProxies, "10.1.2.3/8, 192.0.2.1\r\nfd00::/8", "10.0.0.0/8,192.0.2.1/32,fd00::/8"),
            (ProxyProtocol, "True", "on"),
            (AcmeEmail, "mailto:ops@example.com", "ops@example.com"),
            (AcmeDirectory, "letsencrypt", super::LETS_ENCRYPT),
        ] {
            assert_eq!(option.normalize(typed).as_deref(), Ok(stored));
        }
    }

    #[test]
    fn invalid_values_name_the_cause() {
        for (option, typed, cause) in [
            (Domain, "https://example.com", "without scheme"),
            (Domain, "corp.internal", "already has a name"),
            (DashboardHost, "http://dash.example.com", "for HTTPS"),
            (DashboardHost, "*.example.com", "one host name"),
            (TrustedProxies, "10.0.0.0/8,10.0.0.0/33", "\"10.0.0.0/33\" is not"),
            (AcmeDirectory, "http://ca.example/dir", "https://"),
            (AcmeChallenge, "dns", "http-01, tls-alpn-01, dns-01"),
            (OnDemandRate, "5/s", "per hour"),
        ] {
            let error = option.normalize(typed).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
