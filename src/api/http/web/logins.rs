//! Browser sessions of logins: users who accepted an invitation, or signed in at the identity provider.
//!
//! Cookies and sign-in keys are signed and name the login, so every server accepts them, and none does once the
//! user is removed.

use super::Principal;
use crate::auth::{Call, Requirement, Rule};
use crate::listen::Origin;
use crate::{Api, Fault};
use http::HeaderMap;
use http::request::Parts;
use nodectl_base::clock;
use nodectl_controller::vault::Vault;
use nodectl_dashboard::PREFIX;
use nodectl_dashboard::sign_in::{Session, WELCOME_PATH};
use nodectl_model::cluster::members::{Operator, Token};
use nodectl_model::command::Action;
use nodectl_model::ids::TenantName;
use nodectl_model::routes::normal_host;
use nodectl_model::sign_in::Omissions;
use nodectl_model::sign_in::signed::{Key, Signed};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::rights::Rights;
use nodectl_pki::mesh::Caller;
use nodectl_pki::{Identity, Peer, Role};
use nodectl_proto::raw::TENANT_KEY;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

pub(super) const LOGIN_METHOD: &str = "Dashboard/Login";
/// Starts like a token, so that the audit log redacts it.
pub(super) const KEY_PREFIX: &str = "nodectl1-key-";

const INVITED_SESSION_LIFETIME: Duration = Duration::from_hours(30 * 24);
/// A stolen cookie must not be worth a key that never expires.
const KEY_SHOWN_FOR: Duration = Duration::from_mins(15);
/// Without a quorum, logging out only removes the cookie.
const LOG_OUT_TIMEOUT: Duration = Duration::from_secs(3);
const NAME_CHARACTERS_MAX: usize = 64;

#[derive(Serialize, Deserialize)]
pub(super) struct LoginCookie {
    /// 32 hex digits.
    pub login: String,
    /// From [`Api::session_binding`].
    pub host: String,
    pub expires_at_ms: u64,
    #[serde(default)]
    pub omissions: Omissions,
}

impl Signed for LoginCookie {
    const PURPOSE: &'static str = "dashboard session";

    fn expires_at_ms(&self) -> u64 {
        self.expires_at_ms
    }
}

/// The id of a login, in hex.
#[derive(Serialize, Deserialize)]
struct SignInKey(String);

impl Signed for SignInKey {
    const PURPOSE: &'static str = "sign-in key";

    fn expires_at_ms(&self) -> u64 {
        u64::MAX
    }
}

impl Api {
    /// Signs the values that only servers read. `None` on a standalone node.
    pub(super) fn session_key(&self) -> Option<Key> {
        self.signing_key("nodectl 2026 dashboard logins")
    }

    /// A key that all servers share, and that a rotation replaces on all at once. `None` on a standalone node.
    pub(super) fn signing_key(&self, purpose: &'static str) -> Option<Key> {
        let first = || self.gatekeeper.as_ref().map(|gate| Vault::new(gate.cluster_key.clone()));
        let vault = self.vault.clone().filter(|vault| vault.server_keys().is_some()).or_else(first)?;
        Some(Key(*vault.at(&self.store.shared_view().state).derive_key(purpose)))
    }

    /// The text that ties a session to `host`. It changes when the dashboard gives the host up, because an app may
    /// then get the host, and with it the cookies of browsers that return.
    pub(super) fn session_binding(&self, host: &str) -> String {
        let dashboard = self.store.view().state.dashboard_address();
        let is_own =
            dashboard.is_some_and(|dashboard| normal_host(host).is_some_and(|name| name == dashboard.host));
        // No header can contain the line break.
        if is_own { format!("{host}\ndashboard") } else { host.to_owned() }
    }

    pub(super) fn verify_signed<T: Signed>(&self, text: &str) -> Option<T> {
        self.session_key()?.verify(text, self.store.now().unix_ms)
    }

    pub(super) fn login_by_id(&self, hex: &str) -> Option<Arc<Operator>> {
        self.store.view().state.operators.get(&u128::from_str_radix(hex, 16).ok()?).cloned()
    }

    /// The login of a session that is still open, and the session's expiry. The login may have no role.
    pub(super) fn login_of_session(&self, cookie: &str, host: &str) -> Option<(Arc<Operator>, u64)> {
        let session = self
            .verify_signed::<LoginCookie>(cookie)
            .filter(|session| session.host == self.session_binding(host))?;
        let login = self.login_by_id(&session.login)?;

        let has_expired =
            login.external.as_ref().is_some_and(|external| external.expires_at <= self.store.now());
        let is_open = !has_expired && !login.ended_sessions.contains(&session.expires_at_ms);
        is_open.then_some((login, session.expires_at_ms))
    }

    /// Waits for a login that another server may have created a moment ago.
    pub(super) async fn catch_up_with(&self, login: &str) {
        if self.login_by_id(login).is_none()
            && let Ok(_permit) = self.unauthenticated.try_acquire()
        {
            crate::catch_up(&*self.store).await;
        }
    }

    /// The identity in a certificate for `login`.
    pub(super) fn identity_of(&self, login: &Operator) -> Identity {
        let role = if login.memberships.is_none() { Role::Operator } else { Role::User };
        Identity { cluster: self.store.view().state.cluster_id, role, id: login.id }
    }

    pub(super) fn principal_of(&self, login: &Operator) -> Principal {
        Principal::Connection(Caller::Member(Peer { identity: self.identity_of(login), expired: false }))
    }

    /// Uses an invitation up: for a new login, or for the browser's current one if the user kept its name.
    pub(super) async fn accept_in_browser(
        &self,
        request: &Parts,
        invitation: &Token,
        name: &str,
        (cookie, host): (&str, &str),
    ) -> Result<Session, Fault> {
        if invitation.uses_left == Some(0) {
            return Err(Fault::Denied(
                "this invitation was used already: log in with your sign-in key, or ask for a new invitation"
                    .into(),
            ));
        }

        let name: String = name.chars().filter(|c| !c.is_control()).take(NAME_CHARACTERS_MAX).collect();
        let (token, secret_hash) = (invitation.id.clone(), invitation.secret_hash);
        let current = self.login_of_session(cookie, host).filter(|(login, _)| login.name == name);
        if let (Some((login, expires_at_ms)), Some(grant)) = (current, &invitation.grant) {
            let join = TenantChange::Join { user: login.id, token, secret_hash };
            self.store.propose(&login.label(), Action::ChangeTenant(join)).await?;
            self.record_login(request, self.principal_of(&login), LOGIN_METHOD, Some(&grant.tenant)).await;

            let lifetime = Duration::from_millis(expires_at_ms.saturating_sub(self.store.now().unix_ms));
            let location = format!("{PREFIX}/t/{}/", grant.tenant);
            return Ok(Session { cookie: cookie.to_owned(), lifetime, location });
        }

        if name.is_empty() {
            return Err(Fault::Invalid(format!(
                "this is an invitation: accept it with your name at {PREFIX}/invite"
            )));
        }
        let operator = clock::random_u128();
        self.store.propose(&name, Action::Login { token, secret_hash, operator, name: name.clone() }).await?;
        self.open_session(request, &format!("{operator:032x}"), host, WELCOME_PATH).await
    }

    /// `key` is without its prefix.
    pub(super) async fn log_in_with_key(
        &self,
        request: &Parts,
        key: &str,
        host: &str,
    ) -> Result<Session, Fault> {
        let SignInKey(login) = self.verify_signed::<SignInKey>(key).ok_or_else(|| {
            Fault::Denied("this sign-in key is incomplete, or is for another cluster".into())
        })?;
        self.catch_up_with(&login).await;
        self.open_session(request, &login, host, PREFIX).await
    }

    /// The key of a user who has just accepted an invitation.
    pub(super) fn new_sign_in_key(&self, cookie: &str, host: &str) -> Option<String> {
        let (login, _) = self.login_of_session(cookie, host)?;
        if login.external.is_some() || self.store.now().since(login.created_at) > KEY_SHOWN_FOR {
            return None;
        }
        Some(format!("{KEY_PREFIX}{}", self.session_key()?.sign(&SignInKey(format!("{:032x}", login.id)))))
    }

    /// Makes every server and proxy refuse a copy of the cookie.
    pub(super) async fn end_session(&self, user: &str, change: TenantChange) -> bool {
        let proposal = self.store.propose(user, Action::ChangeTenant(change));
        let ended = tokio::time::timeout(LOG_OUT_TIMEOUT, proposal).await;
        let is_recorded = matches!(ended, Ok(Ok(_)));
        if !is_recorded {
            tracing::warn!(%user, "could not record a logout; the session stays valid until it expires");
        }
        is_recorded
    }

    /// Writes an audit entry, in the log of `tenant` or else of the user's first one.
    pub(super) async fn record_login(
        &self,
        request: &Parts,
        principal: Principal,
        method: &str,
        tenant: Option<&TenantName>,
    ) {
        let mut headers = HeaderMap::new();
        if let Some(tenant) =
            tenant.and_then(|tenant| http::HeaderValue::from_bytes(tenant.as_str().as_bytes()).ok())
        {
            headers.insert(TENANT_KEY, tenant);
        }

        // The rule decides whether the entry belongs to a tenant.
        let is_administrator = self.rights_of(&principal) == Some(Rights::Administrator);
        let rule = Rule::write(if is_administrator {
            Requirement::Administrator
        } else {
            Requirement::Authenticated
        });
        let (authorizer, origin) = (self.authorizer(), Origin::of(&request.extensions));
        if let Ok(Some(call)) = authorizer.call(&principal, origin, &headers, method, rule).await {
            self.audit.record(&call, "").await;
        }
    }

    pub(super) fn record_failed_login(&self, request: &Parts, method: &str, reason: &str) {
        self.audit.record_refusal(&Call::anonymous(Origin::of(&request.extensions), method), "", reason);
    }

    async fn open_session(
        &self,
        request: &Parts,
        id: &str,
        host: &str,
        location: &str,
    ) -> Result<Session, Fault> {
        let now = self.store.now();
        let login = self.login_by_id(id).filter(|login| login.rights(now).is_some());
        let (login, key) = login.zip(self.session_key()).ok_or_else(|| {
            Fault::Denied("your login was removed or has expired: ask for a new invitation".into())
        })?;
        self.record_login(request, self.principal_of(&login), LOGIN_METHOD, None).await;

        let expires_at_ms = now.saturating_add(INVITED_SESSION_LIFETIME).unix_ms;
        let cookie = key.sign(&LoginCookie {
            login: id.to_owned(),
            host: self.session_binding(host),
            expires_at_ms,
            omissions: Omissions::default(),
        });
        Ok(Session { cookie, lifetime: INVITED_SESSION_LIFETIME, location: location.to_owned() })
    }
}
