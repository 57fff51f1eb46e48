//! Finds the name and rights of a caller in the cluster state.

use super::{Call, Credential, Requirement, Rule, requested_tenant};
use crate::listen::Origin;
use crate::public::audit::Recorder;
use crate::{Api, Fault, OPERATOR, Store};
use http::HeaderMap;
use nodectl_model::ClusterState;
use nodectl_model::cluster::members::Token;
use nodectl_model::tenant::rights::Rights;
use nodectl_pki::mesh::Caller;
use nodectl_pki::{Identity, Peer};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Long enough for an election. Without a leader, refusals take this long.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// The RPCs that create a credential or give a role.
const GIVING_ACCESS: [&str; 8] = [
    "SelfService/CreateTenant",
    "SignIn/MapGroup",
    "SignIn/SetProvider",
    "SshKeys/Add",
    "Tenants/Join",
    "Tenants/SetRole",
    "Tokens/AddTrust",
    "Tokens/Create",
];

/// Waits until `store` has every acknowledged change, if a leader answers in time.
pub async fn catch_up(store: &dyn Store) {
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, store.read()).await;
}

/// The credentials of a request.
#[derive(Clone)]
pub(crate) enum Principal {
    /// Identified by the connection: a certificate or the Unix socket.
    Connection(Caller),
    /// The holder of a verified token.
    Token(Arc<Token>),
    /// A process that acts for a call with its rights, such as the hook of a `git push`.
    Delegate(Arc<Call>),
}

/// Gives the access layer the cluster state and the audit log.
#[derive(Clone)]
pub struct Authorizer {
    pub store: Arc<dyn Store>,
    pub(crate) audit: Recorder,
    /// Limits the reads that refused callers cause.
    pub(super) reads: Arc<Semaphore>,
    /// Encrypts the results of requests that have an id.
    pub(crate) vault: Option<nodectl_controller::vault::Vault>,
}

impl Api {
    pub(crate) fn authorizer(&self) -> Authorizer {
        Authorizer {
            store: self.store.clone(),
            audit: self.audit.clone(),
            reads: self.unauthenticated.clone(),
            vault: self.vault.clone(),
        }
    }
}

impl Authorizer {
    /// The call of `principal`, which is not checked against `rule` yet. `None` if the credentials
    /// are not valid.
    pub(crate) async fn call(
        &self,
        principal: &Principal,
        origin: Origin,
        headers: &HeaderMap,
        method: &str,
        rule: Rule,
    ) -> Result<Option<Call>, Fault> {
        let read = |state: &ClusterState| -> Result<Option<Call>, Fault> {
            let Some((name, rights)) = self.identify(state, principal) else { return Ok(None) };
            let tenant = match principal {
                Principal::Delegate(call) => call.tenant.clone(),
                _ => requested_tenant(headers, &rights)?,
            };

            let (caller, credential) = (principal.caller(state.cluster_id), principal.credential());
            Ok(Some(Call {
                caller,
                credential,
                name,
                rights,
                tenant,
                method: method.into(),
                rule,
                source: origin.source,
                authorized: Arc::default(),
            }))
        };

        let view = self.store.shared_view();
        let state = &view.state;
        let call = read(state)?;
        let passes = |call: &Call| state.has_tenant(&call.tenant) && call.check_tenant(&call.tenant).is_ok();
        if call.as_ref().is_some_and(passes) {
            return Ok(call);
        }

        // The login, role or tenant may have been created a moment ago on another server.
        let Ok(_permit) = self.reads.try_acquire() else { return Ok(call) };
        catch_up(&*self.store).await;
        read(&self.store.view().state)
    }

    /// Keeps the login of a CI job from giving anyone access, which would outlast the login's hour.
    pub(crate) fn check_ci_job(&self, call: &Call) -> Result<(), Fault> {
        let Credential::Login(id) = &call.credential else { return Ok(()) };
        if !GIVING_ACCESS.contains(&call.method.as_str()) {
            return Ok(());
        }

        let state = self.store.view().state;
        let token = state.operators.get(id).and_then(|login| state.tokens.get(&login.token));
        if token.is_none_or(|token| token.trust.is_none()) {
            return Ok(());
        }
        Err(Fault::Denied(
            "a CI job cannot create tokens or keys, or give roles, since they would outlast its login: \
             use your own login"
                .into(),
        ))
    }

    /// The current rights of `principal`. `None` once it is revoked or has expired.
    pub(crate) fn rights_of(&self, principal: &Principal) -> Option<Rights> {
        self.identify(&self.store.shared_view().state, principal).map(|(_, rights)| rights)
    }

    fn identify(&self, state: &ClusterState, principal: &Principal) -> Option<(String, Rights)> {
        if let Principal::Delegate(call) = principal {
            return Some((call.name.clone(), call.rights.clone()));
        }

        let credential = principal.credential();
        let rights = credential.rights(state, self.store.now())?;
        let identity = principal.caller(state.cluster_id).identity();
        let exceeds_certificate = identity.is_some_and(|identity| {
            identity.cluster != state.cluster_id
                || identity.role == nodectl_pki::Role::User && rights == Rights::Administrator
        });

        let name = match credential {
            Credential::Login(id) => state.operators.get(&id)?.label(),
            Credential::Token(id) => format!("token {id}"),
            Credential::SshKey(fingerprint) => format!("key {fingerprint}"),
            Credential::Repository { .. } => "repository".to_owned(),
            Credential::Local | Credential::None => OPERATOR.to_owned(),
        };
        (!exceeds_certificate).then_some((name, rights))
    }
}

impl Principal {
    /// The holder of a token has no certificate, so its identity is derived from the token.
    pub fn caller(&self, cluster: u128) -> Caller {
        let token = match self {
            Principal::Connection(caller) => return *caller,
            Principal::Delegate(call) => return call.caller,
            Principal::Token(token) => token,
        };
        let hash = blake3::hash(token.id.as_bytes());
        let id = u128::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
        let role = if token.grant.is_some() { nodectl_pki::Role::User } else { nodectl_pki::Role::Operator };
        Caller::Member(Peer { identity: Identity { cluster, role, id }, expired: false })
    }

    fn credential(&self) -> Credential {
        match self {
            Principal::Connection(Caller::Local) => Credential::Local,
            Principal::Connection(caller) => {
                let login = caller.identity().filter(|identity| identity.role.is_login());
                login.map_or(Credential::None, |identity| Credential::Login(identity.id))
            }
            Principal::Token(token) => Credential::Token(token.id.clone()),
            Principal::Delegate(call) => call.credential.clone(),
        }
    }
}

impl Call {
    /// The call of a caller without rights, for the audit log.
    pub fn anonymous(origin: Origin, method: &str) -> Self {
        let name = match origin.caller {
            Caller::Member(peer) => format!("{} {:032x}", peer.identity.role, peer.identity.id),
            Caller::Local | Caller::Stranger => "anonymous".to_owned(),
        };

        let rights = Rights::Member(Vec::new());
        Call {
            caller: origin.caller,
            credential: Credential::None,
            name,
            tenant: rights.default_tenant(),
            rights,
            method: method.to_owned(),
            rule: Rule::write(Requirement::Authenticated),
            source: origin.source,
            authorized: Arc::default(),
        }
    }

    /// A call that its certificate alone authorizes: a server's, or an administrator's on a server
    /// without an authorizer.
    pub fn trusted(origin: Origin, headers: &HeaderMap, method: &str, rule: Rule) -> Result<Self, Fault> {
        let rights = Rights::Administrator;
        let tenant = requested_tenant(headers, &rights)?;
        Ok(Call { name: OPERATOR.to_owned(), rights, tenant, rule, ..Call::anonymous(origin, method) })
    }
}
