//! Keeps `apply --environment` from changing production, where both share a cluster.
//!
//! The environments of one tenant differ in the names of their apps and projects. Production owns those without a name
//! of their own, and the top-level tables of the cluster file. An environment in another tenant shares only the tables
//! that belong to the whole cluster.

use super::cluster::file::{ClusterFile, Errors, FILE_NAME};
use super::order::ManifestFile;
use crate::client::{Client, request};
use crate::commands::projects::manage::{app_of, list_apps, project_of};
use crate::failure::{Failure, from_status};
use nodectl_model::app::environment::PRODUCTION_NAMES;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};

/// The apps and projects of an environment, as `app.NAME` and `project.NAME`.
type Names = BTreeSet<String>;

/// The directory's names without overrides (`None`), and in each environment.
struct Environments<'a> {
    selected: &'a str,
    /// The key `production` of the cluster file.
    declared: Option<&'a str>,
    names: BTreeMap<Option<String>, Names>,
}

/// The relation of the selected environment to production.
#[derive(Debug, PartialEq)]
enum Sharing {
    /// It is production, or has a cluster of its own.
    Nothing,
    /// Production is in another tenant.
    Cluster,
    /// Production is in the same tenant. It is this environment, or the one without overrides.
    Tenant(Option<String>),
    /// This environment is older and in the same tenant, but nothing says that it is production.
    Unknown(String),
}

/// Takes the apps and tables of production out of the directory, and returns their names. `apps` are the tenant's.
pub(super) async fn leave_out_production(
    selected: &str,
    manifests: &mut Vec<ManifestFile>,
    file: &mut ClusterFile,
    apps: &[v1::AppStatus],
    client: &Client,
) -> anyhow::Result<Vec<String>> {
    let declared = file.wanted.production.clone();
    let environments = Environments::of(selected, declared.as_deref(), manifests, file);
    if let Some(name) =
        declared.as_ref().filter(|name| !environments.names.contains_key(&Some((*name).clone())))
    {
        let problem =
            format!("no manifest has [environment.{name}]: correct the name, or add that table to this file");
        return Err(Failure::of_manifest(vec![file.error(&["production"], problem)]).into());
    }

    let mut sharing = environments.sharing_in_tenant(apps);
    if sharing == Sharing::Nothing && environments.lacks_evidence(apps) {
        let problem = format!(
            "this tenant has apps of the directory, but none that only {selected} has, so they may be production's"
        );
        if declared.is_some() {
            let hint = format!(
                "nothing was changed; apply production first, or on a cluster of its own, deploy one renamed app with \
                 `nodectl deploy --environment {selected}`"
            );
            return Err(Failure::new(problem).hint(hint).into());
        }
        crate::confirm::warn(&[problem]);
    }

    let tables = &file.wanted;
    let has_cluster_tables =
        tables.backups.is_some() || tables.ingress.is_some() || !tables.tenant.is_empty();
    if sharing == Sharing::Nothing && has_cluster_tables && environments.shares_cluster(apps, client).await? {
        sharing = Sharing::Cluster;
    }

    let (production, shares_tenant) = match &sharing {
        Sharing::Nothing => return Ok(Vec::new()),
        Sharing::Cluster => (declared.as_deref(), false),
        Sharing::Tenant(production) => (production.as_deref(), true),
        Sharing::Unknown(other) => (Some(other.as_str()), true),
    };
    let mut skipped = Vec::new();
    if shares_tenant {
        let of_production = manifests.extract_if(.., |it| it.app() == it.app_in(production));
        skipped.extend(of_production.map(|manifest| format!("app {}", manifest.app())));
        let mut own = std::mem::take(&mut file.wanted.app);
        own.retain(|name, _| {
            manifests.iter().any(|it| it.app() == name) || file.is_overridden(&["app", name])
        });
        file.wanted.app = own;
    }
    skipped.extend(leave_out_tables(file, production, shares_tenant)?);

    match sharing {
        Sharing::Unknown(other) if !skipped.is_empty() => Err(Failure::new(format!(
            "the environments {other} and {selected} share this cluster, and both have {}",
            skipped.join(", ")
        ))
        .hint(format!(
            "nothing was changed; name their owner at the top of {FILE_NAME}, as in production = \"{other}\""
        ))
        .into()),
        _ => Ok(skipped),
    }
}

/// # Errors
/// The selected environment overrides one of these tables.
fn leave_out_tables(
    file: &mut ClusterFile,
    production: Option<&str>,
    shares_tenant: bool,
) -> Result<Vec<String>, Failure> {
    let mut own = file.wanted.clone();
    let theirs = file.variant(production);
    let mut errors = Errors::of(file);
    let mut skipped = Vec::new();
    let mut keeps = |path: &[&str], is_shared: bool| {
        if is_shared && file.is_overridden(path) {
            errors.add(
                path,
                "production uses this table on the same cluster, so this environment cannot override it",
            );
        }
        skipped.extend(is_shared.then(|| format!("[{}]", path.join("."))));
        !is_shared
    };

    own.backups.take_if(|_| !keeps(&["backups"], true));
    own.ingress.take_if(|_| !keeps(&["ingress"], true));
    own.tenant.retain(|name, _| keeps(&["tenant", name], theirs.tenant.contains_key(name)));
    if shares_tenant {
        own.receiver.retain(|name, _| keeps(&["receiver", name], theirs.receiver.contains_key(name)));
        own.outside.retain(|name, _| keeps(&["outside", name], theirs.outside.contains_key(name)));
        own.config.retain(|name, _| keeps(&["config", name], theirs.config.contains_key(name)));
        own.database.retain(|name, _| keeps(&["database", name], theirs.database.contains_key(name)));
        own.project.retain(|key, _| {
            let name = file.wanted.project_name(key);
            keeps(&["project", key], theirs.project.keys().any(|other| theirs.project_name(other) == name))
        });
    }

    errors.finish().map_err(Failure::of_manifest)?;
    file.wanted = own;
    Ok(skipped)
}

impl<'a> Environments<'a> {
    fn of(
        selected: &'a str,
        declared: Option<&'a str>,
        manifests: &[ManifestFile],
        file: &ClusterFile,
    ) -> Self {
        let named = manifests.iter().flat_map(ManifestFile::environments);
        let all: BTreeSet<String> = named.chain(file.environments().map(str::to_owned)).collect();

        let mut names = BTreeMap::new();
        for environment in all.into_iter().map(Some).chain([None]) {
            let tables = file.variant(environment.as_deref());
            let apps = manifests.iter().map(|it| format!("app.{}", it.app_in(environment.as_deref())));
            let projects = tables.project.keys().map(|key| format!("project.{}", tables.project_name(key)));
            let own = apps.chain(projects).collect();
            names.insert(environment, own);
        }
        Self { selected, declared, names }
    }

    fn is_production(&self, name: &str) -> bool {
        self.declared.map_or(PRODUCTION_NAMES.contains(&name), |declared| declared == name)
    }

    fn sharing_in_tenant(&self, apps: &[v1::AppStatus]) -> Sharing {
        let own = &self.names[&Some(self.selected.to_owned())];
        if self.is_production(self.selected) {
            return Sharing::Nothing;
        }

        let mut others = Vec::new();
        for (environment, names) in &self.names {
            if let Some(since_ms) = created_at_ms(&(names - own), apps) {
                let is_older = created_at_ms(&(own - names), apps).is_none_or(|own_ms| since_ms < own_ms);
                others.push((environment, is_older));
            }
        }

        let production =
            others.iter().find(|(name, _)| name.as_deref().is_some_and(|it| self.is_production(it)));
        if let Some((name, _)) = production.or(others.iter().find(|(name, _)| name.is_none())) {
            return Sharing::Tenant((*name).clone());
        }
        // With all the top-level names, it is what the others are variants of.
        if self.declared.is_some() || own.is_superset(&self.names[&None]) {
            return Sharing::Nothing;
        }
        let older = others.into_iter().filter(|(_, is_older)| *is_older).find_map(|(name, _)| name.clone());
        older.map_or(Sharing::Nothing, Sharing::Unknown)
    }

    /// Whether the environment has names of its own, but only those that it shares exist so far.
    fn lacks_evidence(&self, apps: &[v1::AppStatus]) -> bool {
        let own = &self.names[&Some(self.selected.to_owned())];
        let renamed = own - &self.names[&self.declared.map(str::to_owned)];
        !self.is_production(self.selected)
            && !renamed.is_empty()
            && created_at_ms(&renamed, apps).is_none()
            && created_at_ms(own, apps).is_some()
    }

    /// Whether another tenant has the directory's production: the default tenant, or else an earlier one.
    async fn shares_cluster(&self, apps: &[v1::AppStatus], client: &Client) -> anyhow::Result<bool> {
        if self.is_production(self.selected) {
            return Ok(false);
        }
        let mut tenants = v1::tenants_client::TenantsClient::new(client.channel().await?);
        let caller = tenants.who_am_i(request(v1::WhoAmIRequest {})).await.map_err(from_status)?.into_inner();
        let tenant = client.tenant()?.unwrap_or(caller.tenant);
        let has_production = self.names.keys().flatten().any(|name| self.is_production(name));
        if tenant == "default" && !has_production {
            return Ok(false);
        }
        // Such a caller sees no other tenant, and may not change those tables anyway.
        if !caller.user.is_some_and(|user| user.is_administrator) {
            return Ok(tenant != "default");
        }

        let names: Names = self.names.values().flatten().cloned().collect();
        let own_ms = created_at_ms(&names, apps).unwrap_or(u64::MAX);
        let listed = tenants.list(request(v1::ListTenantsRequest::default())).await.map_err(from_status)?;
        for other in listed.into_inner().tenants.into_iter().filter(|other| other.name != tenant) {
            let reply = list_apps(&client.with_tenant(&other.name)).await?;
            let takes_precedence = has_production || other.name == "default";
            if created_at_ms(&names, &reply.apps)
                .is_some_and(|since_ms| takes_precedence || since_ms < own_ms)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The time at which the first of these apps and projects was created. `None` if none exists.
fn created_at_ms(names: &Names, apps: &[v1::AppStatus]) -> Option<u64> {
    let is_meant = |status: &&v1::AppStatus| {
        names.contains(&format!("app.{}", app_of(status)))
            || project_of(status).is_some_and(|project| names.contains(&format!("project.{project}")))
    };
    apps.iter().filter(is_meant).filter_map(|status| status.app.as_ref()).map(|app| app.created_at_ms).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `shop` has another name in each environment but `live`, and `mailer` has none. The oldest app comes first.
    fn sharing(selected: &str, declared: Option<&str>, existing: &[&str]) -> Sharing {
        let names = |shop: &str| Names::from([format!("app.{shop}"), "app.mailer".to_owned()]);
        let mut all = BTreeMap::from([(None, names("shop")), (Some("live".to_owned()), names("shop"))]);
        for name in ["staging", "eu", "prod"] {
            all.insert(Some(name.to_owned()), names(&format!("shop-{name}")));
        }

        let status = |(name, created_at_ms): (&&str, u64)| {
            let key = Some(v1::AppKey { tenant: "default".into(), app: (*name).into() });
            v1::AppStatus {
                app: Some(v1::App { key, created_at_ms, ..Default::default() }),
                ..Default::default()
            }
        };
        let apps: Vec<_> = existing.iter().zip(1..).map(status).collect();
        Environments { selected, declared, names: all }.sharing_in_tenant(&apps)
    }

    #[test]
    fn production_may_have_any_name() {
        let beside = |name: &str| Sharing::Tenant(Some(name.to_owned()));
        for (selected, declared, existing, expected) in [
            ("staging", None, &["shop-staging", "mailer"][..], Sharing::Nothing),
            ("staging", None, &["shop-staging", "shop"], Sharing::Tenant(None)),
            ("staging", None, &["shop-staging", "shop-prod"], beside("prod")),
            ("staging", None, &["shop-eu", "shop-staging"], Sharing::Unknown("eu".to_owned())),
            ("staging", Some("eu"), &["shop-staging", "shop-eu"], beside("eu")),
            ("staging", Some("eu"), &["shop-staging", "mailer"], Sharing::Nothing),
            ("live", None, &["shop-staging", "shop"], Sharing::Nothing),
            ("prod", None, &["shop", "shop-staging"], Sharing::Nothing),
            ("eu", None, &["shop-eu", "shop-staging"], Sharing::Nothing),
            ("eu", Some("eu"), &["shop", "shop-staging"], Sharing::Nothing),
        ] {
            assert_eq!(
                sharing(selected, declared, existing),
                expected,
                "{selected} {declared:?} {existing:?}"
            );
        }
    }
}
