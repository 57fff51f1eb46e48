//! The images, tasks and build cache entries that a caller may use.
//!
//! Each belongs to one tenant. Within it, an image belongs to the app that the last part of its
//! repository names: `shop:1.4` and `ghcr.io/acme/shop:1.4` belong to `shop`. An image that is named
//! after no app, such as a base image, can be deployed and built on by every app of the tenant.

use crate::{Fault, auth};
use nodectl_forge::records::Preview;
use nodectl_images::Reuse;
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::command::ImageRecord;
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::manifest::built::{INPUTS_LABEL, REVISION_LABEL};
use nodectl_model::task::Kind;
use nodectl_model::tenant::rights::{Grant, Rights, Role};
use nodectl_project::private_files::LEFT_OUT_LABEL;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ImageScope {
    pub tenant: TenantName,
    /// The apps for which the caller has the role that its call needs.
    reach: Reach,
    /// The apps for which it has any role. It may also deploy their images, except the generated ones.
    readable: Reach,
    /// The apps that it may deploy.
    deployable: Reach,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Reach {
    /// An administrator in the default tenant, who also manages the nodes' stores and caches.
    Cluster,
    Tenant,
    Apps(BTreeSet<AppName>),
}

impl Reach {
    fn new(tenant: &TenantName, rights: &Rights, role: Role) -> Self {
        match rights {
            Rights::Administrator if tenant.is_default() => Reach::Cluster,
            Rights::Member(grants) if !rights.allows(tenant, None, role) => {
                let enough = grants.iter().filter(|grant| grant.tenant == *tenant && grant.role >= role);
                Reach::Apps(enough.filter_map(|grant| grant.app.clone()).collect())
            }
            Rights::Administrator | Rights::Member(_) => Reach::Tenant,
        }
    }

    fn covers(&self, name: &str) -> bool {
        match self {
            Reach::Apps(apps) => apps.iter().any(|app| app.as_str() == last_part(name)),
            Reach::Cluster | Reach::Tenant => true,
        }
    }

    fn to_grants(&self, tenant: &TenantName, role: Role) -> Vec<Grant> {
        let grant = |app| Grant { tenant: tenant.clone(), role, app };
        match self {
            Reach::Cluster => Vec::new(),
            Reach::Tenant => vec![grant(None)],
            Reach::Apps(apps) => apps.iter().cloned().map(Some).map(grant).collect(),
        }
    }
}

impl ImageScope {
    /// The scope of a call that needs `role`. The caller has checked that `rights` include it in `tenant`.
    pub fn new(tenant: TenantName, rights: &Rights, role: Role) -> Self {
        let reach = Reach::new(&tenant, rights, role);
        let readable = Reach::new(&tenant, rights, Role::Viewer);
        let deployable = Reach::new(&tenant, rights, Role::Deployer);
        Self { tenant, reach, readable, deployable }
    }

    /// The scope of the current call in a tenant that it is authorized for.
    pub fn of_caller(tenant: TenantName) -> Self {
        match auth::current() {
            Some(call) => Self::new(tenant, &call.rights, call.required_role()),
            None => Self { tenant, reach: Reach::Tenant, readable: Reach::Tenant, deployable: Reach::Tenant },
        }
    }

    /// Resolves and authorizes the `tenant` field of a request.
    pub fn of_request(tenant: &str) -> Result<Self, Fault> {
        crate::tenant(tenant).map(Self::of_caller)
    }

    /// The grants from which another server derives the same scope for a deployer; none for the whole cluster.
    pub fn to_grants(&self) -> Vec<Grant> {
        let mut grants = self.reach.to_grants(&self.tenant, Role::Deployer);
        if self.readable != self.reach {
            grants.extend(self.readable.to_grants(&self.tenant, Role::Viewer));
        }
        grants
    }

    /// The apps that the caller is limited to.
    pub fn apps(&self) -> Option<&BTreeSet<AppName>> {
        match &self.reach {
            Reach::Apps(apps) => Some(apps),
            Reach::Cluster | Reach::Tenant => None,
        }
    }

    /// Whether the caller may manage the image, repository or app of this name.
    pub fn owns(&self, name: &str) -> bool {
        self.reach.covers(name)
    }

    pub fn check_owns(&self, name: &str) -> Result<(), Fault> {
        let Some(apps) = self.apps().filter(|_| !self.owns(name)) else { return Ok(()) };
        let apps: Vec<&str> = apps.iter().map(AppName::as_str).collect();
        Err(Fault::Denied(format!(
            "your access is limited to app {}, so it covers images such as {}:TAG but not {name}",
            apps.join(", "),
            apps.first().unwrap_or(&"APP")
        )))
    }

    /// Whether the caller may deploy the image of this name, or build on it.
    pub fn may_use(&self, state: &ClusterState, name: &str) -> bool {
        // A database has no images of its own, but is often named like one.
        let is_app = |app| {
            let key = AppKey { tenant: self.tenant.clone(), app };
            state.app(&key).is_some() && state.database(&key).is_none()
        };
        self.owns(name)
            || (self.readable.covers(name) && !is_generated(name))
            || !AppName::new(last_part(name)).is_ok_and(is_app)
            || self.is_lent_to_preview(state, name)
    }

    /// Whether the caller may read the content of an image that it has found as `name`. Only deployers read one that the
    /// cluster built. A reference such as `shop@DIGEST` may name any app, so one of the stored names must allow it too.
    pub fn may_read(
        &self,
        state: &ClusterState,
        name: &str,
        image: &ImageRecord,
        labels: &BTreeMap<String, String>,
    ) -> bool {
        let stored = self.tenant_images(state).filter(|(_, record)| record.digest == image.digest);
        let names: Vec<&str> = stored.map(|(name, _)| name).collect();
        if self.deployable.covers(name)
            && (names.is_empty() || names.iter().any(|it| self.deployable.covers(it)))
        {
            return true;
        }

        // An earlier release gave some builds no label.
        let is_built =
            [INPUTS_LABEL, REVISION_LABEL, LEFT_OUT_LABEL].iter().any(|label| labels.contains_key(*label))
                || names.iter().chain([&name]).any(|name| is_generated(name))
                || state
                    .tasks()
                    .iter()
                    .any(|task| task.kind == Kind::Build && task.image == image.digest.as_str());
        !is_built
    }

    /// A preview may run its original's images, except the generated ones.
    fn is_lent_to_preview(&self, state: &ClusterState, name: &str) -> bool {
        let is_preview_of_owner = |app: &AppName| {
            let preview = Preview::of(state, &AppKey { tenant: self.tenant.clone(), app: app.clone() });
            preview.is_some_and(|preview| preview.parent.as_str() == last_part(name))
        };
        !is_generated(name) && self.apps().is_some_and(|apps| apps.iter().any(is_preview_of_owner))
    }

    /// The name of a static site that is uploaded as `written`. That of a preview is named like its builds, because
    /// the preview's removal deletes it, and `:latest` may be a user's.
    pub fn site_name(&self, state: &ClusterState, written: &str) -> String {
        let app = AppName::new(written).ok().map(|app| AppKey { tenant: self.tenant.clone(), app });
        match app.filter(|app| Preview::exists(state, app)) {
            Some(_) => format!("{written}:nodectl-build"),
            None => written.to_owned(),
        }
    }

    /// A pull may add an image that the tenant's apps share, but only its owner may replace one.
    pub fn check_may_pull(&self, state: &ClusterState, name: &str) -> Result<(), Fault> {
        let is_new = !state.images.contains_key(&(self.tenant.clone(), name.to_owned()));
        if is_new && self.may_use(state, name) { Ok(()) } else { self.check_owns(name) }
    }

    /// A current release of the caller's apps that has the image. A later build may have taken the image's name.
    pub fn release_of_digest<'a>(&self, state: &'a ClusterState, digest: &str) -> Option<&'a Arc<Release>> {
        let apps = state.apps_of(&self.tenant).filter(|app| self.owns(app.key.app.as_str()));
        let mut releases = apps.flat_map(|app| {
            [state.base_release(app), app.serving.and_then(|number| state.release(&app.key, number))]
        });
        releases.find_map(|release| release.filter(|it| it.image.as_str() == digest))
    }

    pub fn own_images<'a>(
        &'a self,
        state: &'a ClusterState,
    ) -> impl Iterator<Item = (&'a str, &'a Arc<ImageRecord>)> {
        self.tenant_images(state).filter(move |(name, _)| self.owns(name))
    }

    pub fn usable_images<'a>(
        &'a self,
        state: &'a ClusterState,
    ) -> impl Iterator<Item = (&'a str, &'a Arc<ImageRecord>)> {
        self.tenant_images(state).filter(move |(name, _)| self.may_use(state, name))
    }

    fn tenant_images<'a>(
        &'a self,
        state: &'a ClusterState,
    ) -> impl Iterator<Item = (&'a str, &'a Arc<ImageRecord>)> {
        let from_first = state.images.range((self.tenant.clone(), String::new())..);
        from_first.map_while(move |((tenant, name), record)| {
            (*tenant == self.tenant).then_some((name.as_str(), record))
        })
    }

    /// The stored layers that the caller's loads, pulls and pushes may use without supplying them.
    pub fn reuse(&self, state: &ClusterState) -> Reuse {
        if self.reach == Reach::Cluster {
            return Reuse::Any;
        }
        Reuse::LayersOf(
            self.usable_images(state).flat_map(|(_, record)| record.all_images()).cloned().collect(),
        )
    }

    /// Starts the keys of the caller's build cache entries for the repository `owner`. With the time in it, a later
    /// tenant of the same name inherits none. An app's namespace lies within that of its tenant.
    pub fn cache_namespace(&self, state: &ClusterState, owner: &str) -> String {
        let created_at_ms = state.tenant_created_at(&self.tenant).map_or(0, |time| time.unix_ms);
        let app = self.apps().map(|_| format!("{}/", last_part(owner))).unwrap_or_default();
        format!("{}.{created_at_ms}/{app}", self.tenant)
    }

    /// The starts of the keys of the build cache entries that the caller may delete.
    pub fn prunable_namespaces(&self, state: &ClusterState) -> Vec<String> {
        match &self.reach {
            Reach::Cluster => vec![String::new()],
            Reach::Tenant => vec![self.cache_namespace(state, "")],
            Reach::Apps(apps) => apps.iter().map(|app| self.cache_namespace(state, app.as_str())).collect(),
        }
    }
}

/// Whether a deploy made the image from an app's source, config or mounted files. It may then hold that app's secrets,
/// such as a `.env` that Git ignores.
fn is_generated(name: &str) -> bool {
    let tagged = name.split('@').next().unwrap_or_default();
    let is_built = tagged.rsplit_once(':').is_some_and(|(_, tag)| {
        matches!(tag, "nodectl-build" | "nodectl-rebuild") || tag.starts_with("source-")
    });
    is_built || name.starts_with("nodectl-files/")
}

/// `shop` for `ghcr.io/acme/shop:1.4`.
fn last_part(name: &str) -> &str {
    let last = name.rsplit('/').next().unwrap_or_default();
    last.split([':', '@']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(tenant: &str, app: Option<&str>) -> ImageScope {
        let (tenant, app) = (TenantName::new(tenant).unwrap(), app.map(|app| AppName::new(app).unwrap()));
        let rights = Rights::Member(vec![Grant { tenant: tenant.clone(), role: Role::Owner, app }]);
        ImageScope::new(tenant, &rights, Role::Deployer)
    }

    /// A viewer of the tenant who deploys `shop` and `blog`.
    fn mixed(role: Role) -> ImageScope {
        let tenant = TenantName::default_tenant();
        let grant = |role, app: &str| Grant { tenant: tenant.clone(), role, app: AppName::new(app).ok() };
        let grants =
            vec![grant(Role::Viewer, ""), grant(Role::Deployer, "shop"), grant(Role::Deployer, "blog")];
        ImageScope::new(tenant.clone(), &Rights::Member(grants), role)
    }

    #[test]
    fn the_role_of_the_call_selects_the_apps() {
        let names = ["shop:1", "blog:1", "wiki:1"];
        assert_eq!(names.map(|name| mixed(Role::Viewer).owns(name)), [true, true, true]);
        assert_eq!(names.map(|name| mixed(Role::Deployer).owns(name)), [true, true, false]);

        let prunable = mixed(Role::Deployer).prunable_namespaces(&ClusterState::default());
        assert_eq!(prunable, ["default.0/blog/", "default.0/shop/"]);
    }

    #[test]
    fn only_a_deployer_saves_a_built_image_under_any_name() {
        let image = ImageRecord {
            digest: nodectl_model::ids::Digest::new(&format!("sha256:{:064x}", 1)).unwrap(),
            size_bytes: 1,
            platform: "linux/amd64".into(),
            loaded_at: Default::default(),
            variants: Default::default(),
            provenance: None,
        };
        for (name, label, expected) in [
            ("wiki:1.4", "maintainer", true),
            ("wiki:1.4", "nodectl.inputs", false),
            ("wiki:pipeline-12", "nodectl.revision", false),
            ("shop:1.4", "nodectl.inputs", true),
            ("shop:nodectl-build", "maintainer", true),
            ("wiki:nodectl-build", "maintainer", false),
            ("wiki:nodectl-rebuild@sha256:12", "maintainer", false),
            ("wiki:source-0123", "maintainer", false),
            ("nodectl-files/wiki:latest", "maintainer", false),
        ] {
            let labels = [(label.to_owned(), String::new())].into();
            let may_read = mixed(Role::Viewer).may_read(&ClusterState::default(), name, &image, &labels);
            assert_eq!(may_read, expected, "{name} with {label}");
        }
    }

    #[test]
    fn an_app_owns_the_repositories_that_end_in_its_name() {
        let shop = member("billing", Some("shop"));
        for name in ["shop", "shop:1", "shop@sha256:12", "localhost:5000/acme/shop:1"] {
            assert!(shop.owns(name), "{name}");
        }
        for name in ["shop2:1", "blog:shop", "shop/blog:1", "shop:5000/blog"] {
            assert!(!shop.owns(name), "{name}");
        }
    }

    #[test]
    fn a_preview_may_run_only_the_released_images_of_its_original() {
        use nodectl_model::cluster::settings::SettingChange;
        use nodectl_model::command::{Action, Command};

        let mut state = ClusterState::default();
        let record = r#"{"parent": "shop", "pull_request": 1, "expires_at_ms": 0, "options": {}}"#;
        let change = SettingChange::set("forge/preview/default/shop-pr-1", record);
        let command = Command::new(state.now, "test", Action::ChangeSettings(vec![change]));
        state.apply(1, &command).0.into_result().unwrap();

        let preview = member("default", Some("shop-pr-1"));
        let names = ["shop:1", "shop:nodectl-build", "nodectl-files/shop:latest", "blog:1"];
        assert_eq!(names.map(|name| preview.is_lent_to_preview(&state, name)), [true, false, false, false]);
        assert!(!member("default", Some("blog")).is_lent_to_preview(&state, "shop:1"));
    }

    #[test]
    fn removing_a_preview_deletes_its_site_but_not_a_users_latest() {
        use nodectl_forge::previews::generated_images;
        use nodectl_model::cluster::settings::SettingChange;
        use nodectl_model::command::{Action, Command};

        let mut state = ClusterState::default();
        let record = r#"{"parent": "shop", "pull_request": null, "expires_at_ms": 0, "options": {}}"#;
        let change = SettingChange::set("forge/preview/default/demo", record);
        state.apply(1, &Command::new(state.now, "test", Action::ChangeSettings(vec![change])));
        let (scope, generated) = (member("default", None), generated_images(&AppName::new("demo").unwrap()));

        assert!(generated.contains(&scope.site_name(&state, "demo")));
        assert!(!generated.contains(&"demo:latest".to_owned()));
        assert_eq!(scope.site_name(&state, "shop"), "shop");
    }

    #[test]
    fn a_scope_survives_forwarding() {
        let administrator = |tenant| {
            ImageScope::new(TenantName::new(tenant).unwrap(), &Rights::Administrator, Role::Deployer)
        };
        for scope in [
            administrator("default"),
            administrator("billing"),
            member("default", None),
            member("billing", Some("shop")),
            mixed(Role::Deployer),
        ] {
            let rights = Rights::of_grants(scope.to_grants());
            assert_eq!(ImageScope::new(scope.tenant.clone(), &rights, Role::Deployer), scope);
        }
    }

    #[test]
    fn members_of_the_default_tenant_neither_reuse_nor_prune_everything() {
        let (state, scope) = (ClusterState::default(), member("default", None));
        assert_eq!(scope.reuse(&state), Reuse::LayersOf([].into()));
        assert_eq!(scope.prunable_namespaces(&state), ["default.0/"]);
    }
}
