//! Decides whether a plan may run a build. One that may is also cut off from the tenant's apps.

use crate::{Api, Fault};
use nodectl_build::buildpack::Request;
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use nodectl_project::build_access;
use nodectl_proto::v1::{self, build_spec::Method};

/// The reason not to run the build for a plan. `buildpack` has the app's variables, if the build uses buildpacks.
pub(super) fn obstacle(spec: &v1::BuildSpec, buildpack: Option<&Request>) -> Option<String> {
    let app_secrets = buildpack.into_iter().flat_map(|request| request.secrets.keys());
    let mut secrets = app_secrets.chain(spec.stored_secrets.keys()).chain(spec.secrets.keys());
    let variable = buildpack.and_then(|request| build_access::among(&request.inputs.env));
    if let Some(name) = secrets.next().map(String::as_str).or(variable).or(build_access::among(&spec.args)) {
        return Some(format!("its build would get {name}"));
    }
    if matches!(&spec.method, Some(Method::Dockerfile(file)) if build_access::is_in_dockerfile(&file.text)) {
        return Some("its Dockerfile has the address of a database".to_owned());
    }
    None
}

impl Api {
    /// As [`obstacle`], before the build of `app` is submitted.
    pub(super) async fn find_plan_obstacle(
        &self,
        state: &ClusterState,
        app: &AppKey,
        spec: &v1::BuildSpec,
    ) -> Result<Option<String>, Fault> {
        let Some(Method::Buildpack(wanted)) = spec.method.clone() else {
            return Ok(obstacle(spec, None));
        };
        let assumed = Box::new(self.with_configs(state, &spec.assumed_configs)?);
        let request =
            super::buildpack::request(&*self.host, &assumed, &app.tenant, app.app.as_str(), wanted, None);
        Ok(obstacle(spec, Some(&request.await?)))
    }
}
