//! Reduces the spec of a preview to the things that it may have. Its manifest comes from a pull request,
//! so it is not trusted, and neither is its `[environment.preview]`.
//!
//! The new spec is assembled from a list of fields. A field that is added later stays out until it is listed.

use super::records::{PREVIEW, Preview};
use crate::Fault;
use nodectl_model::ClusterState;
use nodectl_model::app::alert::{APP_RULES, AlertSpec};
use nodectl_model::app::autoscale::AutoscaleSpec;
use nodectl_model::app::backup::BackupSpec;
use nodectl_model::app::config::Config;
use nodectl_model::app::network::NetworkSpec;
use nodectl_model::app::placement::Placement;
use nodectl_model::app::secret::SecretRef;
use nodectl_model::app::sidecar::Sidecar;
use nodectl_model::app::volume::{Mount, Source};
use nodectl_model::app::{AppSpec, DeployPolicy, ProcessSpec, RouteSpec};
use nodectl_model::forge::{PREVIEWS, setting_key};
use nodectl_model::ids::{AppKey, SecretName};
use nodectl_model::project::{main_process, public_process};
use nodectl_model::routes::options::{RouteOptions, TlsMode};
use nodectl_model::routes::path_matches;
use nodectl_model::task::{Kind, Limits, Task};
use nodectl_model::tenant::hosts::LOCALHOST;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A process may reserve this much, or as much as the same process of the original app.
const MEMORY_BYTES_ALLOWED: u64 = 1 << 30;
const CPU_MILLI_ALLOWED: u64 = 1000;

/// The limits of one preview.
pub struct Confinement<'a> {
    state: &'a ClusterState,
    app: &'a AppKey,
    preview: Preview,
    /// The spec of the app that it is a copy of.
    original: Option<&'a AppSpec>,
}

impl<'a> Confinement<'a> {
    /// The app that it is a copy of.
    pub fn original_key(&self) -> AppKey {
        self.preview.parent_key(self.app)
    }

    /// `None` if `app` is not a preview.
    ///
    /// # Errors
    /// The preview was removed during its build or deploy.
    pub fn of(state: &'a ClusterState, app: &'a AppKey) -> Result<Option<Self>, Fault> {
        match state.read(&PREVIEW, &setting_key(PREVIEWS, app))? {
            None => Ok(None),
            Some(preview) if !Preview::has_ended(state, app) => {
                let preview = Preview { options: preview.current_options(state, app), ..preview };
                let original = state.app(&preview.parent_key(app)).and_then(|it| state.active_release(it));
                Ok(Some(Self { state, app, original: original.map(|release| &*release.spec), preview }))
            }
            Some(_) => Err(being_removed(app)),
        }
    }

    pub fn allows_secret(&self, name: &SecretName) -> bool {
        self.preview.options.secrets.contains(name)
    }

    /// Lowers the limits of a build to those of the original app's last one, or else to the `defaults`.
    pub fn build_limits(&self, wanted: Limits, defaults: Limits) -> Limits {
        let is_original = |task: &Task| {
            task.kind == Kind::Build
                && task.tenant == self.app.tenant.as_str()
                && task.owner == self.preview.parent.as_str()
        };
        let allowed = self.state.tasks().into_iter().find(is_original).map_or(defaults, |task| task.limits);
        Limits {
            cpu_max_milli: lower_cap(wanted.cpu_max_milli, allowed.cpu_max_milli),
            memory_bytes: wanted.memory_bytes.min(allowed.memory_bytes),
            disk_bytes: wanted.disk_bytes.min(allowed.disk_bytes),
            timeout: wanted.timeout.min(allowed.timeout),
        }
    }

    /// The processes and routes of the original app, without its variables and files: the start for a preview that has
    /// no manifest.
    pub fn template(&self) -> Option<AppSpec> {
        let original = self.original?;
        let mut bare = AppSpec { processes: original.processes.clone(), ..AppSpec::default() };
        bare.for_each_process(|process| {
            process.env.retain(|name, _| name.starts_with("NODECTL_"));
            process.container.files.clear();
        });

        // A header that the proxy adds may be a credential.
        let (mut routes, tcp) = (original.routes.clone(), original.tcp.clone());
        for route in &mut routes {
            Arc::make_mut(&mut route.options).request_headers.clear();
        }
        Some(AppSpec { routes, tcp, network: original.network.clone(), ..bare })
    }

    /// Replaces `spec`, and returns a note for each thing that it loses.
    pub fn apply(&self, spec: &mut AppSpec) -> Vec<String> {
        let mut omitted = BTreeSet::new();
        let sets = &self.preview.options.config_sets;
        for set in spec.config_sets().iter().filter(|set| !sets.contains(set)) {
            omitted.insert(format!("the config set {set} (--preview-config allows it)"));
        }
        omitted.extend(spec.jobs.iter().map(|job| format!("the job {}", job.name)));
        self.close_routes_with_own_authenticator(&mut spec.routes, &mut omitted);

        let env = spec.manifest_env().clone();
        let mut names = spec.manifest_secrets();
        names.retain(|_, name| self.keeps_secret(name, &mut omitted));
        let config = Config {
            sets: sets.clone(),
            manifest: env.clone(),
            manifest_secrets: names.clone(),
            ..Config::default()
        };

        let mut tcp = spec.tcp.clone();
        for port in tcp.iter_mut().filter_map(|service| service.public_port.take()) {
            omitted.insert(format!("the public port {port}"));
        }

        let mut processes = BTreeMap::new();
        for (name, process) in &spec.processes {
            let original = self.original.and_then(|spec| spec.processes.get(name));
            processes.insert(name.clone(), self.process(process, original, &mut omitted));
        }

        // A rollout holds its tenant's slot for pull requests.
        let original_deadline = self.original.map_or(Duration::ZERO, |it| it.deploy.deadline);
        let deadline = spec.deploy.deadline.min(original_deadline.max(DeployPolicy::default().deadline));

        *spec = AppSpec {
            processes,
            routes: self.routes(spec),
            env,
            secrets: names.into_iter().map(|(variable, name)| (variable, SecretRef::newest(name))).collect(),
            config: (!sets.is_empty()).then_some(config),
            deploy: DeployPolicy { deadline, ..DeployPolicy::default() },
            tcp,
            images: spec.images.clone(),
            stored_files: spec.stored_files.clone(),
            provenance: spec.provenance.clone(),
            alerts: Some(AlertSpec { disabled: APP_RULES.map(str::to_owned).into(), ..AlertSpec::default() }),
            network: self.network(&spec.network, &mut omitted),
            ..AppSpec::default()
        };
        omitted.into_iter().map(|thing| format!("a preview does not get {thing}")).collect()
    }

    fn keeps_secret(&self, name: &SecretName, omitted: &mut BTreeSet<String>) -> bool {
        if !self.allows_secret(name) {
            omitted.insert(format!("the secret {name} (--preview-secret allows it)"));
        }
        self.allows_secret(name)
    }

    fn process(
        &self,
        wanted: &ProcessSpec,
        original: Option<&ProcessSpec>,
        omitted: &mut BTreeSet<String>,
    ) -> ProcessSpec {
        let (mut secrets, mut secret_files) = (wanted.secrets.clone(), wanted.secret_files.clone());
        secrets.retain(|_, secret| self.keeps_secret(&secret.name, omitted));
        secret_files.retain(|file| self.keeps_secret(&file.secret.name, omitted));

        let mounts: Vec<Mount> = wanted.mounts.iter().filter_map(|mount| own_mount(mount, omitted)).collect();
        let no_backup = BackupSpec { is_opted_out: true, ..BackupSpec::default() };
        let backups =
            mounts.iter().filter_map(|mount| Some((mount.volume_name()?.to_owned(), no_backup.clone())));

        // It runs on the nodes that the original may use.
        let placement = original.map_or_else(Placement::default, |original| Placement {
            pool: original.placement.pool.clone(),
            constraints: original.placement.constraints.clone(),
            ..Placement::default()
        });

        let mut container = wanted.container.clone();
        for port in std::mem::take(&mut container.public_udp).into_keys() {
            omitted.insert(format!("the public UDP port {port}"));
        }

        let can_sleep = wanted.port.is_some() && wanted.count > 0 && !wanted.once;
        let cpu_max_milli = lower_cap(wanted.cpu_max_milli, original.and_then(|it| it.cpu_max_milli));
        let cpu_milli = wanted.cpu_milli.min(original.map_or(0, |it| it.cpu_milli).max(CPU_MILLI_ALLOWED));
        ProcessSpec {
            command: wanted.command.clone(),
            count: wanted.count.min(1),
            cpu_milli: cpu_milli.min(cpu_max_milli.unwrap_or(u64::MAX)),
            cpu_max_milli,
            memory_bytes: wanted
                .memory_bytes
                .min(original.map_or(0, |it| it.memory_bytes).max(MEMORY_BYTES_ALLOWED)),
            pids_max: wanted
                .pids_max
                .min(original.map_or(0, |it| it.pids_max).max(ProcessSpec::default().pids_max)),
            port: wanted.port,
            health: wanted.health.clone(),
            liveness: wanted.liveness.clone(),
            stop: wanted.stop.clone(),
            env: wanted.env.clone(),
            read_only_root: wanted.read_only_root,
            placement: Placement { exclusive: wanted.placement.exclusive, ..placement },
            backups: backups.collect(),
            mounts,
            secrets,
            secret_files,
            once: wanted.once,
            container,
            uptests: wanted.uptests.clone(),
            autoscale: can_sleep.then(|| self.sleep_policy(wanted)),
            priority: Some(nodectl_model::app::priority::LOW),
            sidecars: wanted.sidecars.iter().filter_map(|sidecar| self.sidecar(sidecar, omitted)).collect(),
            ..ProcessSpec::default()
        }
    }

    /// A sidecar has the limits of a process. Its image must be from a repository that the original's sidecars use,
    /// because a pull request could otherwise read any image that the tenant may pull.
    fn sidecar(&self, wanted: &Sidecar, omitted: &mut BTreeSet<String>) -> Option<Sidecar> {
        let processes = self.original.into_iter().flat_map(|spec| spec.processes.values());
        let originals: Vec<&Sidecar> = processes.flat_map(|process| &process.sidecars).collect();
        if let Some(image) = &wanted.image {
            let mut known = originals.iter().filter_map(|sidecar| sidecar.image.as_ref());
            if !known.any(|known| known.repository() == image.repository()) {
                omitted.insert(format!(
                    "the sidecar {}, whose image no sidecar of its original has",
                    wanted.name
                ));
                return None;
            }
        }

        let original = originals.iter().find(|it| it.name == wanted.name).map(|it| &it.process);
        let confined = self.process(&wanted.process, original, omitted);
        // These are its process's.
        let process =
            ProcessSpec { placement: Placement::default(), autoscale: None, priority: None, ..confined };
        Some(Sidecar { process, ..wanted.clone() })
    }

    fn sleep_policy(&self, wanted: &ProcessSpec) -> AutoscaleSpec {
        let own = wanted.autoscale.as_ref().filter(|policy| policy.min == 0);
        let idle_after = Duration::from_millis(self.preview.options.idle_after_ms);
        AutoscaleSpec {
            min: 0,
            max: 1,
            idle_after: own.map_or(idle_after, |policy| policy.idle_after.min(idle_after)),
            wake_timeout: own.and_then(|policy| policy.wake_timeout),
            ..AutoscaleSpec::default()
        }
    }

    fn network(&self, wanted: &NetworkSpec, omitted: &mut BTreeSet<String>) -> NetworkSpec {
        let options = &self.preview.options;
        let (depends_on, denied): (Vec<_>, Vec<_>) =
            wanted.depends_on.iter().cloned().partition(|it| options.dependencies.contains(&it.to_string()));
        omitted.extend(denied.iter().map(|app| format!("access to {app} (--preview-dependency allows it)")));
        for entry in wanted.databases.iter().filter(|it| Some(&it.database) != options.database.as_ref()) {
            omitted.insert(format!("the database {} (--preview-database gives it a fork)", entry.database));
        }

        let original = self.state.app(&self.preview.parent_key(self.app));
        let egress = match (wanted.egress.clone(), original.and_then(|app| self.state.egress_groups(app))) {
            (Some(own), Some(limit)) => Some(&own & &limit),
            (own, limit) => own.or(limit),
        };
        NetworkSpec {
            depends_on,
            declared_callers_only: true,
            is_isolated: true,
            is_private: wanted.is_private,
            egress,
            ..NetworkSpec::default()
        }
    }

    /// Moves the routes of the app's main host, and those for any host, to the preview's own host.
    fn routes(&self, spec: &AppSpec) -> Vec<RouteSpec> {
        let Some(public) = public_process(spec) else { return Vec::new() };
        let (host, tls) = self
            .state
            .domain_host(self.app, spec)
            .unwrap_or_else(|| (self.app.default_host(LOCALHOST), TlsMode::Off));

        let is_to_main = |route: &&RouteSpec| {
            Some(&route.process) == main_process(spec) && route.options.redirect.is_none()
        };
        let main_host = spec.routes.iter().filter(is_to_main).find_map(|route| route.host.as_ref());
        // A password on any host of the process stays, as it does for the app's own default host.
        let restricted =
            spec.routes.iter().filter(is_to_main).filter(|route| route.options.restricts_access());
        let of_main_host = spec.routes.iter().filter(|route| route.host.as_ref() == main_host);
        let of_any_host = spec.routes.iter().filter(|route| route.host.is_none());

        let mut routes: Vec<RouteSpec> = Vec::new();
        for route in restricted.chain(of_main_host).chain(of_any_host) {
            if !routes
                .iter()
                .any(|it| it.path == route.path && it.options.has_same_conditions(&route.options))
            {
                let options = RouteOptions {
                    tls,
                    ask: None,
                    https_redirect: None,
                    hsts: None,
                    ..RouteOptions::clone(&route.options)
                };
                routes.push(RouteSpec {
                    host: Some(host.clone()),
                    options: Arc::new(options),
                    ..route.clone()
                });
            }
        }

        let options = Arc::new(RouteOptions { tls, ..RouteOptions::default() });
        let blank = RouteSpec { host: Some(host), path: String::new(), process: public.clone(), options };
        self.inherit_restrictions(&mut routes, &blank);
        routes
    }

    /// Allows only the original's authenticators, because `forward_auth` could otherwise call any app of the tenant.
    fn close_routes_with_own_authenticator(&self, routes: &mut [RouteSpec], omitted: &mut BTreeSet<String>) {
        for route in routes.iter_mut().filter(|route| route.options.forward_auth.is_some()) {
            let mut originals = self.original.iter().flat_map(|spec| &spec.routes);
            if originals.all(|original| original.options.forward_auth != route.options.forward_auth) {
                let options = Arc::make_mut(&mut route.options);
                options.forward_auth = None;
                options.admit_nobody();
                omitted
                    .insert(format!("a forward_auth that its original lacks, so {} is closed", route.path));
            }
        }
    }

    /// Closes the paths that are closed in the original, whose password may not come from this manifest.
    fn inherit_restrictions(&self, routes: &mut Vec<RouteSpec>, blank: &RouteSpec) {
        let Some(original) = self.original else { return };
        let is_unconditional = |route: &RouteSpec| route.options.has_same_conditions(&blank.options);

        for guard in &original.routes {
            let is_to_main = Some(&guard.process) == main_process(original);
            if !is_to_main || !guard.options.restricts_access() || !is_unconditional(guard) {
                continue;
            }
            if !routes.iter().any(|route| route.path == guard.path && is_unconditional(route)) {
                routes.push(RouteSpec { path: guard.path.clone(), ..blank.clone() });
            }

            for route in routes.iter_mut() {
                if path_matches(&guard.path, &route.path) && !route.options.restricts_access() {
                    Arc::make_mut(&mut route.options).restrict_like(&guard.options);
                }
            }
        }
    }
}

pub fn being_removed(app: &AppKey) -> Fault {
    Fault::Conflict(format!("the preview {app} is being removed"))
}

/// `None` is no cap.
fn lower_cap(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).min()
}

/// A volume is keyed by its app, so a preview's starts empty. It reserves no disk space.
fn own_mount(mount: &Mount, omitted: &mut BTreeSet<String>) -> Option<Mount> {
    let source = match &mount.source {
        Source::Volume { name, is_separate, .. } => {
            Source::Volume { name: name.clone(), size_bytes: None, is_separate: *is_separate }
        }
        Source::Shared { name, .. } => Source::Shared { name: name.clone(), owner: None },
        Source::Tmpfs { .. } => mount.source.clone(),
        Source::Host { path } => {
            omitted.insert(format!("the host path {path}"));
            return None;
        }
    };
    Some(Mount { source, ..mount.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::PreviewOptions;
    use nodectl_model::app::UserNamespace;
    use nodectl_model::ids::{AppName, ConfigSetName, ProcessName, TenantName};
    use nodectl_model::manifest;

    const PRODUCTION: &str = r#"
        app = "shop"
        image = "shop:1"
        config = ["live"]
        depends_on = ["billing", "search"]
        databases = ["main"]
        project = { name = "live" }
        env = { MODE = "live", KEY = { secret = "live-key" }, TEST_KEY = { secret = "test-key" } }
        publish = { KEY = { secret = "live-key" } }
        tcp = [{ process = "api", public_port = 2222 }]
        job = [{ name = "mail", schedule = "@daily", command = "mail" }]
        route = [
            { host = "old.example.com", redirect = "https://shop.example.com" },
            { host = "shop.example.com", tls = "auto" },
            { host = "shop.example.com", path = "/api", process = "api" },
            { path = "/any" },
        ]

        [process.web]
        port = 80
        count = 9
        memory = "64GB"
        userns = "host"
        pool = "*"
        secrets = ["live-key"]
        env.OWN = { secret = "live-key" }
        volumes = ["data:/data", "/srv:/srv"]

        [process.api]
        command = "api"
        port = 81
    "#;

    fn confine(spec: &mut AppSpec, options: PreviewOptions) -> Vec<String> {
        confine_beside(None, spec, options)
    }

    fn confine_beside(
        original: Option<&AppSpec>,
        spec: &mut AppSpec,
        options: PreviewOptions,
    ) -> Vec<String> {
        let state = ClusterState::default();
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop-pr-1").unwrap() };
        let parent = AppName::new("shop").unwrap();
        let preview = Preview {
            parent,
            pull_request: Some(1),
            expires_at_ms: 0,
            options,
            own_grants: None,
            is_suspended: false,
        };
        Confinement { state: &state, app: &app, preview, original }.apply(spec)
    }

    #[test]
    fn a_preview_keeps_nothing_of_production() {
        let mut spec = manifest::parse("nodectl.toml", PRODUCTION).unwrap().spec;

        let notes = confine(&mut spec, PreviewOptions::default());

        assert!(spec.all_secrets().is_empty() && spec.config_sets().is_empty() && spec.jobs.is_empty());
        let isolated =
            NetworkSpec { declared_callers_only: true, is_isolated: true, ..NetworkSpec::default() };
        assert_eq!((&spec.network, spec.tcp[0].public_port), (&isolated, None));
        let routes: Vec<String> = spec
            .routes
            .iter()
            .map(|it| format!("{}{} {}", it.host.as_deref().unwrap(), it.path, it.process))
            .collect();
        assert_eq!(
            routes,
            ["shop-pr-1.localhost/ web", "shop-pr-1.localhost/api api", "shop-pr-1.localhost/any web"]
        );

        let web = &spec.processes[&ProcessName::new("web").unwrap()];
        assert_eq!((web.count, web.memory_bytes, web.user_namespace), (1, 1 << 30, UserNamespace::Private));
        assert_eq!((web.mounts.len(), &web.placement), (1, &Placement::default()));
        assert_eq!(web.autoscale.as_ref().map(|policy| (policy.min, policy.max)), Some((0, 1)));
        assert!(notes.iter().any(|note| note.contains("the secret live-key")), "{notes:?}");
    }

    #[test]
    fn a_preview_cannot_lift_the_cpu_cap_or_extend_its_rollout() {
        let parse = |rest: &str| {
            let text = format!("app = 'shop'\nimage = 'shop:1'\nprocess.web.port = 80\n{rest}");
            manifest::parse("nodectl.toml", &text).unwrap().spec
        };
        let mut spec = parse("deploy.deadline = '1h'");

        confine_beside(Some(&parse("process.web.cpu_max = '2'")), &mut spec, PreviewOptions::default());

        let web = &spec.processes[&ProcessName::new("web").unwrap()];
        assert_eq!((web.cpu_max_milli, spec.deploy.deadline.as_secs()), (Some(2000), 300));
    }

    #[test]
    fn a_preview_confines_its_sidecars_and_drops_those_of_other_images() {
        let parse = |sidecars: &str| {
            let text = format!("app = 'shop'\nimage = 'shop:1'\nprocess.web.sidecar = [{sidecars}]");
            manifest::parse("nodectl.toml", &text).unwrap().spec
        };
        let mut spec =
            parse("{ image = 'proxy:2', memory = '64GB', secrets = ['live'] }, { image = 'billing:1' }");

        let notes =
            confine_beside(Some(&parse("{ image = 'proxy:1' }")), &mut spec, PreviewOptions::default());

        let sidecars = &spec.processes[&ProcessName::new("web").unwrap()].sidecars;
        let kept: Vec<_> = sidecars.iter().map(|it| (it.name.as_str(), it.process.memory_bytes)).collect();
        assert_eq!(kept, [("proxy", 1 << 30)]);
        assert!(spec.all_secrets().is_empty());
        assert!(notes.iter().any(|note| note.contains("the sidecar billing")), "{notes:?}");
    }

    #[test]
    fn a_preview_of_a_restricted_app_is_restricted() {
        let open = "app = 'shop'\nimage = 'shop:1'\nprocess.web.port = 80\n";
        let closed = format!("{open}route = [{{ host = 'shop.test', allow = ['10.0.0.0/8'] }}]");
        let original = manifest::parse("nodectl.toml", &closed).unwrap().spec;

        for (routes, count) in [("", 1), ("route = [{ path = '/api' }]", 2)] {
            let mut spec = manifest::parse("nodectl.toml", &format!("{open}{routes}")).unwrap().spec;
            confine_beside(Some(&original), &mut spec, PreviewOptions::default());

            assert_eq!(spec.routes.len(), count);
            assert!(spec.routes.iter().all(|route| route.options.allow == ["10.0.0.0/8"]), "{routes}");
        }
    }

    #[test]
    fn a_preview_calls_only_the_authenticator_of_its_original() {
        let spec_with = |key: &str| {
            let text = format!("app = 'shop'\nprocess.web.port = 80\n[[route]]\nhost = 'shop.test'\n{key}");
            manifest::parse("nodectl.toml", &text).unwrap().spec
        };
        let own = "forward_auth = 'http://auth.internal'";

        for (key, url, allow) in [
            (own, Some("http://auth.internal"), ""),
            ("", Some("http://auth.internal"), ""),
            ("forward_auth = 'http://billing.internal'", None, "0.0.0.0/32"),
        ] {
            let mut spec = spec_with(key);
            confine_beside(Some(&spec_with(own)), &mut spec, PreviewOptions::default());

            let options = &spec.routes[0].options;
            assert_eq!(options.forward_auth.as_ref().map(|auth| auth.url.as_str()), url, "{key}");
            assert_eq!(options.allow.concat(), allow, "{key}");
        }
    }

    #[test]
    fn a_preview_keeps_the_things_that_were_allowed_also_in_its_next_release() {
        let mut spec = manifest::parse("nodectl.toml", PRODUCTION).unwrap().spec;
        let options = PreviewOptions {
            config_sets: vec![ConfigSetName::new("test").unwrap()],
            secrets: [SecretName::new("test-key").unwrap()].into(),
            dependencies: ["search".to_owned()].into(),
            ..PreviewOptions::default()
        };

        confine(&mut spec, options.clone());

        assert_eq!(spec.secrets.keys().collect::<Vec<_>>(), ["TEST_KEY"]);
        assert_eq!(spec.config_sets(), options.config_sets);
        assert_eq!(spec.network.depends_on.iter().map(ToString::to_string).collect::<Vec<_>>(), ["search"]);

        let mut next = spec.clone();
        assert!(confine(&mut next, options).is_empty());
        assert_eq!(next, spec);
    }
}
