//! Protobuf conversions for an app's dependencies and connection limits.

use super::{Error, list, name, required};
use crate::v1;
use nodectl_model::app::environment::Confinement;
use nodectl_model::app::membership::Membership;
use nodectl_model::app::network::{Dependency, NetworkSpec};
use nodectl_model::ids::{AppKey, AppName, SecretName, TenantName};
use nodectl_model::routes::policy::BlockedCall;

impl From<&NetworkSpec> for v1::NetworkSpec {
    fn from(spec: &NetworkSpec) -> Self {
        Self {
            depends_on: spec.depends_on.iter().map(Into::into).collect(),
            environment: spec.environment.clone(),
            project: spec.project.as_ref().map(Into::into),
            databases: spec.databases.iter().map(Into::into).collect(),
            attached: spec
                .attached
                .iter()
                .map(|(variable, name)| (variable.clone(), name.to_string()))
                .collect(),
            declared_callers_only: spec.declared_callers_only,
            is_isolated: spec.is_isolated,
            is_rehearsal: spec.is_rehearsal,
            confinement: spec.confinement.as_ref().map(Into::into),
            egress: spec
                .egress
                .as_ref()
                .map(|groups| v1::EgressSpec { groups: groups.iter().cloned().collect() }),
            is_private: spec.is_private,
            published: spec.published.clone(),
            published_secrets: spec
                .published_secrets
                .iter()
                .map(|(variable, secret)| (variable.clone(), secret.to_string()))
                .collect(),
        }
    }
}

impl TryFrom<v1::NetworkSpec> for NetworkSpec {
    type Error = Error;
    fn try_from(spec: v1::NetworkSpec) -> Result<Self, Error> {
        let secrets = spec.published_secrets.into_iter().map(|(variable, secret)| {
            Ok::<_, Error>((variable, name(SecretName::new(&secret), "published_secrets")?))
        });
        let attached = spec.attached.into_iter().map(|(variable, database)| {
            Ok::<_, Error>((variable, name(AppName::new(&database), "attached")?))
        });
        Ok(Self {
            depends_on: list(spec.depends_on, "depends_on")?,
            environment: spec.environment,
            project: spec.project.map(Membership::try_from).transpose()?,
            databases: list(spec.databases, "databases")?,
            attached: attached.collect::<Result<_, _>>()?,
            declared_callers_only: spec.declared_callers_only,
            is_isolated: spec.is_isolated,
            is_rehearsal: spec.is_rehearsal,
            confinement: spec.confinement.map(Confinement::try_from).transpose()?,
            egress: spec.egress.map(|egress| egress.groups.into_iter().collect()),
            is_private: spec.is_private,
            published: spec.published,
            published_secrets: secrets.collect::<Result<_, _>>()?,
        })
    }
}

impl From<&Confinement> for v1::Confinement {
    fn from(confinement: &Confinement) -> Self {
        Self {
            environment: confinement.environment.clone(),
            is_limited: confinement.production.is_some(),
            production: confinement.production.iter().flatten().map(ToString::to_string).collect(),
            siblings: confinement.siblings.iter().map(ToString::to_string).collect(),
        }
    }
}

impl TryFrom<v1::Confinement> for Confinement {
    type Error = Error;
    fn try_from(confinement: v1::Confinement) -> Result<Self, Error> {
        let names = confinement.production.iter().map(|app| name(AppName::new(app), "production"));
        let production = confinement.is_limited.then_some(names.collect::<Result<_, _>>()?);
        let siblings = confinement.siblings.iter().map(|app| name(AppName::new(app), "siblings"));
        let siblings = siblings.collect::<Result<_, _>>()?;
        Ok(Self { environment: confinement.environment, production, siblings })
    }
}

impl From<&BlockedCall> for v1::BlockedCall {
    fn from(call: &BlockedCall) -> Self {
        Self {
            caller: Some((&call.caller).into()),
            is_rehearsal: call.is_rehearsal,
            callee: call.callee.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<v1::BlockedCall> for BlockedCall {
    type Error = Error;
    fn try_from(call: v1::BlockedCall) -> Result<Self, Error> {
        Ok(Self {
            caller: required(call.caller, "caller")?,
            is_rehearsal: call.is_rehearsal,
            callee: call.callee.map(AppKey::try_from).transpose()?,
        })
    }
}

impl From<&Membership> for v1::ProjectSpec {
    fn from(project: &Membership) -> Self {
        Self { name: project.name.to_string(), names: project.names.clone() }
    }
}

impl TryFrom<v1::ProjectSpec> for Membership {
    type Error = Error;
    fn try_from(project: v1::ProjectSpec) -> Result<Self, Error> {
        Ok(Self { name: name(AppName::new(&project.name), "project")?, names: project.names })
    }
}

impl From<&Dependency> for v1::Dependency {
    fn from(dependency: &Dependency) -> Self {
        Self {
            tenant: dependency.tenant.as_ref().map(ToString::to_string),
            app: dependency.app.to_string(),
            alias: dependency.alias.as_ref().map(ToString::to_string),
        }
    }
}

impl TryFrom<v1::Dependency> for Dependency {
    type Error = Error;
    fn try_from(dependency: v1::Dependency) -> Result<Self, Error> {
        Ok(Self {
            tenant: dependency.tenant.map(|tenant| name(TenantName::new(&tenant), "tenant")).transpose()?,
            app: name(AppName::new(&dependency.app), "app")?,
            alias: dependency.alias.map(|alias| name(AppName::new(&alias), "alias")).transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::v1;
    use nodectl_model::app::AppSpec;
    use nodectl_model::app::config::{Config, Origin};
    use nodectl_model::manifest;

    #[test]
    fn spec_with_dependencies_round_trips() {
        let text = "app = 'shop'\ndepends_on = ['db', 'billing/api', 'a-test as a']\n[network]\ncallers = 'declared'\n\
                    egress = []\n[publish]\nA = '1'\nB = { secret = 'b' }";
        let mut spec = manifest::parse("nodectl.toml", text).unwrap().spec;
        let origins = spec
            .network
            .depends_on
            .iter()
            .map(|entry| (entry.variable_prefix(), Origin::Dependency(entry.clone())));
        spec.config = Some(Config { origins: origins.collect(), ..Config::default() });
        assert_eq!(AppSpec::try_from(v1::AppSpec::from(&spec)).unwrap(), spec);
    }
}
