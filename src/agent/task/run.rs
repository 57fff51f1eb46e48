//! Commands: a fresh container with the image, config and secrets of a release.

use super::sandbox::Sandbox;
use super::{Input, Runner, Session};
use crate::containers::{Given, Secrets, TaskVolumes};
use futures_util::{StreamExt, stream};
use nodectl_build::executor::{Failure, Result};
use nodectl_model::app::network::NetworkSpec;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::{AppSpec, ProcessSpec, Release};
use nodectl_model::backoff::Backoff;
use nodectl_model::ids::{InstanceId, ProcessName};
use nodectl_model::instance::{Cause, Desired, Instance, Observed};
use nodectl_model::project::Assignment;
use nodectl_model::task::Task;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1::{ExecEof, ExecStart, exec_input};
use nodectl_runtime::Launch;
use std::sync::Arc;

const RETRY: Backoff = Backoff::from_secs(1, 60);

pub struct Run {
    pub release: Arc<Release>,
    /// Supplies the environment and container settings. It must exist in the release.
    pub process: ProcessName,
    pub exec: ExecStart,
    pub entrypoint: Option<String>,
    /// Sent by a server; `None` if this node decrypts them itself.
    pub secrets: Option<Given>,
    /// The volumes of one slot, which no instance may be using unless they are shared or the process is a guest. If
    /// empty, no volume is mounted.
    pub volumes: Vec<Arc<VolumeRecord>>,
    /// The incarnation of the cluster that recorded the volumes.
    pub incarnation: u64,
}

pub(super) struct SentSecrets(pub Given);

impl Secrets for SentSecrets {
    fn open(&self, _: &Assignment) -> std::result::Result<Given, String> {
        Ok(self.0.clone())
    }

    fn of(&self, _: InstanceId) -> Option<Given> {
        None
    }
}

impl Runner {
    /// Runs the command until it succeeds or has no retries left, and notes the result in `task`.
    pub async fn run(&self, run: &Run, session: &Session, input: Input, task: &mut Task) -> Result<()> {
        let assignment = run.assignment(task);
        let containers = match &run.secrets {
            Some(secrets) => self.containers.clone().with_secrets(Arc::new(SentSecrets(secrets.clone()))),
            None => self.containers.clone(),
        };
        let (mut launch, volumes) =
            session.interruptible(containers.prepare_command(&assignment)).await?.map_err(Failure)?;
        let _pin = self
            .images
            .pin(run.release.image_for(&nodectl_images::Platform::of_this_machine().to_string()))?;
        launch.hostname = format!("run-{}", task.id);

        let size = run.exec.size.map_or((24, 80), |size| (size.rows as u16, size.columns as u16));
        if run.exec.terminal {
            session.append_to_log(b"[terminal sessions are not recorded]\n");
            session.log_to(None);
        }

        let group = containers.open_task_group(&assignment, &launch).await.map_err(Failure)?;
        let sandbox = Sandbox {
            runner: self,
            containers: &containers,
            group: group.as_ref(),
            session,
            terminal: run.exec.terminal.then_some(size),
            is_offline: false,
            disk_bytes: session.limits.disk_bytes,
            memory_bytes: session.limits.memory_bytes,
            secrets: &[],
            keep_layer: None,
            accepts_command_line: !run.exec.command.is_empty(),
        };

        let result = run_with_retries(&sandbox, &launch, &volumes, input, task).await;
        if let Some(group) = &group {
            containers.stop_group(group).await;
        }
        result
    }
}

async fn run_with_retries(
    sandbox: &Sandbox<'_>,
    launch: &Launch,
    volumes: &TaskVolumes,
    mut input: Input,
    task: &mut Task,
) -> Result<()> {
    let session = sandbox.session;
    let mut delay = RETRY.first;
    loop {
        let exit = sandbox.execute(launch.clone(), &mut input).await?;
        let was_interrupted = exit.status == 128 + libc::SIGINT;
        if exit.status == 0 || was_interrupted || task.attempts > task.retries {
            let (status, refusal) = volumes.judge(exit.status, launch).filter(|_| !was_interrupted).unzip();
            task.exit_status = Some(status.unwrap_or(exit.status));
            task.message = exit.reason.or(refusal).unwrap_or_default();
            return Ok(());
        }

        session
            .log(&format!(
                "attempt {} exited with status {}; retrying in {delay:?}",
                task.attempts, exit.status
            ))
            .await;

        session.interruptible(tokio::time::sleep(delay)).await?;
        delay = RETRY.after(delay);
        task.attempts += 1;

        // Standard input cannot be replayed.
        input = stream::iter([exec_input::Input::Eof(ExecEof {})]).chain(input).boxed();
    }
}

impl Run {
    /// Reduces `release` to one process, so that a worker learns nothing of the others.
    pub fn new(release: &Release, name: &ProcessName, process: &ProcessSpec, exec: ExecStart) -> Self {
        let spec = AppSpec {
            processes: [(name.clone(), process.clone())].into(),
            env: release.spec.env.clone(),
            secrets: release.spec.secrets.clone(),
            images: release.spec.images.clone(),
            stored_files: release.spec.stored_files.clone(),
            network: NetworkSpec {
                depends_on: release.spec.network.depends_on.clone(),
                attached: release.spec.network.attached.clone(),
                egress: release.spec.network.egress.clone(),
                project: release.spec.network.project.clone(),
                is_isolated: release.spec.network.is_isolated,
                is_rehearsal: release.spec.network.is_rehearsal,
                confinement: release.spec.network.confinement.clone(),
                ..NetworkSpec::default()
            },
            ..AppSpec::default()
        };

        let release = Arc::new(Release { spec: Arc::new(spec), ..release.clone() });
        Self {
            release,
            process: name.clone(),
            exec,
            entrypoint: None,
            secrets: None,
            volumes: Vec::new(),
            incarnation: 0,
        }
    }

    /// Describes the task as an instance, so that the agent prepares it exactly like one.
    pub(super) fn assignment(&self, task: &Task) -> Assignment {
        let mut release = Release::clone(&self.release);
        let process =
            Arc::make_mut(&mut release.spec).processes.get_mut(&self.process).expect("checked by the caller");

        process.mounts.retain(|mount| mount.volume_name().is_none() || !self.volumes.is_empty());
        process.placement.exclusive = false;
        process.secrets.retain(|name, _| !self.exec.env.contains_key(name));
        process.env.extend(self.exec.env.clone());
        process.env.insert("NODECTL_TASK".into(), task.id.clone());
        if !self.exec.command.is_empty() || self.entrypoint.is_some() {
            process.command = Some(self.exec.command.clone());
        }

        let given = |text: &String| (!text.is_empty()).then(|| text.clone());
        let options = &mut process.container;
        options.user = given(&self.exec.user).or(options.user.take());
        options.working_dir = given(&self.exec.working_dir).or(options.working_dir.take());
        if let Some(program) = &self.entrypoint {
            options.entrypoint = Some(given(program).into_iter().collect());
        }

        let instance = Instance {
            id: InstanceId(0),
            app: release.app.clone(),
            process: self.process.clone(),
            // Shared volumes are in the first slot, whichever slot mounts them.
            slot: self.volumes.iter().map(|record| record.key.slot).max().unwrap_or(0),
            release: release.number,
            generation: 0,
            node: task.node(),
            desired: Desired::Run,
            created_at: Timestamp::from_unix_ms(task.created_at_ms),
            cause: Cause { index: 0, reason: "".into() },
            superseded: false,
            awaited_page: None,
            checks_hangs: false,
            is_check_waived: false,
            observed: Observed::default(),
            modified: 0,
        };

        Assignment::new(Arc::new(instance), Arc::new(release), &self.volumes, self.incarnation)
    }
}
