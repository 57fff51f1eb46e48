//! The list of a project's backups: the volumes in each, its status, and the choice of one for a restore. Pure.

use super::content::Content;
use super::order;
use crate::Fault;
use crate::public::projects::record;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::{SecretValue, VALUE_BYTES_MAX};
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::project::{CONTENT, INDEX, KEPT_MAX, Kind, ProjectBackup, Volume, path};
use nodectl_model::backup::{Store, Subject};
use nodectl_model::cluster::records::PROJECT_BACKUP;
use nodectl_model::cluster::settings::SettingWrite;
use nodectl_model::ids::AppKey;
use nodectl_operations::backups::project::missing_volume;

/// The volumes that the project's deployed services mount, except those with `backup = false`.
pub(super) fn volumes(state: &ClusterState, store: &Store, project: &AppKey) -> Vec<(VolumeKey, Volume)> {
    let mut found: Vec<(VolumeKey, Volume)> = Vec::new();
    for (service, member) in record::members(state, project) {
        let app = state.app(&member.app).filter(|app| !app.removing);
        let Some(release) = app.and_then(|app| state.release(&app.key, app.serving?)) else { continue };
        for key in state.volumes.keys() {
            let is_mounted =
                release.spec.processes.values().any(|it| it.mounts_volume(&release.app, key.slot, key));
            if is_mounted && !is_opted_out(state, store, key) && found.iter().all(|(other, _)| other != key) {
                found.push((key.clone(), entry(state, &service, key)));
            }
        }
    }
    found
}

pub(super) fn entry(state: &ClusterState, service: &str, key: &VolumeKey) -> Volume {
    Volume {
        service: service.to_owned(),
        name: key.name.clone(),
        slot: key.slot,
        repository: state.repository_path(&Subject::Volume(key.clone())),
        backup_id: String::new(),
    }
}

pub(super) fn is_opted_out(state: &ClusterState, store: &Store, key: &VolumeKey) -> bool {
    state.backup_policy(store, &Subject::Volume(key.clone())).spec.is_opted_out
}

/// A backup of `volumes` that begins now. It notes the volumes of services whose deploy has failed or was skipped:
/// no release is known to work with their data.
pub(super) fn new_backup(
    state: &ClusterState,
    store: &Store,
    project: &AppKey,
    volumes: &[(VolumeKey, Volume)],
    now_ms: u64,
) -> ProjectBackup {
    let declared = order::latest_rollout(state, project);
    let is_undeployed = |key: &AppKey| match state.app(key) {
        Some(app) => app.serving.is_none(),
        None => declared.iter().any(|service| service.app == key.app),
    };
    let omitted = state.volumes.keys().filter(|key| {
        is_undeployed(&key.app)
            && record::project_of(state, &key.app).as_ref() == Some(project)
            && !is_opted_out(state, store, key)
            && volumes.iter().all(|(included, _)| included != *key)
    });
    ProjectBackup {
        at_ms: now_ms,
        expires_at_ms: now_ms.saturating_add(store.retention_ms),
        is_consistent: true,
        volumes: volumes.iter().map(|(_, volume)| volume.clone()).collect(),
        omitted_volumes: omitted.map(ToString::to_string).collect(),
        ..ProjectBackup::default()
    }
}

/// The writes that store a backup with its images and content, and drop the oldest of its kind.
pub(super) fn writes(
    state: &ClusterState,
    project: &AppKey,
    mut backup: ProjectBackup,
    content: &Content,
) -> Result<Vec<SettingWrite>, Fault> {
    add_images(&mut backup, content);
    let own = path(project, &backup.id);
    let mut writes = vec![PROJECT_BACKUP.set(format!("{INDEX}{own}"), &backup)];
    for (index, part) in content.encode()?.chunks(VALUE_BYTES_MAX).enumerate() {
        let write = SettingWrite::set(format!("{CONTENT}{own}/{index:04}"), "");
        writes.push(write.with_secret(SecretValue::new(part.to_vec())));
    }

    let all = state.project_backups(project);
    for old in all.iter().filter(|it| it.id != backup.id && it.kind == backup.kind).skip(KEPT_MAX - 1) {
        writes.extend(state.project_backup_removal::<SecretValue>(&path(project, &old.id)));
    }
    Ok(writes)
}

pub(super) fn add_images(backup: &mut ProjectBackup, content: &Content) {
    for (name, service) in &content.services {
        let release = &service.release;
        let image = release.image_name.split('@').next().unwrap_or_default();
        backup.images.insert(name.clone(), format!("{image}@{}", release.image));
        backup.digests.extend(release.runtime_images().map(ToString::to_string));
    }
}

pub(super) fn status(state: &ClusterState, backup: &ProjectBackup) -> &'static str {
    if missing_volume(state, backup).is_some() {
        "incomplete"
    } else if !backup.omitted_volumes.is_empty() {
        "partial"
    } else if !backup.is_consistent {
        "torn"
    } else if backup.span_ms > 0 {
        "staggered"
    } else {
        "ok"
    }
}

/// The one backup whose id begins with `id`.
pub(super) fn find(state: &ClusterState, project: &AppKey, id: &str) -> Result<ProjectBackup, Fault> {
    let mut found = state.project_backups(project).into_iter().filter(|backup| backup.id.starts_with(id));
    let backup = found.next().ok_or_else(|| not_found(project))?;
    if found.next().is_some() {
        return Err(Fault::Invalid(format!("several backups begin with {id:?}: {}", advice(project))));
    }
    Ok(backup)
}

/// The backup to restore; the newest if `id` is empty.
pub(super) fn choose(state: &ClusterState, project: &AppKey, id: &str) -> Result<ProjectBackup, Fault> {
    let backup = if id.is_empty() { newest(state, project)? } else { find(state, project, id)? };
    if let Some(Volume { service, name, .. }) = missing_volume(state, &backup) {
        return Err(Fault::Conflict(format!(
            "volume {name} of {service} is damaged or missing in backup {}: {}",
            backup.id,
            advice(project)
        )));
    }
    Ok(backup)
}

/// Skips the data that a restore has replaced, so that repeating a restore does not undo it.
fn newest(state: &ClusterState, project: &AppKey) -> Result<ProjectBackup, Fault> {
    let mut all = state.project_backups(project).into_iter().filter(|backup| backup.kind != Kind::Undo);
    let backup = all.next().ok_or_else(|| not_found(project))?;
    let flaw = match backup.omitted_volumes.first() {
        Some(volume) => format!("lacks volume {volume}"),
        None if backup.is_consistent => return Ok(backup),
        None => "is torn, so its volumes may not match".to_owned(),
    };
    let Some(older) = all.find(|it| it.is_consistent && it.omitted_volumes.is_empty()) else {
        return Ok(backup);
    };
    Err(Fault::Conflict(format!(
        "the newest backup {flaw}: restore it with `--id {}`, or the newest consistent backup with `--id {}`",
        backup.id, older.id
    )))
}

fn not_found(project: &AppKey) -> Fault {
    Fault::NotFound(format!("project {} has no such backup: {}", project.app, advice(project)))
}

fn advice(project: &AppKey) -> String {
    format!("see `nodectl project backups {}`", project.app)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::command::{Action, Command};
    use nodectl_model::ids::{AppName, TenantName};
    use nodectl_operations::backups::project::describe_moment;

    fn shop() -> AppKey {
        AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() }
    }

    fn backup(id: &str, day: u64, kind: Kind) -> ProjectBackup {
        ProjectBackup {
            id: id.into(),
            at_ms: day * 86_400_000,
            kind,
            is_consistent: true,
            ..ProjectBackup::default()
        }
    }

    fn state_with(backups: &[ProjectBackup]) -> ClusterState {
        let changes =
            backups.iter().map(|it| PROJECT_BACKUP.set(format!("{INDEX}{}", path(&shop(), &it.id)), it));
        let mut state = ClusterState::default();
        let command = Command::new(state.now, "test", Action::ChangeSettings(changes.collect()));
        state.apply(1, &command).0.into_result().unwrap();
        state
    }

    #[test]
    fn restore_takes_the_last_scheduled_backup_and_names_replaced_data() {
        let state = state_with(&[
            backup("aa", 0, Kind::Manual),
            backup("bb", 1, Kind::Scheduled),
            backup("cc", 2, Kind::Undo),
        ]);
        let chosen = choose(&state, &shop(), "").unwrap();
        assert_eq!(
            describe_moment(&state, &shop(), &chosen),
            [
                "restoring scheduled backup bb from 1970-01-02T00:00:00Z",
                "warning: the undo backup cc is newer, from 1970-01-03T00:00:00Z"
            ]
        );
    }

    #[test]
    fn backup_without_a_volume_is_partial_and_needs_its_id() {
        let partial =
            ProjectBackup { omitted_volumes: vec!["shop-db/rows.1".into()], ..backup("bb", 1, Kind::Manual) };
        let state = state_with(&[backup("aa", 0, Kind::Manual), partial]);
        assert!(choose(&state, &shop(), "").unwrap_err().to_string().contains("lacks volume shop-db/rows.1"));
        assert_eq!(status(&state, &choose(&state, &shop(), "b").unwrap()), "partial");
    }
}
