//! Validates the values of `nodectl ingress dns set`. Pure.

use nodectl_controller::dns::Credentials;
use nodectl_model::ClusterState;
use nodectl_model::dns::{Provider, ProviderApi, Webhook, is_within};
use nodectl_model::ids::TenantName;
use nodectl_model::ingress::options::IngressOption;
use nodectl_model::manifest::edit::check_host;
use nodectl_pki::public;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;

const CLOUDFLARE_URL: &str = "https://api.cloudflare.com/client/v4";
/// Clients keep going to a dead node for this long, and a planned stop waits for it.
const TTL_S: u32 = 30;
/// The least that Cloudflare allows outside its enterprise plan.
const CLOUDFLARE_TTL_S: u32 = 60;
const TTL_S_MAX: u32 = 86_400;
/// A CA keeps an order for days, but a waiting order holds up the others.
const PROPAGATION_MS_MAX: u64 = 30 * 60_000;
/// Each is checked within the request's deadline.
const ZONES_MAX: usize = 32;
const SECRET_BYTES_MAX: usize = 4096;
const DNS_PORT: u16 = 53;

pub(super) fn provider(
    state: &ClusterState,
    request: v1::SetDnsRequest,
) -> Result<(Provider, Credentials), String> {
    let v1::SetDnsRequest { endpoint, secret, key_name, algorithm, ca_pem, .. } = request.clone();
    let (api, credentials) = match request.provider.to_ascii_lowercase().as_str() {
        "rfc2136" if key_name.trim().is_empty() => {
            return Err("rfc2136 needs the name of the TSIG key".into());
        }
        "rfc2136" => {
            let algorithm = match algorithm.trim().trim_end_matches('.') {
                "" => "hmac-sha256".to_owned(),
                named => named.to_ascii_lowercase(),
            };
            let key_name = key_name.trim().trim_end_matches('.').to_ascii_lowercase();
            (
                ProviderApi::Rfc2136 { server: server(&endpoint)?, key_name, algorithm },
                credentials(secret, "")?,
            )
        }
        "cloudflare" => {
            let url = if endpoint.is_empty() { CLOUDFLARE_URL.to_owned() } else { endpoint };
            (ProviderApi::Cloudflare { url, ca_pem: roots(&ca_pem)? }, credentials(secret, "")?)
        }
        "webhook" => {
            let (webhook, credentials) = webhook(endpoint, secret, &ca_pem)?;
            (ProviderApi::Webhook(webhook), credentials)
        }
        other => return Err(format!("unknown provider {other:?}: use rfc2136, cloudflare or webhook")),
    };

    let default_ttl_s = if matches!(api, ProviderApi::Cloudflare { .. }) { CLOUDFLARE_TTL_S } else { TTL_S };
    let ttl_s = request.ttl_s.unwrap_or(default_ttl_s);
    if !(1..=TTL_S_MAX).contains(&ttl_s) {
        return Err("the TTL must be from 1s to 24h".into());
    }
    if request.propagation_ms.is_some_and(|delay_ms| delay_ms > PROPAGATION_MS_MAX) {
        return Err("the propagation delay can be at most 30m".into());
    }

    let zones = zones(state, &request.zones)?;
    let tenant_domains = tenant_domains(state, &request.tenant_domains, &zones)?;
    let (keeps_addresses, propagation_ms) = (!request.skips_records, request.propagation_ms);
    Ok((Provider { api, zones, tenant_domains, ttl_s, keeps_addresses, propagation_ms }, credentials))
}

pub(super) fn webhook(url: String, secret: String, ca_pem: &str) -> Result<(Webhook, Credentials), String> {
    let credentials = credentials(secret, url.trim())?;
    let parsed =
        reqwest::Url::parse(&credentials.url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let parsed = parsed.ok_or("the webhook needs a URL that starts with https:// or http://")?;
    Ok((Webhook { origin: parsed.origin().ascii_serialization(), ca_pem: roots(ca_pem)? }, credentials))
}

fn credentials(secret: String, url: &str) -> Result<Credentials, String> {
    let secret = zeroize::Zeroizing::new(secret);
    if secret.trim().is_empty() {
        return Err("the secret is empty".into());
    }
    if secret.len().max(url.len()) > SECRET_BYTES_MAX {
        return Err(format!("the secret and the URL can each have at most {SECRET_BYTES_MAX} bytes"));
    }
    Ok(Credentials { key: secret.trim().to_owned(), url: url.to_owned() })
}

fn roots(ca_pem: &str) -> Result<String, String> {
    if ca_pem.is_empty() {
        return Ok(String::new());
    }
    public::certificates_only(ca_pem.as_bytes()).map_err(|error| format!("invalid CA: {error}"))
}

/// Returns `HOST:PORT`. Also accepts `ADDRESS@PORT` and `ADDRESS#PORT`, as Knot and BIND write them.
fn server(typed: &str) -> Result<String, String> {
    let typed = typed.trim();
    if let Ok(ip) = typed.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, DNS_PORT).to_string());
    }

    let invalid = || format!("invalid server {typed:?}: use the primary name server's HOST or HOST:PORT");
    let (host, port) =
        typed.rsplit_once(['@', '#']).or_else(|| typed.rsplit_once(':')).unwrap_or((typed, "53"));
    let port = port.parse::<NonZeroU16>().map_err(|_| invalid())?.get();
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => Ok(SocketAddr::new(ip, port).to_string()),
        Err(_) => Ok(format!("{}:{port}", check_host(host).map_err(|_| invalid())?)),
    }
}

fn zones(state: &ClusterState, typed: &[String]) -> Result<Vec<String>, String> {
    if typed.is_empty() && IngressOption::Domain.get(state).is_none() {
        return Err("name a zone with --zone, or first run `nodectl ingress set --domain DOMAIN`".into());
    }
    if typed.len() > ZONES_MAX {
        return Err(format!("a provider can have at most {ZONES_MAX} zones"));
    }

    let zones: Result<BTreeSet<String>, String> = typed.iter().map(|zone| domain(zone)).collect();
    Ok(zones?.into_iter().collect())
}

fn tenant_domains(
    state: &ClusterState,
    typed: &BTreeMap<String, String>,
    zones: &[String],
) -> Result<BTreeMap<String, TenantName>, String> {
    let cluster_domain = IngressOption::Domain.get(state);
    let parse = |(name, tenant): (&String, &String)| -> Result<(String, TenantName), String> {
        let (name, tenant) = (domain(name)?, TenantName::new(tenant).map_err(|error| error.to_string())?);
        if !state.has_tenant(&tenant) {
            return Err(format!("there is no tenant {tenant}: see `nodectl tenant ls`"));
        }
        if cluster_domain.is_some_and(|cluster| is_within(&name, cluster) || is_within(cluster, &name)) {
            return Err(format!(
                "{name} overlaps the cluster domain, where each tenant has its names already"
            ));
        }
        if !zones.iter().any(|zone| is_within(&name, zone)) {
            return Err(format!("{name} is in none of the zones: add its zone with --zone"));
        }
        Ok((name, tenant))
    };
    typed.iter().map(parse).collect()
}

fn domain(typed: &str) -> Result<String, String> {
    if !typed.is_ascii() {
        return domain(&crate::public::edits::domains::read_host(typed).map_err(|error| error.to_string())?);
    }

    let name = check_host(typed.trim().trim_start_matches("*.")).map_err(|error| error.to_string())?;
    if name.parse::<IpAddr>().is_ok() {
        return Err(format!("a zone is a domain such as example.com; {typed} is an address"));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_accepted_as_commonly_written() {
        for (typed, stored) in [
            ("NS1.example.com.", "ns1.example.com:53"),
            ("ns1.example.com:5353", "ns1.example.com:5353"),
            ("192.0.2.1@5353", "192.0.2.1:5353"),
            ("2001:db8::1", "[2001:db8::1]:53"),
            ("2001:db8::1#54", "[2001:db8::1]:54"),
            ("[2001:db8::1]:54", "[2001:db8::1]:54"),
        ] {
            assert_eq!(server(typed).as_deref(), Ok(stored));
        }
        for invalid in ["", "ns1:0", "https://ns1.example.com"] {
            assert!(server(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn only_the_origin_of_a_webhook_is_stored_in_the_clear() {
        let url = "https://ann:hunter2@hooks.example.com:8443/t/s3cret?key=1";
        let (webhook, credentials) = webhook(url.into(), " key\r\n".into(), "").unwrap();
        assert_eq!(webhook.origin, "https://hooks.example.com:8443");
        assert_eq!((credentials.url.as_str(), credentials.key.as_str()), (url, "key"));
    }
}
