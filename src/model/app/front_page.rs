//! The request of the default health check: a visitor's `GET /`. Start at [`FrontPage::of`].
//!
//! Nothing says that `/` must work, so a release is only compared with the one that it replaces. A process has a
//! *baseline* if the old release served the page before the deploy. Where `/` says little, as in an API, the page is
//! a path that visitors often request. See docs/design/0009.

use super::{AppSpec, Check};
use crate::ClusterState;
use crate::ids::{AppKey, ProcessName};
use crate::manifest::protocol_of;
use crate::project::routing::rules;
use crate::reason::{Message, Reason, Reasons};
use crate::routes::Rule;
use crate::routes::options::{Protocol, TlsMode};
use crate::tenant::hosts::LOCALHOST;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The limit of a request that a server makes.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The status of a maintenance page, and of many apps that are still starting.
pub const UNAVAILABLE: PageOutcome = PageOutcome::Status(503);
const PATH_BYTES_MAX: usize = 200;
const TOKEN_BYTES_MIN: usize = 16;

/// For each process with a baseline, the page that its new instances must serve.
pub type Baselines = BTreeMap<ProcessName, FrontPage>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrontPage {
    pub host: String,
    pub is_https: bool,
    pub path: String,
    /// The old release did not answer 400, so a release that answers 400 to everything fails.
    pub was_accepted: bool,
    /// More paths that the old release often served. Only the watch requests them.
    pub other_paths: Vec<String>,
    /// Lower-case names. They replace the usual forwarding headers in one request, and are not stored.
    pub headers: BTreeMap<String, String>,
}

/// The end of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageOutcome {
    Status(u16),
    /// The app sent something other than an HTTP/1 response.
    NotHttp,
    /// The connection was refused, or closed without a byte.
    Closed,
    Silent,
    /// The app answered 400, also for a path that does not exist. See [`FrontPage::was_accepted`].
    Rejected,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageReply {
    pub outcome: PageOutcome,
    /// The instance's last log lines, if the outcome is an error.
    pub log_tail: Vec<String>,
    /// The status of the instance's latest response to a health check's `GET /`.
    pub last_status: Option<u16>,
}

impl FrontPage {
    /// `GET /` at `host`.
    pub fn new(host: &str, is_https: bool) -> Self {
        Self {
            host: host.to_owned(),
            is_https,
            path: "/".into(),
            was_accepted: false,
            other_paths: Vec::new(),
            headers: BTreeMap::new(),
        }
    }

    /// The same request for another path.
    pub fn at(&self, path: &str) -> Self {
        Self { path: path.to_owned(), other_paths: Vec::new(), ..self.clone() }
    }

    /// The requests for its own path and for the others.
    pub fn each_path(&self) -> Vec<Self> {
        std::iter::once(&self.path).chain(&self.other_paths).map(|path| self.at(path)).collect()
    }

    /// `GET / answered 500`.
    pub fn describe(&self, outcome: PageOutcome) -> String {
        format!("GET {} {outcome}", self.path)
    }

    /// The message of a new instance that waits for this page.
    pub fn waiting_message(&self, outcome: PageOutcome) -> Message {
        let request = self.describe(outcome);
        let mut message = match outcome.is_starting() {
            true => Message::new(Reason::PageStarting, format!("still starting: {request}")),
            false => Message::new(Reason::PageFails, format!("its front page fails: {request}")),
        };
        if let Some(status) = outcome.status() {
            message = message.with_status(status);
        }
        message
            .with_if(outcome == PageOutcome::Silent, Reason::PageSilent)
            .with_if(outcome == UNAVAILABLE, Reason::PageUnavailable)
    }

    /// The page of a process. `None` if the process has a check of its own, or if no anonymous visitor can send it
    /// this request. [`ClusterState::front_page`] also knows the cluster's domain.
    pub fn of(key: &AppKey, spec: &AppSpec, name: &ProcessName) -> Option<Self> {
        Self::with_domain(key, spec, name, Vec::new())
    }

    fn with_domain(key: &AppKey, spec: &AppSpec, name: &ProcessName, domain: Vec<Rule>) -> Option<Self> {
        let process = spec.processes.get(name)?;
        let port = process.port?;
        let health = &process.health;
        let has_own_check =
            health.check != Check::Tcp || health.only_connects || health.target.port.is_some();
        let is_tcp = protocol_of(port).is_some()
            || spec.tcp.iter().any(|it| it.process == *name && it.target_port.is_none_or(|it| it == port));
        let is_routed = spec.routes.iter().any(|route| route.process == *name);
        if has_own_check || (is_tcp && !is_routed) || process.is_database_server() {
            return None;
        }

        // Frameworks reject hosts that they do not serve, so the most public one comes first.
        let mut hosts: Vec<_> = spec.routes.iter().filter_map(|route| route.host.clone()).map(Some).collect();
        hosts.sort_by_key(|host| host.as_ref().is_some_and(|host| host.starts_with('*')));
        hosts.extend(domain.first().map(|rule| rule.host.clone()));
        hosts.extend([Some(key.default_host(LOCALHOST)), None]);

        let rules = [rules(key, spec), domain].concat();
        hosts.into_iter().find_map(|host| {
            let mut of_root = rules.iter().filter(|rule| rule.host == host && rule.path == "/");
            let rule =
                of_root.find(|rule| !rule.options.has_conditions() || rule.options.restricts_access())?;
            let host = host.as_deref().unwrap_or(LOCALHOST).replace('*', "health");
            (rule.to.process == *name && forwards_unchanged(rule, port))
                .then(|| Self::new(&host, rule.options.tls != TlsMode::Off))
        })
    }
}

/// Whether `path` may take the place of `/` in the page of a process. It must have no query or token, one spelling,
/// and no route may treat it differently: the request bypasses the proxy.
pub fn is_open_path(key: &AppKey, spec: &AppSpec, name: &ProcessName, path: &str) -> bool {
    let Some(port) = spec.processes.get(name).and_then(|process| process.port) else { return false };
    let is_plain = path.starts_with('/')
        && path.len() <= PATH_BYTES_MAX
        && path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte))
        && !path.contains("//")
        && !path.contains("/.")
        && !path.split('/').any(may_be_token);

    let path = path.to_ascii_lowercase();
    let applies = |rule: &&Rule| rule.path != "/" && path.starts_with(&rule.path.to_ascii_lowercase());
    let is_open = |rule: &Rule| rule.to.process == *name && forwards_unchanged(rule, port);
    is_plain && rules(key, spec).iter().filter(applies).all(is_open)
}

/// Feeds and webhooks have their credential in the path.
fn may_be_token(segment: &str) -> bool {
    segment.len() >= TOKEN_BYTES_MIN
        && segment.bytes().any(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
}

/// Whether the rule passes everybody's request to `port`, as it is and over HTTP/1.
fn forwards_unchanged(rule: &Rule, port: u16) -> bool {
    let options = &rule.options;
    !options.restricts_access()
        && options.redirect.is_none()
        && options.maintenance.is_none()
        && options.rewrite.is_none()
        && options.request_headers.is_empty()
        && options.protocol != Protocol::H2c
        && options.target_port.is_none_or(|target| target == port)
}

impl ClusterState {
    pub fn front_page(&self, key: &AppKey, spec: &AppSpec, process: &ProcessName) -> Option<FrontPage> {
        FrontPage::with_domain(key, spec, process, self.domain_rules(key, spec))
    }
}

impl PageOutcome {
    pub fn status(self) -> Option<u16> {
        match self {
            Self::Status(status) => Some(status),
            Self::Rejected => Some(400),
            Self::NotHttp | Self::Closed | Self::Silent => None,
        }
    }

    pub fn serves(self) -> bool {
        matches!(self, Self::Status(..500))
    }

    /// Whether the page has certainly failed. Silence may only be load, and other bytes may be gRPC.
    pub fn is_error(self) -> bool {
        matches!(self, Self::Status(500..) | Self::Closed | Self::Rejected)
    }

    /// Whether it is usual for a server that listens before its app has loaded.
    pub fn is_starting(self) -> bool {
        matches!(self, Self::Status(502..=504) | Self::Closed | Self::Silent)
    }
}

impl fmt::Display for PageOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "answered {status}"),
            Self::NotHttp => f.write_str("got a response that is not HTTP/1"),
            Self::Closed => f.write_str("was closed without a response"),
            Self::Silent => f.write_str("has no response"),
            Self::Rejected => f.write_str("answered 400, as did another path"),
        }
    }
}

/// Names the setting that turns the requests off.
pub fn advice(process: &ProcessName) -> String {
    format!("if that is intended, set health = {{ tcp = true }} in [process.{process}]")
}

/// The end of a message about a new release that responds with errors. `nodectl run` cannot migrate for it, because
/// it runs the release that serves.
pub fn migration_advice(spec: &AppSpec) -> &'static str {
    match spec.release_command() {
        Some(_) => "",
        None => "; if it needs a migration first, set release_command in [deploy]",
    }
}

/// The way forward for a new instance that may be showing a maintenance page. The rollout still waits.
pub fn maintenance_advice(app: &str, process: &str, reasons: Reasons) -> Option<String> {
    reasons.has(Reason::PageUnavailable).then(|| {
        format!(
            "if that is a maintenance page, turn this check off with `nodectl app set {process}.health.tcp=true --force -a {app}`"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{AppName, TenantName};

    #[test]
    fn page_is_requested_only_where_an_anonymous_visitor_can() {
        let key = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let web = ProcessName::new("web").unwrap();
        let local = Some(("shop.localhost", false));
        for (port, rest, expected) in [
            (80, "", local),
            (80, "health = { grace = '2m' }", local),
            (80, "health = { tcp = true }", None),
            (80, "health = { port = 81 }", None),
            (80, "health = '/up'", None),
            (6379, "", None),
            (80, "public = false", None),
            (80, "[[tcp]]\nprocess = 'web'\nport = 7000", None),
            (80, "[[route]]\nhost = 'a.example.com'\ntls = 'auto'", Some(("a.example.com", true))),
            (80, "[[route]]\nhost = '*.a.test'", Some(("health.a.test", false))),
            (80, "[[route]]\nhost = 'a.test'\npath = '/api'", local),
            (80, "[[route]]\nhost = 'a.test'\nredirect = 'https://b.test/'", local),
            (80, "[[route]]\nhost = 'a.test'\nallow = ['10.0.0.0/8']", None),
            (80, "[[route]]\npath = '/'\nallow = ['10.0.0.0/8']", None),
            (80, "[[route]]\nhost = 'a.test'\nprotocol = 'h2c'", None),
        ] {
            let text = format!("app = 'shop'\n[process.web]\nport = {port}\n{rest}");
            let page = FrontPage::of(&key, &crate::manifest::parse("f", &text).unwrap().spec, &web);
            assert_eq!(page.as_ref().map(|page| (page.host.as_str(), page.is_https)), expected, "{text}");
        }
    }

    #[test]
    fn other_path_is_requested_only_if_it_is_plain_and_unprotected() {
        let key = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
        let web = ProcessName::new("web").unwrap();
        let text = "app = 'shop'\n[process.web]\nport = 80\n[[route]]\nhost = 'a.test'\n\
                    [[route]]\nhost = 'a.test'\npath = '/admin'\nallow = ['10.0.0.0/8']";
        let spec = crate::manifest::parse("f", text).unwrap().spec;

        assert!(is_open_path(&key, &spec, &web, "/api/v1/items.json"));
        for path in [
            "/admin",
            "/Admin/x",
            "//admin",
            "/x/../admin",
            "/%61dmin",
            "/a?key=1",
            "/a b",
            "*",
            "/feed/9f3c1a7be2d04c55.ics",
        ] {
            assert!(!is_open_path(&key, &spec, &web, path), "{path}");
        }
    }

    #[test]
    fn way_forward_is_offered_only_for_a_503() {
        let advice =
            |text| maintenance_advice("shop", "web", Reasons::decode(crate::reason::Topic::Health, text));
        assert_eq!(
            advice("still starting: GET / answered 503").unwrap(),
            "if that is a maintenance page, turn this check off with `nodectl app set web.health.tcp=true --force -a shop`"
        );
        assert_eq!(advice("still starting: GET / answered 502"), None);
        assert_eq!(advice("GET /up on port 80 answered 503"), None);
    }
}
