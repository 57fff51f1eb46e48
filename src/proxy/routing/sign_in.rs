//! Routes that require sign-in: checks the session cookie, sends a browser without one to the dashboard's host,
//! and tells the app about the user. `model::sign_in::edge` shows the messages.

use super::forwarded::Origin;
use crate::http::headers::is_spelling_of;
use crate::http::pages::Problem;
use crate::worker::Worker;
use http::header::UPGRADE;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use nodectl_base::clock;
use nodectl_model::routes::Rule;
use nodectl_model::routes::matcher::{RequestFacts, host_matches};
use nodectl_model::routes::options::SignIn;
use nodectl_model::sign_in::edge::{
    AppRequest, AppSession, AppTicket, DashboardEdge, OTHER_ACCOUNT, REQUEST_PATH, SIGN_OUT_PATH, SignInEdge,
    TICKET_PATH,
};
use nodectl_model::sign_in::signed::{cookie, host_cookie};
use nodectl_model::sign_in::{EMAIL_GROUP, Omissions, Profile};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use std::time::Duration;

const USER: &str = "x-nodectl-user";
const NAME: &str = "x-nodectl-name";
const EMAIL: &str = "x-nodectl-email";
const GROUPS: &str = "x-nodectl-groups";

const SESSION_COOKIE: &str = "__Host-nodectl-app";
/// A random value. A ticket works only in the browser that has it.
const BROWSER_COOKIE: &str = "__Host-nodectl-browser";
/// Apps link to this path on their own host.
const APP_SIGN_OUT_PATH: &str = "/.well-known/nodectl/sign-out";

/// The time to sign in at the provider.
const REQUEST_SECONDS: u64 = 30 * 60;
/// The target travels in a cookie, which holds 4 KB.
const TARGET_BYTES_MAX: usize = 2000;
/// Many servers refuse a header line of 8 KB.
const GROUPS_BYTES_MAX: usize = 4096;
/// A new user can arrive before the node has told its proxy about them.
const NEW_USER_POLLS: u32 = 60;
const NEW_USER_POLL_INTERVAL: Duration = Duration::from_millis(50);
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b',');

const NO_PROVIDER: Problem = Problem::Notice {
    status: StatusCode::SERVICE_UNAVAILABLE,
    html: "This page requires sign-in, but the cluster has no identity provider (see nodectl user oidc set).",
};
const UNKNOWN_HOST: Problem = Problem::Notice {
    status: StatusCode::FORBIDDEN,
    html: "This page requires sign-in, which works only on the app's own host names.",
};
const NOT_SIGNED_IN: Problem = Problem::Notice {
    status: StatusCode::UNAUTHORIZED,
    html: "You are not signed in. Open this site in a browser, or reload it.",
};
const INVALID_TICKET: Problem = Problem::Notice {
    status: StatusCode::FORBIDDEN,
    html: "This sign-in has expired, or was started in another browser or without cookies. \
        <a href=\"/\">Try again</a>.",
};

/// The headers that describe a request's user. They wait in its extensions until the client's are removed.
#[derive(Clone, Debug)]
pub struct Identity(HeaderMap);

/// Whether an app could take the header for one that describes the user.
pub fn is_identity_header(name: &[u8]) -> bool {
    name.get(2) == Some(&b'n') && [USER, NAME, EMAIL, GROUPS].iter().any(|own| is_spelling_of(name, own))
}

/// Whether browsers may send session cookies with the requests of `rule`, if routes for `hosts` set them.
pub fn receives_cookies(rule: &Rule, hosts: &[&str]) -> bool {
    rule.options.sign_in.is_some() || hosts.iter().any(|host| host_matches(rule.host.as_deref(), host))
}

/// Identifies the user of a request for `rule`, which has `required`.
///
/// # Errors
/// The redirect that starts a sign-in, or a refusal.
pub fn check(
    dashboard: Option<&DashboardEdge>,
    (rule, required): (&Rule, &SignIn),
    request: &RequestFacts<'_>,
    origin: Origin,
    now_ms: u64,
) -> Result<Identity, Problem> {
    let (dashboard, sign_in) = provider(dashboard)?;
    // A route for any host would have tickets sent to a host that the client chose.
    if rule.host.as_deref() != Some(request.host) {
        return Err(UNKNOWN_HOST);
    }
    if !origin.is_https {
        let location = dashboard.address.url_on(request.host, &target(request));
        return Err(Problem::Redirect { status: StatusCode::TEMPORARY_REDIRECT, location });
    }

    let session = cookie(request.headers, SESSION_COOKIE)
        .and_then(|text| sign_in.key.verify::<AppSession>(text, now_ms))
        .filter(|session| session.host == request.host);
    let Some((profile, session)) = session.as_ref().and_then(|it| profile_of(sign_in, it)).zip(session)
    else {
        return Err(start(dashboard, sign_in, request, "", now_ms));
    };
    if required.groups.is_empty() || required.groups.iter().any(|group| profile.is_in(group)) {
        return Ok(identity(profile, required));
    }

    Err(match request.query.strip_suffix(OTHER_ACCOUNT) {
        Some(query) => {
            let request = RequestFacts { query: query.strip_suffix('&').unwrap_or(query), ..*request };
            start(dashboard, sign_in, &request, &format!("&{OTHER_ACCOUNT}"), now_ms)
        }
        None => refusal(required, &session.omissions, request.query),
    })
}

/// Names the omissions that concern this route.
fn refusal(required: &SignIn, omissions: &Omissions, query: &str) -> Problem {
    let reasons =
        [(true, &omissions.email), (false, &omissions.groups)].into_iter().filter(|(is_email, reason)| {
            !reason.is_empty()
                && required.groups.iter().any(|group| group.starts_with(EMAIL_GROUP) == *is_email)
        });
    let reasons: Vec<&str> = reasons.map(|(_, reason)| reason.as_str()).collect();

    let separator = if query.is_empty() { "" } else { "&" };
    Problem::NotInGroup(Box::new((reasons.join("; "), format!("?{query}{separator}{OTHER_ACCOUNT}"))))
}

/// Removes the proxy's cookies from a request for the app, and adds the user's headers.
pub fn edit_request(parts: &mut Parts) {
    super::own_cookies::remove(&mut parts.headers);
    if let Some(Identity(headers)) = parts.extensions.remove::<Identity>() {
        parts.headers.extend(headers);
    }
}

/// Whether [`answer`] handles this path, on any app's host.
pub fn is_own_path(path: &str) -> bool {
    path == TICKET_PATH || path == APP_SIGN_OUT_PATH
}

/// The response to a request for one of the proxy's own paths.
pub async fn answer(worker: &Worker, parts: &Parts, host: &str) -> Problem {
    let attempt = || answer_now(worker.edge().dashboard(), parts, host, clock::now().unix_ms);
    for _ in 0..NEW_USER_POLLS {
        if let Some(response) = attempt() {
            return response;
        }
        tokio::time::sleep(NEW_USER_POLL_INTERVAL).await;
    }

    INVALID_TICKET
}

/// `None` if the ticket is valid but its user is not known.
fn answer_now(dashboard: Option<&DashboardEdge>, parts: &Parts, host: &str, now_ms: u64) -> Option<Problem> {
    let (dashboard, sign_in) = match provider(dashboard) {
        Ok(found) => found,
        Err(problem) => return Some(problem),
    };
    if parts.uri.path() == APP_SIGN_OUT_PATH {
        return Some(redirect(dashboard.address.url(SIGN_OUT_PATH), host_cookie(SESSION_COOKIE, "", 0)));
    }

    let browser = cookie(&parts.headers, BROWSER_COOKIE).map(fingerprint);
    let ticket = parts.uri.query().and_then(|query| query.strip_prefix("ticket="));
    let ticket = ticket
        .and_then(|text| sign_in.key.verify::<AppTicket>(text, now_ms))
        .filter(|ticket| ticket.session.host == host && browser.as_ref() == Some(&ticket.request.browser));
    let Some(AppTicket { request, session }) = ticket else { return Some(INVALID_TICKET) };
    profile_of(sign_in, &session)?;

    let age_seconds = session.expires_at_ms.saturating_sub(now_ms) / 1000;
    let cookie = host_cookie(SESSION_COOKIE, &sign_in.key.sign(&session), age_seconds);
    // The URL is absolute, so that a target such as `//other.example` stays a path.
    Some(redirect(dashboard.address.url_on(host, &request.target), cookie))
}

fn provider(dashboard: Option<&DashboardEdge>) -> Result<(&DashboardEdge, &SignInEdge), Problem> {
    dashboard.and_then(|dashboard| Some((dashboard, dashboard.sign_in.as_ref()?))).ok_or(NO_PROVIDER)
}

fn profile_of<'a>(sign_in: &'a SignInEdge, session: &AppSession) -> Option<&'a Profile> {
    let user = sign_in.users.get(&session.login)?;
    (!user.ended_sessions.contains(&session.expires_at_ms)).then_some(&user.profile)
}

/// Redirects a page to the dashboard's host. A script could not follow there, and a form would lose its body.
/// `parameters` are added to the query of the redirect.
fn start(
    dashboard: &DashboardEdge,
    sign_in: &SignInEdge,
    request: &RequestFacts<'_>,
    parameters: &str,
    now_ms: u64,
) -> Problem {
    let is_page = matches!(request.method, "GET" | "HEAD")
        && request.headers.get("sec-fetch-mode").is_none_or(|mode| mode == "navigate")
        && !request.headers.contains_key(UPGRADE);
    if !is_page {
        return NOT_SIGNED_IN;
    }

    // Several tabs may sign in at once.
    let known = cookie(request.headers, BROWSER_COOKIE).filter(|value| value.len() == 32);
    let browser = known.map_or_else(|| hex::encode(clock::random_bytes::<16>()), str::to_owned);
    let signed = sign_in.key.sign(&AppRequest {
        host: request.host.to_owned(),
        target: Some(target(request)).filter(|it| it.len() <= TARGET_BYTES_MAX).unwrap_or_else(|| "/".into()),
        browser: fingerprint(&browser),
        expires_at_ms: now_ms + REQUEST_SECONDS * 1000,
    });

    let location = dashboard.address.url(&format!("{REQUEST_PATH}?request={signed}{parameters}"));
    redirect(location, host_cookie(BROWSER_COOKIE, &browser, REQUEST_SECONDS))
}

fn target(request: &RequestFacts<'_>) -> String {
    let path = if request.raw_path.starts_with('/') { request.raw_path } else { "/" };
    let separator = if request.query.is_empty() { "" } else { "?" };
    format!("{path}{separator}{}", request.query)
}

fn fingerprint(browser: &str) -> String {
    hex::encode(&blake3::hash(browser.as_bytes()).as_bytes()[..16])
}

fn redirect(location: String, cookie: String) -> Problem {
    Problem::RedirectWithCookie(Box::new((location, cookie)))
}

fn identity(profile: &Profile, required: &SignIn) -> Identity {
    let list = |is_listed: &dyn Fn(&String) -> bool| {
        profile
            .groups
            .iter()
            .filter(|group| is_listed(group))
            .map(|group| escape(group))
            .collect::<Vec<_>>()
            .join(",")
    };
    let mut groups = list(&|_| true);
    if groups.len() > GROUPS_BYTES_MAX {
        groups = list(&|group| required.groups.contains(group));
    }

    let email = profile.email.as_deref().map(escape).unwrap_or_default();
    let values =
        [(USER, escape(&profile.subject)), (NAME, escape(&profile.name)), (EMAIL, email), (GROUPS, groups)];
    let headers = values.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| {
        (HeaderName::from_static(name), HeaderValue::try_from(value).expect("escaped text is visible ASCII"))
    });
    Identity(headers.collect())
}

/// Different texts stay different, even after a parser has trimmed spaces.
fn escape(text: &str) -> String {
    let escaped = utf8_percent_encode(text, ESCAPED).to_string();
    if text.starts_with(' ') || text.ends_with(' ') { escaped.replace(' ', "%20") } else { escaped }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::header::COOKIE;
    use nodectl_model::ids::{AppKey, AppName, ProcessKey, ProcessName, TenantName};
    use nodectl_model::ingress::dashboard::DashboardAddress;
    use nodectl_model::sign_in::edge::EdgeUser;
    use nodectl_model::sign_in::signed::Key;

    const EXPIRY_MS: u64 = 5000;

    fn dashboard() -> DashboardEdge {
        let groups = ["staff".to_owned(), "a,é".to_owned()].into();
        let profile = Profile { subject: "s1".into(), name: "ann".into(), groups, ..Profile::default() };
        let users = [("1".to_owned(), EdgeUser { profile, ended_sessions: vec![4000] })].into();
        let sign_in = Some(SignInEdge { key: Key([7; 32]), users });
        DashboardEdge { address: DashboardAddress::parse("dash.test"), servers: Vec::new(), sign_in }
    }

    fn request(target: &str, cookies: &str) -> Parts {
        http::Request::get(target).header(COOKIE, cookies).body(()).unwrap().into_parts().0
    }

    fn session(login: &str, host: &str, expires_at_ms: u64) -> AppSession {
        AppSession { login: login.into(), host: host.into(), expires_at_ms, omissions: Omissions::default() }
    }

    fn visit(
        dashboard: Option<&DashboardEdge>,
        route_host: Option<&str>,
        groups: &[&str],
        parts: &Parts,
    ) -> Result<Identity, Problem> {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("wiki").unwrap() };
        let to = ProcessKey { app, process: ProcessName::new("web").unwrap() };
        let rule =
            Rule { host: route_host.map(str::to_owned), path: "/".into(), to, options: Default::default() };
        let required = SignIn { groups: groups.iter().map(|group| (*group).to_owned()).collect() };

        let facts = RequestFacts {
            host: "wiki.test",
            method: "GET",
            raw_path: parts.uri.path(),
            path: parts.uri.path().as_bytes(),
            query: parts.uri.query().unwrap_or_default(),
            headers: &parts.headers,
        };
        check(
            dashboard,
            (&rule, &required),
            &facts,
            Origin { ip: [192, 0, 2, 1].into(), is_https: true },
            1000,
        )
    }

    #[test]
    fn session_needs_its_host_its_user_and_a_group() {
        let dashboard = dashboard();
        let status = |session: AppSession, groups: &[&str]| {
            let parts = request("/", &format!("{SESSION_COOKIE}={}", Key([7; 32]).sign(&session)));
            let result = visit(Some(&dashboard), Some("wiki.test"), groups, &parts);
            result.map_or_else(|problem| problem.status().as_u16(), |_| 200)
        };

        assert_eq!(status(session("1", "wiki.test", EXPIRY_MS), &[]), 200);
        assert_eq!(status(session("1", "wiki.test", EXPIRY_MS), &["ops", "staff"]), 200);
        assert_eq!(status(session("1", "wiki.test", EXPIRY_MS), &["ops"]), 403);
        assert_eq!(status(session("1", "blog.test", EXPIRY_MS), &[]), 302);
        assert_eq!(status(session("removed", "wiki.test", EXPIRY_MS), &[]), 302);
        assert_eq!(status(session("1", "wiki.test", 4000), &[]), 302, "signed out");
        assert_eq!(status(session("1", "wiki.test", 1000), &[]), 302, "expired");
    }

    #[test]
    fn refused_user_learns_why_and_is_offered_another_account() {
        let omissions = Omissions { email: "no flag".into(), groups: "too many".into() };
        let session = Key([7; 32]).sign(&AppSession { omissions, ..session("1", "wiki.test", EXPIRY_MS) });
        let refusal = |target: &str, group: &str| {
            let parts = request(target, &format!("{SESSION_COOKIE}={session}"));
            visit(Some(&dashboard()), Some("wiki.test"), &[group], &parts).unwrap_err()
        };
        let page = |reason: &str, link: &str| Problem::NotInGroup(Box::new((reason.into(), link.into())));

        assert_eq!(refusal("/", "email:ann@corp.test"), page("no flag", "?nodectl-account=other"));
        assert_eq!(refusal("/a?b=c", "ops"), page("too many", "?b=c&nodectl-account=other"));

        let followed = refusal("/a?b=c&nodectl-account=other", "ops");
        let Problem::RedirectWithCookie(started) = followed else { panic!("{followed:?}") };
        let signed =
            started.0.split_once("?request=").unwrap().1.strip_suffix("&nodectl-account=other").unwrap();
        assert_eq!(Key([7; 32]).verify::<AppRequest>(signed, 1000).unwrap().target, "/a?b=c");
    }

    #[test]
    fn route_is_closed_without_a_provider_or_a_host_of_its_own() {
        let parts = request("/", "");

        assert_eq!(visit(None, Some("wiki.test"), &[], &parts).unwrap_err(), NO_PROVIDER);
        assert_eq!(visit(Some(&dashboard()), None, &[], &parts).unwrap_err(), UNKNOWN_HOST);
    }

    #[test]
    fn ticket_works_only_in_its_browser_and_returns_to_its_host() {
        let dashboard = dashboard();
        let started = visit(Some(&dashboard), Some("wiki.test"), &[], &request("//other.test/x", ""));
        let Err(Problem::RedirectWithCookie(started)) = started else { panic!("{started:?}") };
        let signed = started.0.strip_prefix("https://dash.test/ui/sign-in/app?request=").unwrap();
        let ticket = AppTicket {
            request: Key([7; 32]).verify(signed, 1000).unwrap(),
            session: session("1", "wiki.test", EXPIRY_MS),
        };
        let target = format!("{TICKET_PATH}?ticket={}", Key([7; 32]).sign(&ticket));
        let browser = started.1.split(';').next().unwrap();
        let redeem = |host, cookies| answer_now(Some(&dashboard), &request(&target, cookies), host, 1000);

        assert_eq!(redeem("wiki.test", ""), Some(INVALID_TICKET));
        assert_eq!(redeem("blog.test", browser), Some(INVALID_TICKET));
        let Some(Problem::RedirectWithCookie(done)) = redeem("wiki.test", browser) else { panic!("refused") };
        assert_eq!(done.0, "https://wiki.test//other.test/x");
    }

    #[test]
    fn app_gets_the_identity_and_its_own_cookies_only() {
        let dashboard = dashboard();
        let session = Key([7; 32]).sign(&session("1", "wiki.test", EXPIRY_MS));
        let mut parts = request("/", &format!("a=1; {SESSION_COOKIE}={session};{BROWSER_COOKIE}=x; b=2"));

        let identity = visit(Some(&dashboard), Some("wiki.test"), &[], &parts).unwrap();
        parts.extensions.insert(identity);
        edit_request(&mut parts);

        assert_eq!(parts.headers[COOKIE], "a=1; b=2");
        assert_eq!(parts.headers[USER], "s1");
        assert_eq!(parts.headers[GROUPS], "a%2C%C3%A9,staff");
        assert!(!parts.headers.contains_key(EMAIL));
    }

    #[test]
    fn identity_headers_are_known_in_every_spelling() {
        for name in ["x-nodectl-user", "x_nodectl_groups", "x.nodectl~email", "x-nodectl_name"] {
            assert!(is_identity_header(name.as_bytes()), "{name}");
        }
        assert!(!is_identity_header(b"x-nodectl-users") && !is_identity_header(b"x"));
    }
}
