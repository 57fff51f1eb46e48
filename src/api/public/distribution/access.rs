//! Decides the tenant of a registry request, whether the caller may make it, and its audit entry.

use super::Registry;
use crate::Fault;
use crate::auth::{Call, Requirement, Rule};
use crate::http::caller_role;
use crate::listen::Origin;
use crate::public::images::ImageScope;
use http::Method;
use http::request::Parts;
use nodectl_images::registry::catalog::Repository;
use nodectl_images::registry::route::{Reference, Resource};
use nodectl_images::registry::{Code, Error};
use nodectl_model::cluster::members::TokenKind;
use nodectl_model::tenant::rights::Role;

impl Registry {
    /// A server that forwards a request has authorized it, and names the tenant in a header.
    pub(super) async fn authenticate(&self, request: &Parts) -> Result<Call, Error> {
        let (method, rule) = match request.method {
            Method::GET | Method::HEAD => ("Oci/Pull", Rule::read(Requirement::App(Role::Viewer))),
            Method::DELETE => ("Oci/Delete", Rule::write(Requirement::App(Role::Deployer))),
            _ => ("Oci/Push", Rule::write(Requirement::App(Role::Deployer))),
        };
        if caller_role(request) == Some(nodectl_pki::Role::Server) {
            let call = Call::trusted(Origin::of(&request.extensions), &request.headers, method, rule)?;
            return Ok(Call { name: "server".into(), ..call });
        }

        let message = "log in with any username and a token from `nodectl token create --kind push`";
        let call = self.api.authenticate(request, TokenKind::Push).await;
        Ok(Call { method: method.into(), rule, ..call.ok_or_else(|| Code::Unauthorized.error(message))? })
    }

    /// Checks the caller's role in its tenant and for `repository`, and records a refusal.
    pub(super) fn authorize(
        &self,
        call: &Call,
        repository: Option<&Repository>,
    ) -> Result<ImageScope, Error> {
        let scope = ImageScope::new(call.tenant.clone(), &call.rights);
        let name = repository.map(|repository| repository.name.as_str());
        let check_name = |()| name.map_or(Ok(()), |name| scope.check_owns(name));
        call.check_tenant(&call.tenant).and_then(check_name).map_err(|fault: Fault| {
            self.api.audit.record_refusal(call, name.unwrap_or_default(), &fault.to_string());
            Code::Denied.error(fault.to_string())
        })?;
        if !self.api.store.view().state.has_tenant(&call.tenant) {
            return Err(Code::NameUnknown.error(format!("there is no tenant {}", call.tenant)));
        }

        Ok(scope)
    }
}

/// The target of the request's audit entry. Uploads have none, since a push ends with a manifest.
pub(super) fn audited_change(
    method: &Method,
    repository: &Repository,
    resource: &Resource<'_>,
) -> Option<String> {
    match resource {
        _ if method.is_safe() => None,
        Resource::Manifest(Reference::Tag(tag)) => Some(repository.image_name(tag)),
        Resource::Manifest(Reference::Digest(digest)) | Resource::Blob(digest) => {
            Some(format!("{}@{digest}", repository.name))
        }
        _ => None,
    }
}
