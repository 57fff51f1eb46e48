//! Cloudflare's API v4, with a token that may edit the zone's DNS.

#[cfg(test)]
mod tests;

use super::client::{Change, Existing, Value};
use super::{Error, http};
use nodectl_model::dns::{ancestors, is_below};
use reqwest::{Method, Url};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use zeroize::Zeroizing;

const SERVER: &str = "Cloudflare";
/// Far more than one name has.
const RECORDS_PER_PAGE: usize = 500;
/// The most that the API allows.
const ZONES_PER_PAGE: usize = 50;
/// Ends a listing at a server that ignores the page number.
const PAGES_MAX: usize = 100;

pub(super) struct Cloudflare {
    client: reqwest::Client,
    url: String,
    token: Zeroizing<String>,
    /// By the name that the operator gave.
    zone_ids: tokio::sync::Mutex<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct Envelope<T> {
    success: bool,
    #[serde(default)]
    errors: Vec<Problem>,
    result: Option<T>,
}

#[derive(Deserialize)]
struct Problem {
    code: u64,
    message: String,
    #[serde(default)]
    error_chain: Vec<Problem>,
}

/// A zone or a record.
#[derive(Deserialize)]
struct Named {
    id: String,
    name: String,
}

#[derive(Deserialize)]
struct Record {
    id: String,
    name: String,
    #[serde(rename = "type")]
    record_type: String,
    #[serde(default)]
    content: String,
    ttl: u32,
    /// Clients connect to Cloudflare, which connects to the address. The TTL is then fixed.
    #[serde(default)]
    proxied: bool,
}

impl Record {
    fn value(&self) -> Option<Value> {
        match self.record_type.as_str() {
            "A" | "AAAA" => self.content.parse().ok().map(Value::Address),
            "TXT" => Some(Value::Text(self.content.trim_matches('"').to_owned())),
            _ => None,
        }
    }
}

impl Cloudflare {
    pub fn new(url: &str, ca_pem: &str, token: &str) -> Result<Self, Error> {
        let parsed = http::parse_url(url)?;
        if parsed.scheme() != "https" && !http::is_loopback(&parsed) {
            return Err(Error::new(
                "the API's URL must start with https://, because the token is sent to it",
            ));
        }
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::new("the API token must be one word, as Cloudflare shows it"));
        }

        Ok(Self {
            client: http::client(&parsed, ca_pem)?,
            url: url.trim_end_matches('/').to_owned(),
            token: Zeroizing::new(token.to_owned()),
            zone_ids: tokio::sync::Mutex::default(),
        })
    }

    pub async fn look_up(&self, zone: &str, name: &str) -> Result<Existing, Error> {
        let mut existing = Existing::default();
        for record in self.list(&self.records_path(zone).await?, name).await? {
            if let Some(Value::Address(address)) = record.value() {
                existing.addresses.insert(address);
                existing.ttl_s = existing.ttl_s.max((!record.proxied).then_some(record.ttl));
            } else if record.record_type == "CNAME" {
                existing.alias = Some(record.content);
            }
        }
        Ok(existing)
    }

    /// Each host comes with the domain of its wildcard. One listing serves them all, to spare the rate limit.
    pub async fn hidden_hosts(&self, zone: &str, hosts: &[(&str, &str)]) -> Result<Vec<String>, Error> {
        let suffix =
            hosts.iter().map(|(_, domain)| *domain).min_by_key(|domain| domain.len()).unwrap_or(zone);
        let suffix = ancestors(suffix).find(|suffix| hosts.iter().all(|(host, _)| is_below(host, suffix)));
        let (path, filter) = (self.records_path(zone).await?, [("name.endswith", suffix.unwrap_or(zone))]);
        let records: Vec<Named> = self.list_all(&path, &filter, RECORDS_PER_PAGE).await?;

        let names: Vec<String> = records.iter().map(|record| to_ascii(&record.name)).collect();
        let existing: BTreeSet<&str> = names.iter().flat_map(|name| ancestors(name)).collect();
        let hidden = hosts.iter().filter(|(host, domain)| {
            ancestors(host).take_while(|name| name != domain).any(|name| existing.contains(name))
        });
        Ok(hidden.map(|(host, _)| (*host).to_owned()).collect())
    }

    pub async fn apply(&self, zone: &str, name: &str, ttl_s: u32, change: &Change) -> Result<(), Error> {
        let path = self.records_path(zone).await?;
        let records = self.list(&path, name).await?;
        let find = |value: &Value| records.iter().find(|record| record.value().as_ref() == Some(value));
        // The operator may have turned the proxy on for this name, and a plain record would reveal a node.
        let is_proxied = records.iter().any(|record| record.proxied);

        for value in &change.add {
            let (method, path, body) = match find(value) {
                None => (Method::POST, path.clone(), new_record(name, ttl_s, value, is_proxied)),
                Some(record) if record.proxied || record.ttl == ttl_s => continue,
                Some(record) => (Method::PATCH, format!("{path}/{}", record.id), json!({ "ttl": ttl_s })),
            };
            self.call::<IgnoredAny>(method, &path, &[], Some(body)).await?;
        }

        for value in &change.remove {
            let Some(record) = find(value) else { continue };
            self.call::<IgnoredAny>(Method::DELETE, &format!("{path}/{}", record.id), &[], None).await?;
        }
        Ok(())
    }

    async fn list(&self, path: &str, name: &str) -> Result<Vec<Record>, Error> {
        let mut records: Vec<Record> = self.list_all(path, &[("name", name)], RECORDS_PER_PAGE).await?;
        records.retain(|record| to_ascii(&record.name) == name);
        Ok(records)
    }

    async fn list_all<T: DeserializeOwned>(
        &self,
        path: &str,
        filter: &[(&str, &str)],
        per_page: usize,
    ) -> Result<Vec<T>, Error> {
        let mut all = Vec::new();
        for page in 1..=PAGES_MAX {
            let (number, size) = (page.to_string(), per_page.to_string());
            let query = [filter, &[("page", number.as_str()), ("per_page", size.as_str())]].concat();
            let items: Vec<T> = self.call(Method::GET, path, &query, None).await?.unwrap_or_default();

            all.extend(items);
            if all.len() < page * per_page {
                break;
            }
        }
        Ok(all)
    }

    /// The operator may have named a domain within a zone.
    async fn records_path(&self, domain: &str) -> Result<String, Error> {
        let path = |id: &str| format!("/zones/{id}/dns_records");
        if let Some(id) = self.zone_ids.lock().await.get(domain) {
            return Ok(path(id));
        }

        let names: Vec<&str> = ancestors(domain).filter(|name| name.contains('.')).collect();
        for name in names {
            // The API names an international zone in Unicode.
            let filter = if name.contains("xn--") { Vec::new() } else { vec![("name", name)] };
            let zones: Vec<Named> = self.list_all("/zones", &filter, ZONES_PER_PAGE).await?;
            if let Some(zone) = zones.into_iter().find(|zone| to_ascii(&zone.name) == name) {
                self.zone_ids.lock().await.insert(domain.to_owned(), zone.id.clone());
                return Ok(path(&zone.id));
            }
        }
        Err(Error::new(format!(
            "{SERVER} shows this token no zone for {domain}: it needs Zone Read and DNS Edit"
        )))
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        query: &[(&str, &str)],
        body: Option<serde_json::Value>,
    ) -> Result<Option<T>, Error> {
        let mut url: Url = http::parse_url(&format!("{}{path}", self.url))?;
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        let mut request = self.client.request(method, url).bearer_auth(self.token.as_str());
        if let Some(body) = body {
            request = request.header("content-type", "application/json").body(body.to_string());
        }

        let response = http::send(SERVER, request).await?;
        match serde_json::from_slice::<Envelope<T>>(&response.body) {
            Ok(envelope) if envelope.success => Ok(envelope.result),
            Ok(envelope) => Err(response.refusal(SERVER, &describe(&envelope.errors))),
            // The documented reply to a deletion has only `result`.
            Err(_) if response.status.is_success() && path.contains("/dns_records/") => Ok(None),
            Err(_) => Err(response.refusal(SERVER, &response.text())),
        }
    }
}

/// The name in lower case and Punycode.
fn to_ascii(name: &str) -> String {
    let url = Url::parse(&format!("http://{name}")).ok();
    url.as_ref().and_then(Url::host_str).map_or_else(|| name.to_ascii_lowercase(), str::to_owned)
}

fn new_record(name: &str, ttl_s: u32, value: &Value, is_proxied: bool) -> serde_json::Value {
    let (content, is_proxied) = match value {
        Value::Address(address) => (address.to_string(), is_proxied),
        Value::Text(text) => (format!("\"{text}\""), false),
    };
    let record_type = value.record_type();
    json!({
        "type": record_type, "name": name, "content": content, "ttl": ttl_s, "proxied": is_proxied,
        "comment": "managed by nodectl",
    })
}

fn describe(problems: &[Problem]) -> String {
    let all = problems.iter().flat_map(|problem| std::iter::once(problem).chain(&problem.error_chain));
    all.map(|problem| format!("{} (code {})", problem.message, problem.code)).collect::<Vec<_>>().join(": ")
}
