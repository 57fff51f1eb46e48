//! The hosts of an app's routes, with their certificates and the check of their DNS records.

use super::rollout::Change;
use super::{app_key, check_count};
use crate::public::ingress::report::IngressReport;
use crate::public::workloads::target;
use crate::{Api, Fault, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::ids::{AppKey, ProcessName};
use nodectl_model::manifest::edit::{add_host, check_host, remove_host};
use nodectl_model::routes::options::TlsMode;
use nodectl_model::syntax::suggest::nearest;
use nodectl_model::tenant::hosts::LOCALHOST;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};

/// Far more than any address that somebody pastes.
const WRITTEN_BYTES_MAX: usize = 2048;
const TLS_MODES: [(&str, TlsMode); 3] =
    [("auto", TlsMode::Auto), ("manual", TlsMode::Manual), ("off", TlsMode::Off)];

pub(super) struct NewDomains {
    hosts: Vec<String>,
    process: Option<ProcessName>,
    /// `None` keeps the mode of an existing host, and chooses one for a new host.
    tls: Option<TlsMode>,
}

impl NewDomains {
    pub fn add_to(&self, ingress: &IngressReport<'_>, key: &AppKey, spec: &mut AppSpec) -> Result<(), Fault> {
        for host in &self.hosts {
            let tls = self
                .tls
                .or_else(|| tls_of(spec, host))
                .unwrap_or_else(|| ingress.default_tls(&key.tenant, host));
            add_host(key, spec, host, self.process.as_ref(), tls)?;

            let mut routes = spec.routes.iter().filter(|route| route.host.as_ref() == Some(host));
            if self.tls.is_none() && routes.any(|route| route.options.wants_plain_password()) {
                return Err(Fault::Conflict(format!(
                    "{host} would ask for the app's password over plain HTTP: choose with --tls auto, manual or off"
                )));
            }
        }
        Ok(())
    }
}

pub(super) fn remove_from(
    state: &ClusterState,
    key: &AppKey,
    spec: &mut AppSpec,
    hosts: &[String],
) -> Result<(), Fault> {
    let was_restricted = is_restricted(spec);
    for host in hosts {
        if remove_host(spec, host) {
            continue;
        }

        let is_own = *host == key.default_host(LOCALHOST)
            || state.domain_host(key, spec).is_some_and(|own| own.0 == *host);
        let hint = match nearest(host, hosts_of(spec)) {
            _ if is_own => {
                format!("it is the app's own host, which `nodectl app set public=false -a {key}` removes")
            }
            Some(suggestion) => format!("did you mean {suggestion}?"),
            None => "see `nodectl domain ls`".to_owned(),
        };
        return Err(Fault::NotFound(format!("app {key} has no route for {host}: {hint}")));
    }

    if was_restricted && !is_restricted(spec) {
        return Err(Fault::Conflict(format!(
            "this would open app {key} to everyone, because its own host takes its access restrictions from \
             these routes: add the next domain first, or remove the restrictions with `nodectl app unset`"
        )));
    }
    Ok(())
}

/// Whether a route restricts access, and with it the app's own host.
pub(crate) fn is_restricted(spec: &AppSpec) -> bool {
    spec.routes.iter().any(|route| route.options.restricts_access())
}

impl Api {
    pub(super) async fn add_domains(&self, request: v1::DomainRequest) -> Result<v1::EditReply, Fault> {
        let key = app_key(&request.tenant, &request.app)?;
        if nodectl_forge::records::Preview::exists(&self.store.view().state, &key) {
            return Err(Fault::Conflict(format!("{key} is a preview, which has only its own host")));
        }
        let hosts = read_hosts(&request.hosts)?;
        let process =
            Some(&request.process).filter(|name| !name.is_empty()).map(|name| target::process_name(name));
        let new =
            NewDomains { hosts: hosts.clone(), process: process.transpose()?, tls: read_tls(&request.tls)? };
        let is_tls_chosen = new.tls.is_some();
        let edited =
            self.edit_app(&key, &Change::AddDomains(new), request.options.unwrap_or_default()).await?;

        let state = self.store.view().state;
        let mut reply = edited.reply;
        let added = hosts.iter().map(String::as_str).collect();
        reply.domains = views(&self.ingress_report(&state), &key, &edited.spec, &added);
        self.check_names(&state, &key.tenant, &mut reply.domains).await;

        if let Some(project) = crate::public::projects::record::project_of(&state, &key)
            && let Ok(Some(record)) = self.current_record(&state, &project)
            && !record.template.is_empty()
            && !hosts.contains(&record.host)
            && let Some(host) = hosts.iter().find(|host| !host.starts_with('*'))
        {
            let command = format!("nodectl project set {} --host {host}", project.app);
            reply.notes.push(format!(
                "warning: the template's variables keep their URL; `{command}` changes its first URL"
            ));
        }
        for domain in &reply.domains {
            let host = &domain.host;
            if domain.tls == "off" && !is_tls_chosen {
                reply
                    .notes
                    .push(format!("{host} is served without HTTPS: see --tls in `nodectl help domain add`"));
            }
            if domain.certificate == "missing" {
                reply.notes.push(format!(
                    "warning: {host} has no certificate: upload one with `nodectl ingress cert add`"
                ));
            }
            reply.notes.extend((!domain.advice.is_empty()).then(|| format!("warning: {}", domain.advice)));
        }
        Ok(reply)
    }

    pub(super) async fn remove_domains(&self, request: v1::DomainRequest) -> Result<v1::EditReply, Fault> {
        let key = app_key(&request.tenant, &request.app)?;
        let hosts = read_hosts(&request.hosts)?;
        let change = Change::RemoveDomains(hosts.clone());
        let mut edited = self.edit_app(&key, &change, request.options.unwrap_or_default()).await?;

        let removed = |host: String| v1::DomainView { host, app: key.app.to_string(), ..Default::default() };
        edited.reply.domains = hosts.into_iter().map(removed).collect();
        Ok(edited.reply)
    }

    pub(super) async fn domains(
        &self,
        request: v1::ListDomainsRequest,
    ) -> Result<v1::ListDomainsReply, Fault> {
        let tenant = tenant(&request.tenant)?;
        let state = self.view(false).await?.state;
        let apps = match request.app.as_str() {
            "" => target::visible_apps(&state, &tenant).collect(),
            name => vec![target::app(&state, &tenant, &target::app_name(name)?)?],
        };

        let wanted: BTreeSet<&str> = request.hosts.iter().map(String::as_str).collect();
        let mut domains = Vec::new();
        let ingress = self.ingress_report(&state);
        for app in apps {
            let Some(release) = target::base_of(&state, app) else { continue };
            domains.extend(views(&ingress, &app.key, &release.spec, &wanted));
        }
        if request.check_dns {
            self.check_names(&state, &tenant, &mut domains).await;
        }
        Ok(v1::ListDomainsReply { domains })
    }
}

/// The host in an address as people paste it: `https://Bücher.example/cart` is `xn--bcher-kva.example`.
pub(crate) fn read_host(written: &str) -> Result<String, Fault> {
    let text = written.trim().trim_matches(['<', '>', '"', '\'', ',']);
    let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
    let (wildcard, rest) = rest.strip_prefix("*.").map_or(("", rest), |rest| ("*.", rest));

    let is_plausible = text.len() <= WRITTEN_BYTES_MAX
        && ["http", "https"].contains(&scheme.to_ascii_lowercase().as_str())
        && !rest.contains(char::is_whitespace);
    let url = reqwest::Url::parse(&format!("http://{rest}")).ok().filter(|_| is_plausible);
    // A name before an `@` is more likely an email address than a login.
    let url = url.filter(|url| url.username().is_empty() || text.contains("://"));
    match url.as_ref().and_then(|url| url.host_str()).filter(|host| !host.starts_with('[')) {
        Some(host) => Ok(check_host(&format!("{wildcard}{host}"))?),
        None => {
            let shown: String = text.chars().take(100).collect();
            Err(Fault::Invalid(format!(
                "{shown:?} is not a domain: write a host name such as shop.example.com"
            )))
        }
    }
}

fn read_hosts(written: &[String]) -> Result<Vec<String>, Fault> {
    let written: Vec<&str> = written.iter().flat_map(|list| split_hosts(list)).collect();
    check_count(written.len(), "a domain, such as shop.example.com")?;
    let hosts: BTreeSet<String> = written.into_iter().map(read_host).collect::<Result<_, _>>()?;
    Ok(hosts.into_iter().collect())
}

/// `a.example,b.example`. After a slash, a comma may belong to a path.
fn split_hosts(list: &str) -> Vec<&str> {
    if list.contains('/') {
        vec![list]
    } else {
        list.split(',').filter(|host| !host.trim().is_empty()).collect()
    }
}

fn read_tls(text: &str) -> Result<Option<TlsMode>, Fault> {
    match TLS_MODES.iter().find(|(name, _)| *name == text) {
        None if !text.is_empty() => {
            Err(Fault::Invalid(format!("tls must be auto, manual or off; it is {text:?}")))
        }
        found => Ok(found.map(|(_, mode)| *mode)),
    }
}

fn hosts_of(spec: &AppSpec) -> BTreeSet<&str> {
    spec.routes.iter().filter_map(|route| route.host.as_deref()).collect()
}

/// `None` if the app has no route for `host`.
fn tls_of(spec: &AppSpec, host: &str) -> Option<TlsMode> {
    spec.routes
        .iter()
        .filter(|route| route.host.as_deref() == Some(host))
        .map(|route| route.options.tls)
        .max()
}

/// The app's domains among `wanted`, or all if that is empty, ordered by host.
fn views(
    ingress: &IngressReport<'_>,
    key: &AppKey,
    spec: &AppSpec,
    wanted: &BTreeSet<&str>,
) -> Vec<v1::DomainView> {
    let mut routes_by_host = BTreeMap::<&str, Vec<_>>::new();
    for route in &spec.routes {
        if let Some(host) = route.host.as_deref().filter(|host| wanted.is_empty() || wanted.contains(host)) {
            routes_by_host.entry(host).or_default().push(route);
        }
    }
    if routes_by_host.is_empty() {
        return Vec::new();
    }

    let urls = ingress.urls(key, spec);
    let mut first_urls = BTreeMap::new();
    for url in &urls {
        first_urls.entry(url.split(['/', ':']).nth(3)).or_insert(url);
    }

    let mut views = Vec::new();
    for (host, routes) in routes_by_host {
        let forwarding = routes.iter().filter(|route| route.options.redirect.is_none());
        let processes: BTreeSet<String> = forwarding.map(|route| route.process.to_string()).collect();
        let tls = routes.iter().map(|route| route.options.tls).max().unwrap_or_default();
        views.push(v1::DomainView {
            host: host.to_owned(),
            app: key.app.to_string(),
            url: first_urls.remove(&Some(host)).cloned().unwrap_or_default(),
            processes: processes.into_iter().collect(),
            tls: TLS_MODES.iter().find(|(_, mode)| *mode == tls).map_or("", |(name, _)| *name).to_owned(),
            certificate: ingress.certificate_status(&key.tenant, host, tls).to_owned(),
            ..Default::default()
        });
    }
    views
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_read_as_people_paste_them() {
        for (written, host) in [
            (" Shop.Example.COM. ", "shop.example.com"),
            ("HTTPS://shop.example.com:8443/cart?a=1,2#top", "shop.example.com"),
            ("https://ann:password@shop.example.com", "shop.example.com"),
            ("<https://shop.example.com>", "shop.example.com"),
            ("shop.example.com/", "shop.example.com"),
            ("*.example.com", "*.example.com"),
            ("Bücher.example", "xn--bcher-kva.example"),
        ] {
            assert_eq!(read_host(written).as_deref(), Ok(host), "{written}");
        }

        for written in [
            "",
            "ann@example.com",
            "a b.example",
            "a_b.example",
            "ftp://a.example",
            "db.internal",
            "a.*.example",
        ] {
            assert!(read_host(written).is_err(), "{written}");
        }
    }
}
