//! Decides the tenant of a registry request, whether the caller may make it, and its audit entry.

use crate::auth::{Call, Requirement, Rule};
use crate::http::caller_role;
use crate::listen::Origin;
use crate::public::images::ImageScope;
use crate::{Api, Fault};
use http::Method;
use http::request::Parts;
use nodectl_images::registry::catalog::Repository;
use nodectl_images::registry::route::{Reference, Resource};
use nodectl_images::registry::{Code, Error};
use nodectl_model::cluster::members::TokenKind;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::{Digest, TenantName};
use nodectl_model::tenant::rights::Role;
use nodectl_registry::Client;

pub(super) struct RegistryClient {
    api: Api,
    call: Call,
    scope: ImageScope,
    is_server: bool,
}

/// A server that forwards a request has authorized it, and names the tenant in a header.
pub(super) async fn authenticate(api: &Api, request: &Parts) -> Result<RegistryClient, Error> {
    let (method, rule) = match request.method {
        Method::GET | Method::HEAD => ("Oci/Pull", Rule::read(Requirement::App(Role::Viewer))),
        Method::DELETE => ("Oci/Delete", Rule::write(Requirement::App(Role::Deployer))),
        _ => ("Oci/Push", Rule::write(Requirement::App(Role::Deployer))),
    };

    let is_server = caller_role(request) == Some(nodectl_pki::Role::Server);
    let call = if is_server {
        let call = Call::trusted(Origin::of(&request.extensions), &request.headers, method, rule)?;
        Call { name: "server".into(), ..call }
    } else {
        let message =
            "log in with any username and a token from `nodectl user token add --kind push --role deployer`";
        let call = api.authenticate(request, TokenKind::Push).await;
        Call { method: method.into(), rule, ..call.ok_or_else(|| Code::Unauthorized.error(message))? }
    };

    let scope = ImageScope::new(call.tenant.clone(), &call.rights, call.required_role());
    Ok(RegistryClient { api: api.clone(), call, scope, is_server })
}

#[nodectl_macros::async_impl]
impl Client for RegistryClient {
    fn tenant(&self) -> &TenantName {
        &self.call.tenant
    }

    fn name(&self) -> &str {
        &self.call.name
    }

    fn is_server(&self) -> bool {
        self.is_server
    }

    fn owns(&self, repository: &str) -> bool {
        self.scope.owns(repository)
    }

    fn authorize(&self, repository: Option<&Repository>) -> Result<(), Error> {
        let (call, name) = (&self.call, repository.map(|repository| repository.name.as_str()));
        let check_name = |()| name.map_or(Ok(()), |name| self.scope.check_owns(name));
        call.check_tenant(&call.tenant).and_then(check_name).map_err(|fault: Fault| {
            self.api.audit.record_refusal(call, name.unwrap_or_default(), &fault.to_string());
            Code::Denied.error(fault.to_string())
        })?;

        if !self.api.store.view().state.has_tenant(&call.tenant) {
            return Err(Code::NameUnknown.error(format!("there is no tenant {}", call.tenant)));
        }
        Ok(())
    }

    /// Uploads have no entry, since a push ends with a manifest.
    async fn audit(&self, repository: &Repository, resource: &Resource<'_>) {
        let target = match resource {
            Resource::Manifest(Reference::Tag(tag)) => repository.image_name(tag),
            Resource::Manifest(Reference::Digest(digest)) | Resource::Blob(digest) => {
                format!("{}@{digest}", repository.name)
            }
            _ => return,
        };
        self.api.audit.record(&self.call, &target).await;
    }

    async fn write(&self, writes: Vec<SettingWrite>) -> Result<(), Fault> {
        Ok(crate::write_settings(&*self.api.store, self.api.vault()?, &self.call.name, writes).await?)
    }

    async fn name_image(
        &self,
        repository: &Repository,
        tag: &str,
        pushed: &Digest,
    ) -> Result<Result<Digest, String>, Fault> {
        self.api.name_pushed_tag(&self.scope, repository, tag, pushed, &self.call.name).await
    }
}
