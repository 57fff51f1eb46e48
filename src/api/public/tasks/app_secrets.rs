//! Gives a build the secret variables of the app that it is for.

use crate::public::forge::confinement;
use crate::public::workloads::target;
use crate::{Api, Fault, auth};
use nodectl_build::buildpack::{self, Request};
use nodectl_build::dockerfile::Options;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::secret::{SecretId, SecretRef, SecretValue};
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_proto::v1;
use std::collections::BTreeMap;

/// The secret variables of [`configured`].
pub(super) fn current(state: &ClusterState, app: &AppKey) -> Result<BTreeMap<String, SecretRef>, Fault> {
    Ok(configured(state, app)?.secrets)
}

/// The value of `ARG NODECTL_SECRETS_VERSION`, which changes with the variables that a build gets as secrets. It is in
/// the image's history, so it depends on no stored secret's value.
pub(super) fn version(state: &ClusterState, app: &AppKey, build: &v1::BuildSpec) -> Result<String, Fault> {
    // The values that come with the request have no version.
    if build.stored_secrets.keys().any(|id| build.secrets.get(id).is_some_and(|value| !value.is_empty())) {
        return Ok(nodectl_base::clock::random_u64().to_string());
    }

    let mut spec = configured(state, app)?;
    let is_mounted = |name: &String| build.stored_secrets.values().any(|it| it == name);
    spec.env.retain(|name, _| is_mounted(name));
    spec.secrets.retain(|name, _| is_mounted(name));
    let lines = super::inputs::variables(state, &app.tenant, &spec).join("\0");
    Ok(blake3::hash(lines.as_bytes()).to_hex()[..16].to_owned())
}

/// The settings that the app would have after a deploy without a manifest. Empty if the caller may not deploy the app.
pub(super) fn configured(state: &ClusterState, app: &AppKey) -> Result<AppSpec, Fault> {
    if auth::check_app(app).is_err() {
        return Ok(AppSpec::default());
    }

    let release = state.app(app).and_then(|app| target::base_of(state, app));
    let mut spec = release.map_or_else(AppSpec::default, |release| AppSpec::clone(&release.spec));
    if let Some(preview) = confinement(state, app)? {
        preview.apply(&mut spec);
    }
    let configured = state.configure(app, &spec);
    Ok(configured.map_err(|missing| Fault::NotFound(format!("the {missing} does not exist")))?.spec)
}

impl Api {
    /// Adds the values of the request's secrets to `options`. The build's own arguments and secrets take precedence.
    pub(super) fn add_app_secrets(
        &self,
        state: &ClusterState,
        request: &mut Request,
        options: &mut Options,
    ) -> Result<(), Fault> {
        for (variable, secret) in &request.secrets {
            let is_given = options.args.contains_key(variable) || options.secrets.contains_key(variable);
            if is_given || !buildpack::is_variable_name(variable) {
                continue;
            }
            let value = self.open_for_build(state, &options.tenant, secret)?;
            options.secrets.insert(variable.clone(), value);

            // A secret that was removed and set again may repeat a version, but not its time.
            let id = SecretId { tenant: options.tenant.clone(), name: secret.name.clone() };
            let stored = state.secret(&id).and_then(|stored| stored.versions.get(&secret.version));
            let set_at_ms = stored.map_or(0, |version| version.at.unix_ms);
            request.secret_versions.push(format!("{variable} {id} {} {set_at_ms}", secret.version));
        }
        Ok(())
    }

    pub(super) fn open_for_build(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        secret: &SecretRef,
    ) -> Result<SecretValue, Fault> {
        let id = SecretId { tenant: tenant.clone(), name: secret.name.clone() };
        self.vault()?.open(state, &id, secret.version).map_err(|error| Fault::Internal(error.to_string()))
    }
}
