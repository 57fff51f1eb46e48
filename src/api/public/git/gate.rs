//! Authorizes and records pushes, and serves the API to a push's deploy with the pusher's rights.

use super::keys;
use crate::auth::authorizer::Principal;
use crate::auth::{Call, Credential, Requirement, Rule};
use crate::git::{self, Error, Gate, Mode, Push};
use crate::listen::{self, Origin};
use crate::middleware::access::AccessLayer;
use crate::{Api, Store};
use futures_util::FutureExt;
use nodectl_forge::{Author, Deployer};
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::{Rights, Role};
use nodectl_pki::mesh::Caller;
use nodectl_proto::server;
use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tonic::service::Routes;
use tonic::transport::Server;

const METHOD: &str = "Git/Push";
/// The time by which a push can outlive its credentials.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct PushGate {
    pub api: Api,
    pub services: Routes,
}

#[nodectl_macros::async_impl]
impl Gate for PushGate {
    fn accepts(&self, fingerprint: &str) -> bool {
        !keys::with_fingerprint(&*self.api.store, fingerprint).is_empty()
    }

    async fn admit(&self, fingerprint: &str, app: AppKey, source: Option<IpAddr>) -> Result<Push, Error> {
        let known = keys::with_fingerprint(&*self.api.store, fingerprint);
        if known.is_empty() {
            return Err(Error::Denied("your key was revoked".into()));
        }

        // Anyone can add a public key to their own tenant, so a refusal must not use other tenants' records.
        let permitted = known.iter().find(|key| may_push(&rights_of(key, &*self.api.store), &app));
        let key = permitted.or_else(|| known.iter().find(|key| key.is_in(&app.tenant))).cloned();
        let call = Call {
            credential: Credential::SshKey(fingerprint.to_owned()),
            name: format!("key {}", key.as_ref().map_or(fingerprint, |key| &key.name)),
            rights: key.as_ref().map_or(Rights::Member(Vec::new()), |key| rights_of(key, &*self.api.store)),
            ..Call::anonymous(Origin { caller: Caller::Stranger, source }, METHOD)
        };

        let pushed = app.clone();
        let is_valid = move |store: &dyn Store| {
            key.as_ref().is_some_and(|key| {
                keys::with_fingerprint(store, &key.fingerprint).contains(key)
                    && may_push(&rights_of(key, store), &pushed)
            })
        };
        self.authorize(call, app, Mode::Session, is_valid).await
    }
}

impl Deployer for PushGate {
    fn push_commit(&self, app: AppKey, author: Author) -> Push {
        let call = Call {
            credential: Credential::Repository { is_preview: author.is_preview },
            name: author.name,
            rights: Rights::Member(vec![author.grant]),
            tenant: app.tenant.clone(),
            ..Call::anonymous(Origin { caller: Caller::Stranger, source: None }, METHOD)
        };
        self.push(call, app, author.is_valid)
    }
}

impl PushGate {
    /// Authorizes one HTTP request of a push.
    pub async fn admit_call(&self, call: Call, app: AppKey, mode: Mode) -> Result<Push, Error> {
        let is_valid = validity(&call, &app);
        self.authorize(call, app, mode, is_valid).await
    }

    /// A push for a call that the access layer has authorized and recorded.
    pub fn push_for(&self, call: Call, app: AppKey) -> Push {
        let is_valid = validity(&call, &app);
        self.push(Call { tenant: app.tenant.clone(), ..call }, app, is_valid)
    }

    async fn authorize(
        &self,
        call: Call,
        app: AppKey,
        mode: Mode,
        is_valid: impl Fn(&dyn Store) -> bool + Send + 'static,
    ) -> Result<Push, Error> {
        let rule = Rule::write(Requirement::App(Role::Deployer));
        let call = Call { tenant: app.tenant.clone(), method: METHOD.into(), rule, ..call };
        if !may_push(&call.rights, &app) {
            let reason = refusal_reason(&call, &app);
            self.api.audit.record_refusal(&call, app.app.as_str(), &reason);
            return Err(Error::Denied(reason));
        }

        let state = self.api.store.view().state;
        if !state.has_tenant(&app.tenant) {
            return Err(Error::Refused(format!(
                "there is no tenant {}: see `nodectl tenant ls`",
                app.tenant
            )));
        }

        if mode != Mode::Advertise {
            tracing::info!(app = app.qualified(), by = call.name, "git push");
            self.api.audit.record(&call, app.app.as_str()).await;
        }

        Ok(self.push(call, app, is_valid))
    }

    /// The deploy has the rights of `call` for as long as `is_valid` holds.
    pub fn push(
        &self,
        call: Call,
        app: AppKey,
        is_valid: impl Fn(&dyn Store) -> bool + Send + 'static,
    ) -> Push {
        let directory = git::directory_name(&self.api.store.view().state, &app);
        let (api, services) = (self.api.clone(), self.services.clone());
        let serve = move |listener: UnixListener| serve_hook(api, services, call, listener, is_valid).boxed();
        Push { directory, app, serve: Box::new(serve) }
    }
}

/// Tells whether the credential of `call` may still deploy `app`.
fn validity(call: &Call, app: &AppKey) -> impl Fn(&dyn Store) -> bool + Send + use<> {
    let (credential, app) = (call.credential.clone(), app.clone());
    move |store: &dyn Store| {
        credential.rights(&store.view().state, store.now()).is_some_and(|rights| may_push(&rights, &app))
    }
}

fn rights_of(key: &keys::Key, store: &dyn Store) -> Rights {
    key.rights(&store.view().state, store.now()).unwrap_or(Rights::Member(Vec::new()))
}

fn may_push(rights: &Rights, key: &AppKey) -> bool {
    rights.allows(&key.tenant, Some(&key.app), Role::Deployer)
}

fn refusal_reason(call: &Call, key: &AppKey) -> String {
    let own = AppKey { tenant: call.rights.default_tenant(), app: key.app.clone() };
    let hint = if matches!(call.credential, Credential::SshKey(_)) {
        format!("; for another tenant, end the remote's URL in /TENANT/{}.git", key.app)
    } else if may_push(&call.rights, &own) {
        format!("; for tenant {0}, end the remote's URL in /{0}/{1}.git", own.tenant, own.app)
    } else {
        String::new()
    };
    format!("{} needs the role deployer for app {} of tenant {}{hint}", call.name, key.app, key.tenant)
}

/// Returns when the pusher's credentials are no longer valid.
async fn serve_hook(
    api: Api,
    services: Routes,
    call: Call,
    listener: UnixListener,
    is_valid: impl Fn(&dyn Store) -> bool + Send + 'static,
) {
    let source = call.source;
    let access = AccessLayer::acting_as(api.authorizer(), Principal::Delegate(Arc::new(call)), source);
    let connections = listen::connections(listener);
    let serving = server::serve(Server::builder(), access.protect(services), connections, pending().boxed());
    let revoked = async move {
        while is_valid(&*api.store) {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = serving => {}
        () = revoked => {}
    }
}
