//! Validates a request for a task, and derives its record, its requirements and its work.

use crate::public::images::ImageScope;
use crate::public::stacks::build::StackJob;
use crate::public::stacks::tracker::Tracker;
use crate::public::workloads::configuration::build_secrets;
use crate::public::workloads::rollout::refusals::environments;
use crate::public::workloads::rollout::refusals::privileges;
use crate::public::workloads::target;
use crate::{Api, Fault};
use nodectl_agent::task::{Build, Method, Run};
use nodectl_build::{buildpack, dockerfile};
use nodectl_forge::confine::Confinement;
use nodectl_forge::grants;
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::secret::{SecretId, SecretValue};
use nodectl_model::database::Engine;
use nodectl_model::ids::{AppKey, AppName, NodeId, ProcessName, SecretName, TenantName};
use nodectl_model::project::main_process;
use nodectl_model::resources::Bytes;
use nodectl_model::routes::policy::Caller;
use nodectl_model::syntax::quantity::{Span, parse_bytes, parse_cpu_milli, parse_duration};
use nodectl_model::task::{DEFAULT_DISK_BYTES, Kind, Limits, Task};
use nodectl_model::{ClusterState, manifest};
use nodectl_project::dockerfile::{Dockerfile, SECRETS_ARGUMENT};
use nodectl_proto::v1::{self, build_spec, task_start};
use nodectl_scheduler::task::Requirements;
use std::collections::BTreeMap;
use std::time::Duration;

const DEFAULT_RUN_TIMEOUT: Duration = Duration::from_hours(24);
const DEFAULT_BUILD_TIMEOUT: Duration = Duration::from_hours(1);
const TIMEOUT_MAX: Duration = Duration::from_hours(30 * 24);
/// Keeps a record well below the size limit of a setting.
const COMMAND_BYTES_MAX: usize = 32 << 10;

pub(super) struct Prepared {
    pub tenant: TenantName,
    pub task: Task,
    pub requirements: Requirements,
    pub work: Work,
    pub is_detached: bool,
}

pub(super) enum Work {
    Run(Run),
    Build { build: Build, tags: Vec<String>, tracker: Box<Tracker>, mirror_key: Option<String> },
    Stack { build: Build, job: Box<StackJob> },
}

impl Prepared {
    /// The node of `run --volumes`, which needs no free memory: it takes the place of a stopped instance.
    pub fn pinned_node(&self) -> Option<NodeId> {
        match &self.work {
            Work::Run(run) => run.volumes.first().filter(|_| !self.task.is_guest).map(|record| record.node),
            Work::Build { .. } | Work::Stack { .. } => None,
        }
    }
}

impl Api {
    pub(super) async fn prepare_task(
        &self,
        state: &ClusterState,
        scope: ImageScope,
        start: v1::TaskStart,
    ) -> Result<Prepared, Fault> {
        let mut prepared = match start.work {
            Some(task_start::Work::Run(spec)) => {
                let mut run = self.prepare_run(state, scope.tenant, spec).await?;
                if start.limits.as_ref().is_some_and(|limits| !limits.memory.is_empty()) {
                    run.task.memory_reservation_bytes = None;
                }
                run.task.limits = override_limits(run.task.limits, &start.limits.unwrap_or_default())?;
                run
            }
            Some(task_start::Work::Build(spec)) => {
                Box::pin(self.prepare_build(state, scope, spec, start.limits.as_ref())).await?
            }
            None => return Err(Fault::Invalid("a task needs a command or a build".into())),
        };
        prepared.requirements.memory_bytes = prepared.task.placed_bytes();
        prepared.requirements.preferred.extend(self.node);
        prepared.requirements.needs_server |= prepared.task.kind == Kind::Build;
        prepared.requirements.tolerates_cordon = true;
        Ok(prepared)
    }

    async fn prepare_run(
        &self,
        state: &ClusterState,
        tenant: TenantName,
        spec: v1::RunSpec,
    ) -> Result<Prepared, Fault> {
        let exec = spec.exec.unwrap_or_default();
        if serde_json::json!(exec.command).to_string().len() > COMMAND_BYTES_MAX {
            return Err(Fault::TooLarge(
                "the command is longer than 32 KiB; pass the script on standard input".into(),
            ));
        }

        let target = target::parse(&exec.target)?;
        let app = target::app(state, &tenant, &target.app)?;
        if state.database(&app.key).is_some_and(|database| database.engine == Engine::Postgres) {
            return Err(Fault::Conflict(format!(
                "{0} is a managed database: use `nodectl db connect {0}`, or `nodectl exec {0}`",
                app.key
            )));
        }

        // After a failed first deploy, a one-off command is the way to find out why.
        let release = app.serving.and_then(|number| state.release(&app.key, number));
        let release = release.or_else(|| state.releases_of(&app.key).last()).cloned();
        let release = release
            .ok_or_else(|| Fault::Conflict(format!("app {} has no release; deploy it first", app.key)))?;
        let release = state.release_to_start(&release).map_or(release, Into::into);
        let release = grants::without_withdrawn(state, &release)?.map_or(release, Into::into);

        let jobs = release.spec.jobs.iter().map(|job| (&job.name, &job.process));
        let processes: Vec<(&ProcessName, &ProcessSpec)> =
            release.spec.processes.iter().chain(jobs).collect();
        let wanted = match &target.process {
            None if spec.volumes => Some(super::volumes::default_process(&app.key, &release.spec)?),
            named => named.as_ref().or_else(|| main_process(&release.spec)),
        };
        let found = processes.iter().find(|(name, _)| wanted.is_none_or(|wanted| wanted == *name));
        let Some(&(name, process)) = found else {
            let names: Vec<_> = processes.iter().map(|(name, _)| name.as_str()).collect();
            return Err(Fault::NotFound(format!(
                "process {target} not found; the app has {}",
                names.join(", ")
            )));
        };

        let has_own_command = !exec.command.is_empty() || spec.entrypoint.is_some();
        let access = state
            .run_access(&release, name, has_own_command)
            .filter(|_| !spec.volumes && !spec.skips_volumes);
        let mut process = access.as_ref().map_or_else(|| process.clone(), |access| access.apply_to(process));
        process.keep_task_sidecars();
        let process = &process;
        let volumes = match &access {
            Some(access) => super::volumes::beside_instance(state, access)?,
            None if spec.volumes => {
                super::volumes::find(state, &app.key, (name, process), target.slot.unwrap_or(1))?
            }
            None => Vec::new(),
        };

        let task = Task {
            kind: Kind::Run,
            volumes: volumes.iter().map(|record| Task::volume_entry(&app.key, &record.key)).collect(),
            is_guest: access.is_some() && !volumes.is_empty(),
            owner: app.key.app.to_string(),
            image: release.image.to_string(),
            command: exec.command.clone(),
            revision: manifest::built::revision(&release.spec).to_owned(),
            retries: spec.retries,
            memory_reservation_bytes: process.default_reservation_bytes(),
            sidecar_memory_bytes: Some(process.total_memory_bytes() - process.memory_bytes)
                .filter(|it| *it > 0),
            limits: Limits {
                cpu_max_milli: process.cpu_max_milli,
                memory_bytes: process.command_memory_bytes(),
                disk_bytes: DEFAULT_DISK_BYTES,
                timeout: DEFAULT_RUN_TIMEOUT,
            },
            ..Task::default()
        };
        let platform = Some(self.host.image(&release.image).await?.platform);

        // Workers learn egress limits from the routing table, which lists only deployed apps.
        let is_deployed = !app.removing && app.serving.or(app.target).is_some();
        let needs_server = !is_deployed && state.egress_ranges(app).is_some();

        let placement = Some(process.placement.clone());
        let requirements = Requirements {
            placement,
            platform,
            needs_server,
            volumes: volumes.clone(),
            ..Requirements::default()
        }
        .with_variants_of(&release);
        let work = Work::Run(Run {
            entrypoint: spec.entrypoint,
            volumes,
            incarnation: state.incarnation,
            ..Run::new(&release, name, process, exec)
        });
        Ok(Prepared { tenant, task, requirements, work, is_detached: spec.detach })
    }

    async fn prepare_build(
        &self,
        state: &ClusterState,
        scope: ImageScope,
        spec: v1::BuildSpec,
        given_limits: Option<&v1::TaskLimits>,
    ) -> Result<Prepared, Fault> {
        let tenant = scope.tenant.clone();
        let job = match &spec.method {
            Some(build_spec::Method::Stack(wanted)) => {
                Some(StackJob::new(state, &scope, wanted, spec.pull, super::is_forwarded())?)
            }
            _ => None,
        };
        let (owner, tags) = match &job {
            Some(job) => (job.stack.id.task_owner(), Vec::new()),
            None => self.image_names(&scope, &spec.tags)?,
        };

        if spec.revision.len() > 128 || !spec.revision.chars().all(|c| c.is_ascii_graphic()) {
            return Err(Fault::Invalid("a revision has at most 128 ASCII characters and no spaces".into()));
        }

        let app = AppName::new(&owner).ok().map(|app| AppKey { tenant: tenant.clone(), app });
        let preview =
            app.as_ref().map(|app| crate::public::forge::confinement(state, app)).transpose()?.flatten();
        let network = spec.environment.as_ref().map(|it| environments::check_build(state, &tenant, it));
        let network = network.transpose()?;
        let caller = if preview.is_some() || spec.is_plan {
            Caller { is_isolated: true, ..Caller::of_tenant(tenant.clone()) }
        } else {
            environments::caller_of_build(state, &tenant, app.as_ref(), network.as_ref())
        };
        let depends_on = network.map(|network| network.depends_on);
        let mut options = dockerfile::Options {
            secrets: self.build_secrets(state, &scope, &spec, app.as_ref(), preview.as_ref())?,
            args: spec.args.clone(),
            no_cache: spec.no_cache,
            is_plan: spec.is_plan,
            cache_namespace: scope.cache_namespace(state, &owner),
            cache_scope: owner.clone(),
            tenant: tenant.clone(),
            target: String::new(),
            disk_bytes: 0,
            is_generated: false,
        };

        let method = match (spec.method.clone(), &job) {
            (_, Some(job)) => Method::Stack { script: job.script.clone() },
            (Some(build_spec::Method::Dockerfile(v1::DockerfileBuild { file_name, text, target })), _) => {
                dockerfile::check(&file_name, &text).map_err(|error| Fault::Invalid(error.0))?;
                options.target = target;
                let file = Dockerfile::parse(&file_name, &text);
                if let Some(app) = app.as_ref().filter(|_| file.arguments().contains_key(SECRETS_ARGUMENT)) {
                    options
                        .args
                        .insert(SECRETS_ARGUMENT.into(), super::app_secrets::version(state, app, &spec)?);
                }
                let names = file.revision_arguments();
                for name in names.into_iter().filter(|_| !spec.revision.is_empty()) {
                    options.args.entry(name).or_insert_with(|| spec.revision.clone());
                }
                Method::Dockerfile { file_name, text }
            }
            (Some(build_spec::Method::Buildpack(wanted)), _) => {
                let assumed = Box::new(self.with_configs(state, &spec.assumed_configs)?);
                let mut request =
                    super::buildpack::request(&*self.host, &assumed, &tenant, &owner, wanted, depends_on)
                        .await?;
                self.add_app_secrets(state, &mut request, &mut options)?;
                let mirror = std::env::var_os(buildpack::MIRROR_VARIABLE).unwrap_or_default();
                request.downloads.mirror = mirror.to_string_lossy().into_owned();
                request.downloads.wants_newest = spec.pull || spec.no_cache;
                Method::Buildpack(request)
            }
            _ => return Err(Fault::Invalid("a build needs a Dockerfile or a buildpack".into())),
        };

        let request = if let Method::Buildpack(request) = &method { Some(request) } else { None };
        if let Some(reason) = super::plan_build::obstacle(&spec, request).filter(|_| spec.is_plan) {
            return Err(Fault::Conflict(format!("a plan does not build {owner}, because {reason}")));
        }

        let is_same_build =
            |task: &Task| task.kind == Kind::Build && task.tenant == tenant.as_str() && task.owner == owner;
        let previous = state.tasks().into_iter().find(is_same_build);
        let requirements =
            Requirements { preferred: previous.iter().map(Task::node).collect(), ..Requirements::default() };

        let (limits, note) = self.build_limits(state, &tenant, given_limits, preview.as_ref())?;
        let note = note.or(spec.is_plan.then(|| "this build is for a plan, so it reaches no app".to_owned()));
        let inputs = match &method {
            Method::Buildpack(request) => super::inputs::hash(&spec, &request.compared_variables),
            Method::Dockerfile { .. } | Method::Stack { .. } => super::inputs::hash(&spec, &[]),
        };
        let task = Task {
            kind: Kind::Build,
            owner,
            revision: spec.revision.clone(),
            inputs: inputs.clone(),
            limits,
            ..Task::default()
        };

        let tracker = Tracker::new(self.clone(), scope, spec.pull);
        if job.is_none() {
            tracker.prepare_source(state, &spec, &method, given_limits);
        }
        let key = format!("{}source of {}", options.cache_namespace, options.cache_scope);
        let mirror_key = spec.offers_list.then_some(key);
        let sources = tracker.clone();

        let images = tracker.clone();
        let fetch_image = Box::new(move |name: String| images.base_image(name));
        let api = self.clone();
        let served_app = app.clone();
        let fetch_serving = Box::new(move || api.serving_image(served_app.as_ref()));
        let build = Build {
            method,
            options,
            revision: spec.revision,
            ignored_env_files: spec.ignored_env_files,
            inputs,
            caller,
            note,
            mirror: None,
            keep_source: Box::new(move |mirror| sources.observe_mirror(mirror)),
            fetch_image,
            fetch_serving,
        };

        // The build of a stack needs nothing from its client, which may be a browser.
        let is_detached = job.is_some();
        let work = match job {
            Some(job) => Work::Stack { build, job: Box::new(job) },
            None => Work::Build { build, tags, tracker: Box::new(tracker), mirror_key },
        };
        Ok(Prepared { tenant, task, requirements, work, is_detached })
    }

    /// Also returns a line for the build's log if a preview gets less than it asked for.
    fn build_limits(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        given: Option<&v1::TaskLimits>,
        preview: Option<&Confinement<'_>>,
    ) -> Result<(Limits, Option<String>), Fault> {
        // Like a release command, a build runs beside the tenant's apps, but must fit into the quota by itself.
        let quota_bytes = state.tenant(tenant).quota.memory_bytes.unwrap_or(u64::MAX);
        let capacity =
            self.node.and_then(|node| state.nodes.get(&node)).map_or(0, |node| node.capacity.memory_bytes);
        let defaults = Limits {
            cpu_max_milli: None,
            memory_bytes: (capacity / 2).min(quota_bytes),
            disk_bytes: DEFAULT_DISK_BYTES,
            timeout: DEFAULT_BUILD_TIMEOUT,
        };

        let wanted = override_limits(defaults, &given.cloned().unwrap_or_default())?;
        let limits = preview.map_or(wanted, |preview| preview.build_limits(wanted, defaults));
        let (memory, disk) = (Bytes(limits.memory_bytes), Bytes(limits.disk_bytes));
        if limits.memory_bytes > quota_bytes {
            return Err(Fault::Conflict(format!(
                "the build would exceed the quota of tenant {tenant}: the memory quota is {}, and the build's limit \
                 is {memory}. Lower the limit, or ask an administrator to raise the quota",
                Bytes(quota_bytes)
            )));
        }

        let time = Span(limits.timeout);
        let note = format!(
            "a preview cannot raise its app's build limits: {memory} of memory, {disk} of disk, {time}"
        );
        Ok((limits, (limits != wanted).then_some(note)))
    }

    /// The repository that owns a build, and the normalized names of its image.
    fn image_names(&self, scope: &ImageScope, tags: &[String]) -> Result<(String, Vec<String>), Fault> {
        let tags = tags
            .iter()
            .map(|tag| self.host.image_name(tag))
            .collect::<Result<Vec<_>, _>>()
            .map_err(Fault::Invalid)?;
        tags.iter().try_for_each(|tag| scope.check_owns(tag))?;

        let owner = match tags.first().and_then(|tag| tag.rsplit_once(':')) {
            Some((repository, _)) if !tags.iter().any(|tag| tag.contains('@')) => repository.to_owned(),
            _ => {
                return Err(Fault::Invalid(
                    "a build needs an image name without a digest, such as shop:1.4".into(),
                ));
            }
        };

        Ok((owner, tags))
    }

    fn build_secrets(
        &self,
        state: &ClusterState,
        scope: &ImageScope,
        spec: &v1::BuildSpec,
        app: Option<&AppKey>,
        preview: Option<&Confinement<'_>>,
    ) -> Result<BTreeMap<String, SecretValue>, Fault> {
        let mut secrets = BTreeMap::new();
        for (id, name) in spec.stored_secrets.iter().filter(|(id, _)| !spec.secrets.contains_key(*id)) {
            let is_stored = SecretName::new(name)
                .is_ok_and(|name| state.secret(&SecretId { tenant: scope.tenant.clone(), name }).is_some());
            if let Some(app) = app.filter(|_| !is_stored) {
                let variables = super::app_secrets::configured(state, app)?;
                if let Some(secret) = variables.secrets.get(name) {
                    secrets.insert(id.clone(), self.open_for_build(state, &scope.tenant, secret)?);
                    continue;
                }
                if let Some(value) = variables.env.get(name) {
                    secrets.insert(id.clone(), SecretValue::new(value.clone().into_bytes()));
                    continue;
                }
            }

            let name = match SecretName::new(name) {
                Ok(name) => name,
                // It may be a variable of the original app, which the preview does not get.
                Err(_) if preview.is_some() => continue,
                Err(error) => {
                    return Err(Fault::Invalid(format!(
                        "the app has no secret variable {name}, and {error}"
                    )));
                }
            };
            match preview {
                Some(preview) if !preview.allows_secret(&name) => continue,
                Some(_) => {}
                None => check_secret_access(state, scope, &name)?,
            }
            let key = SecretId { tenant: scope.tenant.clone(), name };
            let stored = state.secret(&key).filter(|_| !key.name.is_dependency_value());
            let Some((secret, vault)) = stored.zip(self.vault.as_ref()) else {
                return Err(Fault::NotFound(format!(
                    "secret {0} not found; create it with `nodectl secret set {0}`",
                    key.name
                )));
            };

            secrets.insert(
                id.clone(),
                vault
                    .open(state, &key, secret.newest())
                    .map_err(|error| Fault::Internal(error.to_string()))?,
            );
        }

        secrets.extend(spec.secrets.iter().map(|(id, value)| (id.clone(), SecretValue::new(value.to_vec()))));
        Ok(secrets)
    }
}

/// A caller that is limited to some apps may use only the secrets that one of them has already.
fn check_secret_access(state: &ClusterState, scope: &ImageScope, name: &SecretName) -> Result<(), Fault> {
    let Some(apps) = scope.apps() else { return Ok(()) };
    let has_secret = |app: &AppName| {
        let key = AppKey { tenant: scope.tenant.clone(), app: app.clone() };
        let mut secrets = state.releases_of(&key).flat_map(|release| release.spec.all_secrets());
        secrets.any(|secret| secret.name == *name) && !privileges::is_withdrawn_secret(state, &key, name)
            || build_secrets::granted(state, &key).contains(name.as_str())
    };
    if apps.iter().any(has_secret) {
        return Ok(());
    }

    let apps: Vec<&str> = apps.iter().map(AppName::as_str).collect();
    Err(Fault::Denied(format!(
        "your access is limited to app {}, which does not use the secret {name}: deploy its manifest once as \
         a deployer of the tenant, or pass the value with --secret",
        apps.join(", ")
    )))
}

fn override_limits(defaults: Limits, given: &v1::TaskLimits) -> Result<Limits, Fault> {
    fn parsed<T>(name: &str, text: &str, parse: fn(&str) -> Result<T, String>) -> Result<Option<T>, Fault> {
        let value = (!text.is_empty()).then(|| parse(text)).transpose();
        value.map_err(|problem| Fault::Invalid(format!("invalid {name} limit: {problem}")))
    }

    let limits = Limits {
        cpu_max_milli: parsed("cpu", &given.cpu, parse_cpu_milli)?.or(defaults.cpu_max_milli),
        memory_bytes: parsed("memory", &given.memory, parse_bytes)?.unwrap_or(defaults.memory_bytes),
        disk_bytes: parsed("disk", &given.disk, parse_bytes)?.unwrap_or(defaults.disk_bytes),
        timeout: parsed("time", &given.timeout, parse_duration)?.unwrap_or(defaults.timeout),
    };
    if limits.timeout.is_zero() || limits.timeout > TIMEOUT_MAX {
        return Err(Fault::Invalid("the timeout must be above zero and at most 30 days".into()));
    }

    Ok(limits)
}
