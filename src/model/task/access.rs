//! Decides which of its app's volumes a release command, a job or `run` mounts. Start at [`Access`].
//!
//! A release stores no such mounts, because the answer depends on `scale`, and because they would change its hash.
//! [`Access::apply_to`] adds them to the task's process just before a node starts it.

use crate::ClusterState;
use crate::app::job::JobSpec;
use crate::app::volume::separate_volumes::{has_several_instances, may_share};
use crate::app::volume::{Mount, SHARED_SLOT, VolumeKey, VolumeRecord};
use crate::app::{AppSpec, Guest, ProcessSpec, Release};
use crate::cluster::features::LEVEL_9;
use crate::ids::{AppKey, ProcessName};
use crate::instance::Instance;
use crate::manifest::{PROCESS_OF_RELEASE, primary_process, process_of_job};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A task's access to the volumes of the process that it derives from, its owner.
pub struct Access<'a> {
    pub owner: &'a ProcessName,
    pub owner_spec: &'a ProcessSpec,
    release: &'a Release,
    /// The owner's volumes that the task mounts, those of the first instance.
    pub mounted: Vec<&'a Mount>,
    /// The others, without which the task does not start.
    withheld: Vec<&'a Mount>,
    obstacle: Option<Obstacle>,
    /// The release is from before feature level 9. Its task starts, and fails only if it uses a withheld path.
    has_stand_ins: bool,
}

/// The reason that a task cannot have a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    SeparateVolumes,
    Exclusive,
    ManagedDatabase,
    /// No instance has started with it yet.
    NotCreated,
    /// The task's own placement rules exclude the volume's node.
    OtherNodes,
    /// The task runs the command of a long-running process.
    SecondServer,
    /// The app was scaled between the task's placement and its start.
    Rescaled,
}

impl<'a> Access<'a> {
    pub fn keys(&self) -> BTreeSet<VolumeKey> {
        self.mounted.iter().filter_map(|mount| mount.volume_key(&self.release.app, SHARED_SLOT)).collect()
    }

    /// The records of the mounted volumes that exist.
    pub fn records(&self, state: &ClusterState) -> Vec<Arc<VolumeRecord>> {
        self.keys().iter().filter_map(|key| state.volumes.get(key).cloned()).collect()
    }

    /// The value of [`super::Task::volumes`].
    pub fn entries(&self) -> Vec<String> {
        self.keys().iter().map(|key| super::Task::volume_entry(&self.release.app, key)).collect()
    }

    pub fn withhold_all(&mut self, obstacle: Obstacle) {
        self.withhold(obstacle, |_| true);
    }

    /// The task's process as a node starts it.
    pub fn apply_to(&self, task: &ProcessSpec) -> ProcessSpec {
        let mut process = task.clone();
        process.mounts.retain(|mount| mount.volume_name().is_none());
        process.mounts.extend(self.mounted.iter().copied().cloned());

        // A seed has no volume to fill at a withheld path. A synced volume has a layout of its own.
        let stand_ins = if self.has_stand_ins { self.withheld.as_slice() } else { &[] };
        let withheld_paths: Vec<String> = stand_ins.iter().map(|mount| mount.path.clone()).collect();
        process.container.files.retain(|file| !withheld_paths.contains(&file.path));
        let is_mounted = |path: &str| self.mounted.iter().any(|mount| mount.path == path);
        for synced in self.owner_spec.container.files.iter().filter(|it| it.sync && is_mounted(&it.path)) {
            process.container.files.retain(|file| file.path != synced.path);
            process.container.files.push(synced.clone());
        }

        let refusal = self.refusal().unwrap_or_default();
        process.container.guest = Some(Guest { owner: self.owner.clone(), withheld_paths, refusal });
        process
    }

    /// The obstacle that keeps the task from starting.
    pub fn blocking_obstacle(&self) -> Option<Obstacle> {
        if self.has_stand_ins { None } else { self.obstacle }
    }

    /// The error of a task that lacks a volume, with the choices. `None` if no path is withheld.
    pub fn refusal(&self) -> Option<String> {
        self.explain("this task", "mount_volumes = false, or `nodectl run --no-volumes`")
    }

    /// `opt_out` is the way to run `task` without volumes.
    fn explain(&self, task: &str, opt_out: &str) -> Option<String> {
        let app = &self.release.app;
        let owner = self.owner;
        let exec = format!("use `nodectl exec {app}/{owner}.1 CMD`");
        let stop = "stop the app and use `nodectl run --volumes`";
        let can_share = |mount: &&Mount| may_share(self.owner_spec, &mount.path, &self.release.image_name);

        let (cause, choices) = match self.obstacle? {
            Obstacle::SeparateVolumes if self.withheld.iter().all(can_share) => (
                format!("each instance of {owner} has its own volume"),
                format!("set shared = true on the volume, keep one instance, {exec}"),
            ),
            Obstacle::SeparateVolumes => {
                (format!("each instance of {owner} has its own volume"), format!("keep one instance, {exec}"))
            }
            Obstacle::Exclusive => (format!("{owner} is exclusive"), format!("{exec}, {stop}")),
            Obstacle::ManagedDatabase => {
                (format!("{app} is a managed database"), format!("use `nodectl db connect {app}`"))
            }
            Obstacle::NotCreated => {
                (format!("no instance of {owner} has created the volume"), format!("start {owner} first"))
            }
            Obstacle::OtherNodes => (
                "the job's placement does not keep it on the volume's node".to_owned(),
                "remove its `where`, `pool` or `everywhere`".to_owned(),
            ),
            Obstacle::SecondServer => {
                (format!("it would be a second instance of {owner}"), format!("name a command, {stop}"))
            }
            Obstacle::Rescaled => (format!("{owner} was scaled as it started"), "run it again".to_owned()),
        };

        let paths: Vec<&str> = self.withheld.iter().map(|mount| mount.path.as_str()).collect();
        Some(format!(
            "{task} cannot use {}, because {cause}; {choices}; or do without the volume: {opt_out}",
            paths.join(" or ")
        ))
    }

    fn withhold(&mut self, obstacle: Obstacle, is_affected: impl Fn(&Mount) -> bool) {
        let affected: Vec<&'a Mount> = self.mounted.extract_if(.., |mount| is_affected(mount)).collect();
        if !affected.is_empty() {
            self.withheld.extend(affected);
            self.obstacle.get_or_insert(obstacle);
        }
    }

    /// Only an instance or a release command creates a volume, so that it gets the files of an earlier container.
    fn withhold_uncreated(&mut self, state: &ClusterState) {
        let release = self.release;
        let is_missing = |mount: &Mount| {
            mount.volume_key(&release.app, SHARED_SLOT).is_some_and(|key| !state.volumes.contains_key(&key))
        };
        self.withhold(Obstacle::NotCreated, is_missing);
    }
}

impl ClusterState {
    /// The access of `release_command`. `None` if it has nothing to do with volumes. A `once` process lists its own.
    pub fn release_command_access<'a>(&self, release: &'a Release) -> Option<Access<'a>> {
        if !release.spec.metadata.tasks_mount_volumes {
            return None;
        }
        let (_, command) = release.spec.release_command().filter(|(name, _)| is_release_command(name))?;
        self.access(release, primary_process(&release.spec)?, command)
    }

    /// As [`Self::release_command_access`], if the instance is that command.
    pub fn instance_access<'a>(&'a self, instance: &Instance) -> Option<Access<'a>> {
        if !is_release_command(&instance.process) {
            return None;
        }
        let release = self.release(&instance.app, instance.release)?;
        let mut access = self.release_command_access(release)?;

        // `scale` may have split the volume since the command's first run, and must not block its repetition.
        if access.has_stand_ins && !access.withheld.is_empty() && self.repeats_command(release) {
            access.withheld.clear();
            access.obstacle = None;
            return Some(access).filter(|access| !access.mounted.is_empty());
        }
        Some(access)
    }

    /// The tasks that can never start as the release and the app's scale are, by name, each with its refusal.
    pub fn refused_tasks(&self, release: &Release) -> BTreeMap<String, String> {
        let mut refused = BTreeMap::new();
        let mut check = |name: &str, access: Option<Access<'_>>, task: &str, opt_out: &str| {
            if let Some(access) = access
                && access.blocking_obstacle().is_some_and(|obstacle| obstacle != Obstacle::NotCreated)
                && let Some(refusal) = access.explain(task, opt_out)
            {
                refused.insert(name.to_owned(), refusal);
            }
        };

        let opt_out = "release_command = { command = \"…\", mount_volumes = false }";
        check(PROCESS_OF_RELEASE, self.release_command_access(release), "the release command", opt_out);
        for job in &release.spec.jobs {
            let task = format!("the job {}", job.name);
            check(
                job.name.as_str(),
                self.job_access(release, job),
                &task,
                "mount_volumes = false in its [[job]]",
            );
        }
        refused
    }

    /// Whether `release` would only repeat the command of `serving`, which can no longer have its volumes. A deployment
    /// then skips it, because `scale` must not block a change of a variable.
    pub(crate) fn repeats_refused_command(&self, release: &Release, serving: &Release) -> bool {
        let command = |spec: &AppSpec| spec.release_command().map(|(_, process)| process.command.clone());
        self.release_command_access(release).is_some_and(|access| access.blocking_obstacle().is_some())
            && serving.image == release.image
            && command(&serving.spec) == command(&release.spec)
            && release.spec.metadata.requires_task_volumes
    }

    /// Whether the running deployment changes only variables and secrets.
    fn repeats_command(&self, release: &Release) -> bool {
        let id = self.app(&release.app).and_then(|app| app.deployment);
        let Some(deployment) = id.and_then(|id| self.deployments.get(&(release.app.clone(), id))) else {
            return false;
        };

        let previous = deployment.previous.and_then(|number| self.release(&release.app, number));
        previous.is_some_and(|previous| {
            previous.image == release.image
                && previous.spec.manifest_env() == release.spec.manifest_env()
                && without_secrets(&previous.spec) == without_secrets(&release.spec)
        })
    }

    /// `None` if the job has nothing to do with volumes.
    pub fn job_access<'a>(&self, release: &'a Release, job: &JobSpec) -> Option<Access<'a>> {
        if !release.spec.metadata.tasks_mount_volumes {
            return None;
        }
        let mut access = self.access(release, &process_of_job(job, &release.spec)?, &job.process)?;

        let rules = &job.process.placement;
        let is_allowed = |record: &Arc<VolumeRecord>| {
            let node = self.nodes.get(&record.node);
            node.is_none_or(|node| rules.pool.has(node) && rules.constraints.iter().all(|it| it.holds(node)))
        };
        // Rules that it inherits do not count: `volume move --force` may have overridden them.
        let inherited = &access.owner_spec.placement;
        let has_own_rules = rules.pool != inherited.pool || rules.constraints != inherited.constraints;
        if job.is_everywhere() || (has_own_rules && !access.records(self).iter().all(is_allowed)) {
            access.withhold_all(Obstacle::OtherNodes);
        }

        // The temporary obstacle comes last, so that it hides no lasting one.
        access.withhold_uncreated(self);
        Some(access)
    }

    /// The access of `run` with the settings of the process or job `name`. `None` if it has nothing to do with volumes.
    pub fn run_access<'a>(
        &self,
        release: &'a Release,
        name: &ProcessName,
        has_own_command: bool,
    ) -> Option<Access<'a>> {
        let Some(process) = release.spec.processes.get(name) else {
            return self.job_access(release, release.spec.jobs.iter().find(|job| job.name == *name)?);
        };

        let mut access = match process.once && is_release_command(name) {
            true => self.release_command_access(release)?,
            false => self.access(release, name, process)?,
        };
        access.withhold_uncreated(self);
        if !process.once && !has_own_command {
            access.withhold_all(Obstacle::SecondServer);
        }
        Some(access)
    }

    /// Whether the tasks of a new release mount volumes. With `base`, the release only changes settings of that one, and
    /// keeps its behaviour.
    pub fn settle_task_volumes(&self, spec: &mut AppSpec, base: Option<&Release>) {
        let is_older =
            base.is_some_and(|base| base.spec.has_volumes() && !base.spec.metadata.tasks_mount_volumes);
        let mounts = spec.has_volumes() && !is_older;
        let keeps_stand_ins =
            base.is_some_and(|base| base.spec.has_volumes() && !base.spec.metadata.requires_task_volumes);

        let metadata = Arc::make_mut(&mut spec.metadata);
        metadata.tasks_mount_volumes = mounts;
        metadata.requires_task_volumes = mounts && !keeps_stand_ins && self.feature_level >= LEVEL_9;
        if !mounts {
            metadata.job_processes.clear();
        }
    }

    fn access<'a>(
        &self,
        release: &'a Release,
        owner: &ProcessName,
        task: &ProcessSpec,
    ) -> Option<Access<'a>> {
        let is_database = self.database(&release.app).is_some();
        if !(release.spec.metadata.tasks_mount_volumes || is_database) || task.container.skips_volumes {
            return None;
        }

        // A job's own host path or tmpfs replaces the volume at its path.
        let (owner, owner_spec) = release.spec.processes.get_key_value(owner)?;
        let is_replaced =
            |path: &str| task.mounts.iter().any(|own| own.path == path && own.volume_name().is_none());
        let volumes =
            owner_spec.mounts.iter().filter(|it| it.volume_name().is_some() && !is_replaced(&it.path));
        let mounted: Vec<&Mount> = volumes.collect();
        if mounted.is_empty() {
            return None;
        }

        let has_stand_ins = !is_database && !release.spec.metadata.requires_task_volumes;
        let mut access = Access {
            owner,
            owner_spec,
            release,
            mounted,
            withheld: Vec::new(),
            obstacle: None,
            has_stand_ins,
        };
        if is_database {
            access.withhold_all(Obstacle::ManagedDatabase);
        } else if owner_spec.placement.exclusive {
            access.withhold_all(Obstacle::Exclusive);
        } else if has_several_instances(owner_spec, self.scale_of(&release.app, owner)) {
            access.withhold(Obstacle::SeparateVolumes, |mount| !mount.is_shared());
        }
        Some(access)
    }

    fn scale_of(&self, app: &AppKey, process: &ProcessName) -> Option<u32> {
        self.app(app)?.scale.get(process).copied()
    }
}

impl AppSpec {
    /// Whether any process mounts a named volume.
    pub fn has_volumes(&self) -> bool {
        self.processes.values().any(ProcessSpec::has_volumes)
    }
}

fn without_secrets(spec: &AppSpec) -> BTreeMap<ProcessName, ProcessSpec> {
    let mut processes = spec.processes.clone();
    for process in processes.values_mut() {
        process.secrets.clear();
        process.secret_files.clear();
        for sidecar in &mut process.sidecars {
            sidecar.process.secrets.clear();
            sidecar.process.secret_files.clear();
        }
    }
    processes
}

fn is_release_command(name: &ProcessName) -> bool {
    name.as_str() == PROCESS_OF_RELEASE
}
