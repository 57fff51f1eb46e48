//! Turns a server's request for a restore drill into a scratch instance, on volumes that are already restored.

use super::executor::to_run;
use super::run::SentSecrets;
use crate::containers::{Dump, Host, Scratch, ScratchError, ScratchOutcome};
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
    companions: Vec<v1::DrillCompanion>,
    cancel: CancellationToken,
) -> Result<ScratchOutcome, ScratchError> {
    let main = prepare(containers.clone(), task, (drill, slot), &dumps, &BTreeMap::new())?;
    let mut others = Vec::new();
    for v1::DrillCompanion { process, volumes } in companions {
        others.push(prepare(
            containers.clone(),
            process.unwrap_or_default(),
            (drill, 1),
            &BTreeMap::new(),
            &volumes,
        )?);
    }
    main.run_with(others, &cancel).await
}

/// `scratch_names` has the scratch volumes whose names differ from those of the process's volumes.
fn prepare(
    containers: Host,
    task: v1::DelegatedTask,
    (drill, slot): (u32, u32),
    dumps: &BTreeMap<String, &'static str>,
    scratch_names: &BTreeMap<String, String>,
) -> Result<Scratch, ScratchError> {
    let record = Task { id: task.id.clone(), ..Task::default() };
    let mut run = to_run(task).map_err(|failure| ScratchError::Prepare(failure.0))?;

    let spec = Arc::make_mut(&mut Arc::make_mut(&mut run.release).spec);
    let process = spec.processes.get_mut(&run.process).ok_or(ScratchError::UndefinedProcess)?;
    // A host path leads to production even when it is read-only, since it may hold a socket.
    process.mounts.retain(|mount| !matches!(mount.source, Source::Host { .. }));
    // Their work is with the outside world, which a drill cannot reach.
    process.sidecars.clear();
    process.env.insert("NODECTL_DRILL".into(), "1".into());

    let (mut volumes, mut restored_dumps) = (Vec::new(), Vec::new());
    for mount in &process.mounts {
        let Some(name) = mount.volume_name() else { continue };
        let scratch_name = scratch_names.get(name).map_or(name, String::as_str);
        if mount.is_shared() {
            containers
                .volumes()
                .share_scratch(drill, scratch_name)
                .map_err(|source| ScratchError::Io { operation: "share a scratch volume", source })?;
        }
        let folder = containers.volumes().scratch_folder(drill, scratch_name);
        let folder =
            folder.map_err(|source| ScratchError::Io { operation: "create a scratch volume", source })?;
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

    // No app can have this name, so `nodectl logs` never lists the container.
    let name = format!("_tasks/drill.{drill}");
    Ok(Scratch {
        host: containers,
        name,
        assignment,
        volumes,
        dumps: restored_dumps,
        secrets,
        port: None,
        peers: Vec::new(),
    })
}
