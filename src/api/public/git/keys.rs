//! The SSH keys that may push, and the service that manages them. Each key is a setting:
//!
//! ```text
//! ingress/ssh-key/FINGERPRINT                 its name; valid for the whole cluster
//! ingress/ssh-key/tenant/TENANT/FINGERPRINT   a Record
//! ```

use crate::auth::{self, Call, Credential};
use crate::git;
use crate::public::dry_runs::forecast;
use crate::public::images::ImageScope;
use crate::{Api, Fault, Store, tenant};
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::Owner as RecordOwner;
use nodectl_model::cluster::settings::{Setting, SettingWrite};
use nodectl_model::ids::{AppName, TenantName};
use nodectl_model::ingress::SSH_KEYS;
use nodectl_model::tenant::rights::{Grant, Rights, Role};
use nodectl_model::time::Timestamp;
use nodectl_proto::raw::TENANT_KEY;
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tonic::{Request, Response, Status};

const TENANT_AREA: &str = "tenant/";
const NAME_CHARS_MAX: usize = 100;
/// Keeps one tenant from using up the cluster's settings.
const TENANT_KEYS_MAX: usize = 500;

nodectl_model::records! {
    kept {
        KEY: Record = SSH_KEYS, where |name| name.starts_with(TENANT_AREA) => RecordOwner::Cluster;
    }
}

#[derive(Serialize, Deserialize)]
struct Record {
    name: String,
    app: Option<AppName>,
    sponsor: Option<Sponsor>,
}

/// The member who added a key. The key works only while that member may deploy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Sponsor {
    Login(u128),
    Token(String),
}

impl Sponsor {
    /// `None` for an administrator.
    fn of(call: &Call) -> Option<Self> {
        match &call.credential {
            _ if call.rights == Rights::Administrator => None,
            Credential::Login(id) => Some(Sponsor::Login(*id)),
            Credential::Token(id) => Some(Sponsor::Token(id.clone())),
            Credential::Local | Credential::None | Credential::SshKey(_) | Credential::Repository { .. } => {
                None
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Key {
    pub fingerprint: String,
    pub name: String,
    /// `None` is the whole cluster.
    grant: Option<Grant>,
    sponsor: Option<Sponsor>,
}

impl Key {
    fn describe_removal(&self) -> String {
        let scope = match &self.grant {
            Some(Grant { app: Some(app), .. }) => format!("app {app}"),
            Some(grant) => format!("tenant {}", grant.tenant),
            None => "the cluster".to_owned(),
        };
        format!("Key {} ({}) can no longer push to {scope}.", self.name, self.fingerprint)
    }

    /// `id` is the setting's key after [`SSH_KEYS`].
    fn read((id, setting): (&str, &Setting)) -> Option<Self> {
        let Some(id) = id.strip_prefix(TENANT_AREA) else {
            return Some(Key {
                fingerprint: id.into(),
                name: setting.value.clone(),
                grant: None,
                sponsor: None,
            });
        };

        let (tenant, fingerprint) = id.split_once('/')?;
        let Record { name, app, sponsor } = setting.readable(&KEY)?;
        let grant = Grant { tenant: TenantName::new(tenant).ok()?, role: Role::Deployer, app };
        Some(Key { fingerprint: fingerprint.into(), name, grant: Some(grant), sponsor })
    }

    fn setting_key(&self) -> String {
        match &self.grant {
            Some(grant) => format!("{SSH_KEYS}{TENANT_AREA}{}/{}", grant.tenant, self.fingerprint),
            None => format!("{SSH_KEYS}{}", self.fingerprint),
        }
    }

    fn write(&self) -> SettingWrite {
        let (name, sponsor) = (self.name.clone(), self.sponsor.clone());
        match &self.grant {
            Some(grant) => KEY.set(self.setting_key(), &Record { name, app: grant.app.clone(), sponsor }),
            None => SettingWrite::set(self.setting_key(), name),
        }
    }

    /// The roles to deploy that the key's sponsor has now, within the key's own limit. `None` if there are none.
    pub fn rights(&self, state: &ClusterState, now: Timestamp) -> Option<Rights> {
        let (credential, limit) = match (&self.sponsor, &self.grant) {
            (Some(Sponsor::Login(id)), Some(grant)) => (Credential::Login(*id), grant),
            (Some(Sponsor::Token(id)), Some(grant)) => (Credential::Token(id.clone()), grant),
            _ => return Some(Rights::of_grants(self.grant.iter().cloned().collect())),
        };

        match credential.rights(state, now)? {
            rights if rights.allows(&limit.tenant, limit.app.as_ref(), limit.role) => {
                Some(Rights::Member(vec![limit.clone()]))
            }
            Rights::Member(mut grants) if limit.app.is_none() => {
                grants.retain(|grant| grant.tenant == limit.tenant && grant.role >= limit.role);
                (!grants.is_empty()).then_some(Rights::Member(grants))
            }
            Rights::Administrator | Rights::Member(_) => None,
        }
    }

    pub fn is_in(&self, tenant: &TenantName) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.tenant == *tenant)
    }

    fn is_valid(&self, state: &ClusterState, now: Timestamp) -> bool {
        self.rights(state, now).is_some()
    }

    /// Owners manage all keys of their tenant, and other members those that they added.
    fn is_managed_by(&self, call: &Call) -> bool {
        let Some(grant) = &self.grant else { return call.rights == Rights::Administrator };
        call.rights.allows(&grant.tenant, None, Role::Owner)
            || self.sponsor.is_some() && self.sponsor == Sponsor::of(call)
    }
}

/// The valid records of one public key: at most one for each tenant, and one for the cluster.
pub(super) fn with_fingerprint(store: &dyn Store, fingerprint: &str) -> Vec<Key> {
    let (state, now) = (store.view().state, store.now());
    let keys = state.settings_under(SSH_KEYS).filter(|(id, _)| id.ends_with(fingerprint));
    keys.filter_map(Key::read)
        .filter(|key| key.fingerprint == fingerprint && key.is_valid(&state, now))
        .collect()
}

/// The rights of each registration of a key.
pub(crate) fn rights_of(store: &dyn Store, fingerprint: &str) -> Vec<Rights> {
    let state = store.view().state;
    with_fingerprint(store, fingerprint).iter().filter_map(|key| key.rights(&state, store.now())).collect()
}

/// The member who added a key to `tenant`.
pub(crate) fn sponsor_of_key(
    state: &ClusterState,
    tenant: &TenantName,
    fingerprint: &str,
) -> Option<Credential> {
    let record: Record = state.readable(&KEY, &format!("{SSH_KEYS}{TENANT_AREA}{tenant}/{fingerprint}"))?;
    Some(match record.sponsor? {
        Sponsor::Login(id) => Credential::Login(id),
        Sponsor::Token(id) => Credential::Token(id),
    })
}

/// The keys of `tenant`, valid or not. Those for the whole cluster count as the default tenant's.
fn of_tenant(state: &ClusterState, tenant: &TenantName) -> Vec<Key> {
    let area = format!("{TENANT_AREA}{tenant}/");
    let is_own = |id: &str| id.starts_with(&area) || tenant.is_default() && !id.starts_with(TENANT_AREA);
    state.settings_under(SSH_KEYS).filter(|(id, _)| is_own(id)).filter_map(Key::read).collect()
}

fn caller() -> Result<(Arc<Call>, TenantName), Fault> {
    let call =
        auth::current().ok_or_else(|| Fault::Internal("the caller of this request is unknown".into()))?;
    Ok((call, tenant("")?))
}

/// The grant of new keys. `app` is empty unless the request limits them to one.
fn grant_for(
    call: &Call,
    tenant: &TenantName,
    app: &str,
    names_tenant: bool,
) -> Result<Option<Grant>, Fault> {
    let app = (!app.is_empty()).then(|| AppName::new(app)).transpose();
    let app = app.map_err(|error| Fault::Invalid(error.to_string()))?;
    if call.rights == Rights::Administrator && app.is_none() && !names_tenant {
        return Ok(None);
    }
    if app.is_some() && !call.rights.allows(tenant, app.as_ref(), Role::Deployer) {
        return Err(Fault::Denied(format!(
            "{} cannot add a key for an app that it may not deploy",
            call.name
        )));
    }

    // The key of a member with several apps follows that member's roles.
    let scope = ImageScope::new(tenant.clone(), &call.rights, Role::Deployer);
    let app = app.or_else(|| scope.apps().filter(|apps| apps.len() == 1)?.first().cloned());
    Ok(Some(Grant { tenant: tenant.clone(), role: Role::Deployer, app }))
}

fn key_name(given: &str, comment: &str) -> Result<String, Fault> {
    let name = [given, comment].into_iter().find(|name| !name.is_empty()).unwrap_or("unnamed");
    if name.chars().count() > NAME_CHARS_MAX || name.contains(char::is_control) {
        return Err(Fault::Invalid(format!(
            "a key's name must be at most {NAME_CHARS_MAX} printable characters: set one with --name"
        )));
    }
    Ok(name.to_owned())
}

impl Api {
    async fn managed_keys(&self, call: &Call, tenant: &TenantName) -> Result<Vec<Key>, Fault> {
        let state = self.view(false).await?.state;
        let mut keys = of_tenant(&state, tenant);
        // An inactive key works again if its sponsor regains the role, so it must stay removable.
        keys.retain(|key| key.is_managed_by(call));
        Ok(keys)
    }

    /// Stores `added`, and removes the tenant's keys whose sponsors have left.
    async fn add_keys(&self, call: &Call, tenant: &TenantName, added: &[Key]) -> Result<(), Fault> {
        let state = self.view(false).await?.state;
        let (valid, stale): (Vec<Key>, Vec<Key>) =
            of_tenant(&state, tenant).into_iter().partition(|key| key.is_valid(&state, self.store.now()));

        let (replaced, kept): (Vec<Key>, Vec<Key>) =
            valid.into_iter().partition(|old| added.iter().any(|new| new.setting_key() == old.setting_key()));
        if let Some(taken) = replaced.iter().find(|old| !old.is_managed_by(call)) {
            return Err(Fault::Conflict(format!(
                "someone else has added the key {} to this tenant: an owner can remove it",
                taken.fingerprint
            )));
        }
        if kept.len() + added.len() > TENANT_KEYS_MAX {
            return Err(Fault::TooLarge(format!("a tenant can have at most {TENANT_KEYS_MAX} SSH keys")));
        }

        // A key that is added again with a limit must lose its access to the whole cluster.
        let superseded = kept.iter().filter(|old| {
            old.is_managed_by(call) && added.iter().any(|new| new.fingerprint == old.fingerprint)
        });
        let removals = stale.iter().chain(superseded).map(|key| SettingWrite::remove(key.setting_key()));
        let writes = removals.chain(added.iter().map(Key::write)).collect();
        self.write_settings(writes).await
    }

    fn key_list(&self, tenant: &TenantName, keys: Vec<Key>) -> Result<Response<v1::SshKeyList>, Status> {
        let state = self.store.view().state;
        let address = self.node.and_then(|node| state.nodes.get(&node)?.login_addresses().into_iter().next());
        let view = |key: Key| v1::SshKey {
            is_inactive: !key.is_valid(&state, self.store.now()),
            grant: key.grant.as_ref().map(v1::Grant::from),
            name: key.name,
            fingerprint: key.fingerprint,
        };

        let authority = self.gatekeeper().ok().map(|keeper| keeper.authority.certificate_pem());
        Ok(Response::new(v1::SshKeyList {
            keys: keys.into_iter().map(view).collect(),
            host_key: git::keys::fingerprint(git::ssh::host_key(self.vault()?).public_key()),
            ssh_port: git::SSH_PORT.into(),
            api_address: address.unwrap_or_default(),
            authority_pem: authority.unwrap_or_default(),
            tenant: tenant.to_string(),
        }))
    }
}

#[nodectl_macros::async_impl]
impl v1::ssh_keys_server::SshKeys for Api {
    async fn add(&self, request: Request<v1::AddSshKeysRequest>) -> Result<Response<v1::SshKeyList>, Status> {
        let (call, tenant) = caller()?;
        let names_tenant = !tenant.is_default() || request.metadata().contains_key(TENANT_KEY);
        let v1::AddSshKeysRequest { public_keys, name, app } = request.into_inner();
        let (grant, sponsor) = (grant_for(&call, &tenant, &app, names_tenant)?, Sponsor::of(&call));
        let parsed = git::keys::parse(&public_keys).map_err(|error| Fault::Invalid(error.to_string()))?;

        let mut added = Vec::new();
        for (fingerprint, comment) in parsed {
            let name = key_name(&name, &comment)?;
            added.push(Key { fingerprint, name, grant: grant.clone(), sponsor: sponsor.clone() });
        }

        self.add_keys(&call, &tenant, &added).await?;
        self.key_list(&tenant, added)
    }

    async fn list(&self, _: Request<v1::ListSshKeysRequest>) -> Result<Response<v1::SshKeyList>, Status> {
        let (call, tenant) = caller()?;
        let keys = self.managed_keys(&call, &tenant).await?;
        self.key_list(&tenant, keys)
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveSshKeysRequest>,
    ) -> Result<Response<v1::SshKeyList>, Status> {
        let (call, tenant) = caller()?;
        let wanted = request.into_inner().key;
        let mut removed = self.managed_keys(&call, &tenant).await?;
        removed.retain(|key| key.name == wanted || key.fingerprint == wanted);
        if removed.is_empty() {
            return Err(
                Fault::NotFound(format!("there is no key {wanted:?}: see `nodectl git key ls`")).into()
            );
        }

        let writes = removed.iter().map(|key| SettingWrite::remove(key.setting_key())).collect();
        self.write_settings(writes).await?;
        forecast::add_effects(removed.iter().map(Key::describe_removal));
        self.key_list(&tenant, removed)
    }
}
