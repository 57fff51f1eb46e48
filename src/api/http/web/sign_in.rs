//! Sign-in at the identity provider, on the dashboard's host.
//!
//! ```text
//!   /ui/sign-in/start ─┐                                      ┌─► the dashboard, with a session
//!   /ui/sign-in/app ───┼─► provider ─► /ui/sign-in/callback ──┼─► the app's host, with a ticket
//!   /ui/sign-in/cli ───┘                                      └─► `nodectl login`, with a code for
//!                                                                 /ui/sign-in/certificate
//! ```
//! An attempt lives in a signed cookie, so any server can finish the one that another has started.

use super::logins::LoginCookie;
use super::sessions::TokenSessions;
use crate::http::query;
use crate::oidc::{self, Attempt, User};
use crate::{Api, Fault};
use data_encoding::{BASE64, BASE64URL_NOPAD};
use futures_util::future::BoxFuture;
use http::header::SET_COOKIE;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use nodectl_base::clock;
use nodectl_dashboard::sign_in::{self as pages, HOST_COOKIE, OwnHost};
use nodectl_dashboard::{PREFIX, Sessions};
use nodectl_model::ClusterState;
use nodectl_model::cluster::members::Operator;
use nodectl_model::cluster::services::Service;
use nodectl_model::command::Action;
use nodectl_model::ingress::dashboard::DashboardAddress;
use nodectl_model::sign_in::edge::{
    AppRequest, AppSession, AppTicket, KEY_PURPOSE, OTHER_ACCOUNT, REQUEST_PATH, TICKET_PATH,
};
use nodectl_model::sign_in::signed::{Key, Signed, cookie, cookies, host_cookie};
use nodectl_model::sign_in::{External, Omissions, PROVIDER};
use nodectl_model::tenant::change::TenantChange;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::body::Body;

pub(super) const START_PATH: &str = "/ui/sign-in/start";
pub(crate) const CALLBACK_PATH: &str = "/ui/sign-in/callback";
const CLI_PATH: &str = "/ui/sign-in/cli";
const CERTIFICATE_PATH: &str = "/ui/sign-in/certificate";

const METHOD: &str = "Dashboard/SignIn";
const CLI_METHOD: &str = "Dashboard/SignInCli";

/// Followed by the attempt's state, so that tabs do not disturb each other.
const FLOW_COOKIE: &str = "__Host-nodectl-flow-";
/// More unfinished attempts would make a browser's requests too large.
const FLOWS_MAX: usize = 8;
const FLOW_SECONDS: u64 = 30 * 60;
/// The provider's own session outlives a sign-out here, and would sign the same account in again unasked.
const SIGNED_OUT_COOKIE: &str = "__Host-nodectl-signed-out";
const SIGNED_OUT_SECONDS: u64 = 30 * 86_400;
const TICKET_MS: u64 = 60_000;
const CLI_CODE_MS: u64 = 5 * 60_000;
const NEXT_BYTES_MAX: usize = 1024;
const DISCOVERY_LIFETIME: Duration = Duration::from_secs(300);
/// Anyone can make a server call the provider.
const CONCURRENT_MAX: usize = 32;
const FORM_BYTES_MAX: usize = 8 << 10;
const FORM_TIMEOUT: Duration = Duration::from_secs(10);

/// An attempt to sign in.
#[derive(Serialize, Deserialize)]
struct Flow {
    state: String,
    nonce: String,
    verifier: String,
    /// The code must not go to a provider that was configured in the meantime.
    issuer: String,
    purpose: Purpose,
    expires_at_ms: u64,
}

#[derive(Serialize, Deserialize)]
enum Purpose {
    Dashboard {
        next: String,
    },
    App(AppRequest),
    /// `key` is the hash of the certificate request. Without a loopback port, the user copies the code.
    Cli {
        key: String,
        port: Option<u16>,
    },
}

/// Worth a certificate, but only for the key that started the sign-in.
#[derive(Serialize, Deserialize)]
struct CliCode {
    login: String,
    key: String,
    expires_at_ms: u64,
}

impl Signed for Flow {
    const PURPOSE: &'static str = "sign-in attempt";

    fn expires_at_ms(&self) -> u64 {
        self.expires_at_ms
    }
}

impl Signed for CliCode {
    const PURPOSE: &'static str = "command line code";

    fn expires_at_ms(&self) -> u64 {
        self.expires_at_ms
    }
}

impl Flow {
    fn attempt(&self, address: &DashboardAddress) -> Attempt<'_> {
        let redirect_uri = address.url(CALLBACK_PATH);
        Attempt { redirect_uri, state: &self.state, nonce: &self.nonce, verifier: &self.verifier }
    }
}

pub(super) struct SignIn {
    api: Api,
    /// With the version of the settings that it was made from, and its expiry.
    client: Mutex<Option<(u64, Instant, Arc<oidc::Client>)>>,
    calls: Semaphore,
}

/// The cluster's settings, for one request.
struct Site {
    state: ClusterState,
    address: DashboardAddress,
    key: Key,
    app_key: Key,
    now_ms: u64,
}

impl SignIn {
    pub fn new(api: Api) -> Self {
        Self { api, client: Mutex::default(), calls: Semaphore::new(CONCURRENT_MAX) }
    }

    pub fn handles(path: &str) -> bool {
        [START_PATH, CALLBACK_PATH, REQUEST_PATH, CLI_PATH, CERTIFICATE_PATH].contains(&path)
    }

    pub async fn handle(&self, request: &Parts, body: Body) -> Response<Body> {
        let path = request.uri.path();
        let result = match self.site(request) {
            Err(fault) => Err(fault),
            Ok(site) if path == CERTIFICATE_PATH => self.issue_certificate(&site, request, body).await,
            Ok(site) if path == CALLBACK_PATH => self.finish(&site, request).await,
            Ok(site) => self.start(&site, request).await,
        };

        result.unwrap_or_else(|fault| {
            let status = match fault {
                Fault::NotFound(_) => StatusCode::NOT_FOUND,
                Fault::Denied(_) => StatusCode::FORBIDDEN,
                Fault::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
                Fault::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
                _ => StatusCode::BAD_REQUEST,
            };

            let reason = fault.to_string();
            if path == CERTIFICATE_PATH {
                return pages::json_reply(status, &json!({"error": reason}));
            }
            if path == CALLBACK_PATH {
                self.api.record_failed_login(request, METHOD, &reason);
            }
            let refused = query(request, "state").filter(|_| status == StatusCode::FORBIDDEN);
            let link = refused.map(|state| format!("{START_PATH}?state={state}&{OTHER_ACCOUNT}"));
            pages::refusal(status, &reason, link.as_deref())
        })
    }

    fn site(&self, request: &Parts) -> Result<Site, Fault> {
        let state = self.api.store.view().state;
        let address = state.dashboard_address().filter(|_| state.setting(PROVIDER).is_some());
        let (address, key) = address.zip(self.api.session_key()).ok_or_else(no_provider)?;
        if request.extensions.get::<OwnHost>().is_none() {
            return Err(Fault::NotFound(format!("sign in at {}", address.url(PREFIX))));
        }

        let app_key = Key(*self.api.vault()?.at(&state).derive_key(KEY_PURPOSE));
        Ok(Site { state, address, key, app_key, now_ms: self.api.store.now().unix_ms })
    }

    /// Sends the browser to the provider, unless its session is enough for an app.
    async fn start(&self, site: &Site, request: &Parts) -> Result<Response<Body>, Fault> {
        let wants_other_account = request.uri.query().is_some_and(|query| query.ends_with(OTHER_ACCOUNT));
        let purpose = match flow_of(site, request) {
            Some(refused) => refused.purpose,
            None => purpose_of(site, request)?,
        };

        let (session, host) = pages::session_of(request);
        if let Purpose::App(app_request) = &purpose
            && !wants_other_account
            && let Some((login, expires_at_ms)) = self.api.login_of_session(session, host)
            && login.external.is_some()
        {
            let omissions = self.api.verify_signed::<LoginCookie>(session).map(|it| it.omissions);
            return Ok(return_to_app(
                site,
                app_request.clone(),
                &login,
                expires_at_ms,
                omissions.unwrap_or_default(),
            ));
        }

        let client = self.client(&site.state).await?;
        let flow = Flow {
            state: hex::encode(clock::random_bytes::<16>()),
            nonce: hex::encode(clock::random_bytes::<16>()),
            verifier: BASE64URL_NOPAD.encode(&clock::random_bytes::<32>()),
            issuer: client.provider.issuer.clone(),
            purpose,
            expires_at_ms: site.now_ms + FLOW_SECONDS * 1000,
        };

        let offers_other_account =
            wants_other_account || cookie(&request.headers, SIGNED_OUT_COOKIE).is_some();
        let mut response =
            pages::redirect(&client.authorization_url(&flow.attempt(&site.address), offers_other_account));
        // Browsers list the oldest cookie first.
        let names = cookies(&request.headers).map(|(name, _)| name);
        let earlier: Vec<&str> = names.filter(|name| name.starts_with(FLOW_COOKIE)).collect();
        for name in earlier.iter().rev().skip(FLOWS_MAX - 1) {
            set_cookie(&mut response, name, "", 0);
        }
        set_cookie(
            &mut response,
            &format!("{FLOW_COOKIE}{}", flow.state),
            &site.key.sign(&flow),
            FLOW_SECONDS,
        );

        Ok(response)
    }

    /// Handles the browser's return from the provider.
    async fn finish(&self, site: &Site, request: &Parts) -> Result<Response<Body>, Fault> {
        let flow = flow_of(site, request).ok_or_else(|| {
            Fault::Invalid("this sign-in has expired, or was started in another browser: start again".into())
        })?;

        let (login, expires_at_ms, omissions) = self.authenticate(site, request, &flow).await?;
        let id = format!("{:032x}", login.id);
        let (session, host) = pages::session_of(request);
        // A visit to an app must not replace the dashboard session of an invited user or a token.
        let opens_session = match flow.purpose {
            Purpose::Dashboard { .. } => true,
            Purpose::App(_) => match self.api.login_of_session(session, host) {
                Some((earlier, _)) => earlier.external.is_some(),
                None => TokenSessions::new(self.api.clone()).viewer(request, session, host).is_none(),
            },
            Purpose::Cli { .. } => false,
        };

        let has_role = login.rights(self.api.store.now()).is_some();
        let mut response = match flow.purpose {
            Purpose::App(app_request) => {
                return_to_app(site, app_request, &login, expires_at_ms, omissions.clone())
            }
            _ if !has_role => return Err(no_role(&login, &omissions)),
            Purpose::Dashboard { next } => pages::redirect(&site.address.url(&next)),
            Purpose::Cli { key, port } => {
                let code = CliCode { login: id.clone(), key, expires_at_ms: site.now_ms + CLI_CODE_MS };
                let code = site.key.sign(&code);
                match port {
                    Some(port) => pages::redirect(&format!("http://127.0.0.1:{port}/?code={code}")),
                    None => pages::terminal_code(&login.name, &code),
                }
            }
        };

        set_cookie(&mut response, &format!("{FLOW_COOKIE}{}", flow.state), "", 0);
        set_cookie(&mut response, SIGNED_OUT_COOKIE, "", 0);
        if opens_session {
            self.api.record_login(request, self.api.principal_of(&login), METHOD, None).await;
            let session = site.key.sign(&LoginCookie {
                login: id,
                host: self.api.session_binding(host),
                expires_at_ms,
                omissions,
            });
            set_cookie(
                &mut response,
                HOST_COOKIE,
                &session,
                expires_at_ms.saturating_sub(site.now_ms) / 1000,
            );
        }

        Ok(response)
    }

    /// Asks the provider for the user, and returns the updated login with the expiry of its session.
    async fn authenticate(
        &self,
        site: &Site,
        request: &Parts,
        flow: &Flow,
    ) -> Result<(Arc<Operator>, u64, Omissions), Fault> {
        if let Some(error) = query(request, "error") {
            let detail = query(request, "error_description").unwrap_or(error);
            return Err(Fault::Denied(format!("the identity provider refused: {detail:.200}")));
        }

        let client = self.client(&site.state).await?;
        let provider = &client.provider;
        // RFC 9207.
        if flow.issuer != provider.issuer
            || query(request, "iss").is_some_and(|issuer| issuer != provider.issuer)
        {
            return Err(Fault::Invalid("the reply is from another identity provider: start again".into()));
        }

        let code = query(request, "code").ok_or_else(|| Fault::Invalid("the reply has no code".into()))?;
        let secret = self.api.client_secret(&site.state)?;
        let secret = secret.as_ref().and_then(|secret| secret.as_variable());
        let attempt = flow.attempt(&site.address);
        let identify = Box::pin(client.identify(&attempt, &code, secret));
        let user = self.call_provider(&site.state, identify, affects_all_users).await?;
        let known = site.state.login_of(&user.profile).and_then(|login| login.external.as_ref());
        let outage =
            known.and_then(|known| user.loss_through_outage(&known.profile)).map(ToString::to_string);
        self.api.report_service(&site.state, Service::IdentityProvider, outage.clone()).await;
        if let Some(error) = outage {
            return Err(Fault::Unavailable(error));
        }

        let User { profile, omissions, .. } = user;
        if !provider.admits(&profile) {
            let separator = if omissions.email.is_empty() { "" } else { ": " };
            return Err(Fault::Denied(format!(
                "the account {} has no verified address in a domain that this cluster accepts{separator}{}",
                profile.name, omissions.email
            )));
        }

        let expires_at = self.api.store.now().saturating_add(Duration::from_secs(provider.session_seconds));
        let external = Box::new(External { profile: profile.clone(), expires_at });
        let change = TenantChange::SignIn { new_id: clock::random_u128(), external };
        self.api.store.propose("sign-in", Action::ChangeTenant(change)).await?;

        let login = self.api.store.view().state.login_of(&profile).cloned();
        Ok((
            login.ok_or_else(|| Fault::Denied("your login was removed".into()))?,
            expires_at.unix_ms,
            omissions,
        ))
    }

    /// Exchanges a [`CliCode`] and its certificate request for a certificate. A GET shows that sign-in is set up.
    async fn issue_certificate(
        &self,
        site: &Site,
        request: &Parts,
        body: Body,
    ) -> Result<Response<Body>, Fault> {
        #[derive(Deserialize)]
        struct Form {
            code: String,
            request: String,
        }

        if request.method != Method::POST {
            return Ok(pages::json_reply(StatusCode::OK, &json!({})));
        }

        let malformed = || Fault::Invalid("the request is malformed".into());
        let body = tokio::time::timeout(FORM_TIMEOUT, Limited::new(body, FORM_BYTES_MAX).collect()).await;
        let body = body.ok().and_then(Result::ok).ok_or_else(malformed)?.to_bytes();
        let form: Form = serde_json::from_slice(&body).map_err(|_| malformed())?;
        let der = BASE64.decode(form.request.as_bytes()).map_err(|_| malformed())?;

        let code = site.key.verify::<CliCode>(&form.code, site.now_ms);
        let code = code.filter(|code| code.key == pages::key_fingerprint(&der)).ok_or_else(|| {
            Fault::Denied("the code is incomplete, has expired, or belongs to another `nodectl login`".into())
        })?;
        self.api.catch_up_with(&code.login).await;
        let login = self.api.login_by_id(&code.login);
        let login = login.ok_or_else(|| Fault::Denied("your login was removed".into()))?;

        let gate = self.api.gatekeeper()?;
        let certificate = gate
            .authority
            .issue(&der, self.api.identity_of(&login), self.api.store.now(), gate.operator_life)
            .map_err(|error| Fault::Invalid(error.to_string()))?;
        self.api.record_login(request, self.api.principal_of(&login), CLI_METHOD, None).await;

        let addresses = site.state.login_addresses();
        let reply = json!({
            "certificate": BASE64.encode(&certificate),
            "authority": BASE64.encode(gate.authority.certificate()),
            "addresses": addresses,
            "user": login.label(),
            "expires_at_ms": login.external.as_ref().map(|external| external.expires_at.unix_ms),
        });
        Ok(pages::json_reply(StatusCode::OK, &reply))
    }

    async fn client(&self, state: &ClusterState) -> Result<Arc<oidc::Client>, Fault> {
        let version = state.setting_version(PROVIDER);
        let cached = self.client.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some((_, _, client)) =
            cached.filter(|(of, until, _)| *of == version && Instant::now() < *until)
        {
            return Ok(client);
        }

        let provider = state.identity_provider().ok_or_else(no_provider)?;
        let client =
            Arc::new(self.call_provider(state, Box::pin(oidc::Client::discover(provider)), |_| true).await?);
        let entry = (version, Instant::now() + DISCOVERY_LIFETIME, client.clone());
        *self.client.lock().unwrap_or_else(PoisonError::into_inner) = Some(entry);

        Ok(client)
    }

    /// Reports the errors for which `is_outage` holds as a failure of the provider.
    async fn call_provider<T>(
        &self,
        state: &ClusterState,
        call: BoxFuture<'_, Result<T, oidc::Error>>,
        is_outage: fn(&oidc::Error) -> bool,
    ) -> Result<T, Fault> {
        let _permit = self.calls.acquire().await;
        let result = call.await;
        let outage = result.as_ref().err().filter(|error| is_outage(error)).map(ToString::to_string);
        if outage.is_some() {
            self.api.report_service(state, Service::IdentityProvider, outage).await;
        }

        result.map_err(|error| match error {
            oidc::Error::Unreachable { .. } => Fault::Unavailable(error.to_string()),
            oidc::Error::Refused { .. } | oidc::Error::Invalid(_) | oidc::Error::InvalidIdToken(_) => {
                Fault::Denied(error.to_string())
            }
        })
    }
}

/// Has the next sign-in in this browser offer another account.
pub(super) fn remember_sign_out(response: &mut Response<Body>) {
    set_cookie(response, SIGNED_OUT_COOKIE, "1", SIGNED_OUT_SECONDS);
}

/// The browser's attempt that the parameter `state` names.
fn flow_of(site: &Site, request: &Parts) -> Option<Flow> {
    let state = query(request, "state")?;
    let text = cookie(&request.headers, &format!("{FLOW_COOKIE}{state}"))?;
    site.key.verify::<Flow>(text, site.now_ms).filter(|flow| flow.state == state)
}

/// Anyone can bring a wrong or used code, and that must not raise an alert.
fn affects_all_users(error: &oidc::Error) -> bool {
    match error {
        oidc::Error::Unreachable { .. } | oidc::Error::InvalidIdToken(_) => true,
        oidc::Error::Refused { status, blame, .. } => {
            status.is_server_error()
                || *status == StatusCode::NOT_FOUND
                || *blame == oidc::Blame::Client
                || (*status == StatusCode::UNAUTHORIZED && *blame != oidc::Blame::Grant)
        }
        oidc::Error::Invalid(_) => false,
    }
}

fn purpose_of(site: &Site, request: &Parts) -> Result<Purpose, Fault> {
    let parameter = |name: &str| query(request, name).unwrap_or_default();
    match request.uri.path() {
        REQUEST_PATH => {
            let app_request = site.app_key.verify::<AppRequest>(&parameter("request"), site.now_ms);
            app_request
                .map(Purpose::App)
                .ok_or_else(|| Fault::Invalid("this link has expired: open the app again".into()))
        }
        CLI_PATH => {
            let key = parameter("key");
            if key.len() != pages::key_fingerprint(&[]).len() {
                return Err(Fault::Invalid(
                    "this link is incomplete: copy all of it from `nodectl login`".into(),
                ));
            }
            Ok(Purpose::Cli { key, port: parameter("port").parse().ok() })
        }
        _ => Ok(Purpose::Dashboard { next: page_after_sign_in(&parameter("next")).to_owned() }),
    }
}

/// `next` if it is a page of the dashboard, else the overview.
fn page_after_sign_in(next: &str) -> &str {
    let is_page =
        next.starts_with("/ui/") && !next.starts_with("/ui/login") && !next.starts_with("/ui/sign-in");
    let is_plain = next.len() <= NEXT_BYTES_MAX && next.bytes().all(|byte| byte.is_ascii_graphic());
    if is_page && is_plain { next } else { PREFIX }
}

/// The host is that of a route, because a proxy has signed it.
fn return_to_app(
    site: &Site,
    request: AppRequest,
    login: &Operator,
    expires_at_ms: u64,
    omissions: Omissions,
) -> Response<Body> {
    let host = request.host.clone();
    let ticket = site.app_key.sign(&AppTicket {
        request: AppRequest { expires_at_ms: site.now_ms + TICKET_MS, ..request },
        session: AppSession {
            login: format!("{:032x}", login.id),
            host: host.clone(),
            expires_at_ms,
            omissions,
        },
    });
    pages::redirect(&site.address.url_on(&host, &format!("{TICKET_PATH}?ticket={ticket}")))
}

fn set_cookie(response: &mut Response<Body>, name: &str, value: &str, age_seconds: u64) {
    if let Ok(cookie) = HeaderValue::try_from(host_cookie(name, value, age_seconds)) {
        response.headers_mut().append(SET_COOKIE, cookie);
    }
}

fn no_provider() -> Fault {
    Fault::NotFound(
        "this cluster has no identity provider: an administrator adds one with `nodectl user oidc set`"
            .into(),
    )
}

fn no_role(login: &Operator, omissions: &Omissions) -> Fault {
    let groups = login.external.iter().flat_map(|external| &external.profile.groups);
    let groups = match groups.map(String::as_str).collect::<Vec<_>>().join(", ") {
        _ if !omissions.groups.is_empty() => omissions.groups.clone(),
        groups if groups.is_empty() => "the identity provider lists no groups for it".to_owned(),
        groups => format!("your groups: {groups:.500}"),
    };

    let separator = if omissions.email.is_empty() { "" } else { "; " };
    Fault::Denied(format!(
        "the account {} has no role in this cluster: an administrator gives a group one with `nodectl user oidc map` \
         ({groups}{separator}{})",
        login.name, omissions.email
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sign_in_leads_only_to_a_page_of_the_dashboard() {
        assert_eq!(page_after_sign_in("/ui/t/red/apps?q=a"), "/ui/t/red/apps?q=a");
        for next in ["", "//other.test", "https://other.test/ui/", "@other.test", "/ui/\r\nx: y", "/ui/login"]
        {
            assert_eq!(page_after_sign_in(next), PREFIX, "{next}");
        }
    }
}
