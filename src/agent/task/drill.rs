//! Turns a server's request for a restore drill into a scratch instance, on volumes that are already restored.

use super::executor::to_run;
use super::run::SentSecrets;
use crate::containers::{Dump, Host, ScratchOutcome};
use nodectl_model::app::volume::Source;
use nodectl_model::task::Task;
use nodectl_proto::v1;
use nodectl_runtime::{Mount, MountSource};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Runs the one process of `task` as instance `slot`, with the scratch volumes of `drill` in place of its own.
/// `dumps` has the file name of each volume's dump.
///
/// # Errors
/// The drill could not be run, for a reason that has nothing to do with the backup.
///
/// # Cancel safety
/// Must be polled to completion. Use `cancel` to end it early.
pub async fn run_drill(
    containers: Host,
    task: v1::DelegatedTask,
    (drill, slot): (u32, u32),
    dumps: BTreeMap<String, &'static str>,
    cancel: CancellationToken,
) -> Result<ScratchOutcome, String> {
    let record = Task { id: task.id.clone(), ..Task::default() };
    let mut run = to_run(task).map_err(|failure| failure.0)?;

    let spec = Arc::make_mut(&mut Arc::make_mut(&mut run.release).spec);
    let process = spec.processes.get_mut(&run.process).ok_or("its process is not defined in its release")?;
    // A host path leads to production even when it is read-only, since it may hold a socket.
    process.mounts.retain(|mount| !matches!(mount.source, Source::Host { .. }));
    process.env.insert("NODECTL_DRILL".into(), "1".into());

    let (mut volumes, mut restored_dumps) = (Vec::new(), Vec::new());
    for mount in &process.mounts {
        let Some(name) = mount.volume_name() else { continue };
        let folder = containers.volumes().scratch_folder(drill, name);
        let folder = folder.map_err(|error| format!("could not create a scratch volume: {error}"))?;
        let source = MountSource::Volume { folder };
        volumes.push(Mount { path: mount.path.clone(), read_only: mount.read_only, source });
        restored_dumps.extend(dumps.get(name).map(|file| Dump {
            volume: name.to_owned(),
            path: format!("{}/{file}", mount.path),
            command: process.backups.get(name).map(|backup| backup.dump.join(" ")).unwrap_or_default(),
        }));
    }

    let mut assignment = run.assignment(&record);
    Arc::make_mut(&mut assignment.instance).slot = slot;
    let secrets = run.secrets.unwrap_or_default();
    let containers = containers.with_secrets(Arc::new(SentSecrets(secrets.clone())));

    containers.run_scratch(drill, &assignment, volumes, &restored_dumps, &secrets, &cancel).await
}
