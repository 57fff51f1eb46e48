//! The release that a rollback or a revert returns to. Start at [`target`].
//!
//! The image, the manifest and ordinary variables are those of the old release. Secrets, access restrictions and
//! mounted volumes are the app's present ones: the old ones may be a leaked key, an open door or an empty directory.

mod restrictions;
mod secrets;
#[cfg(test)]
mod tests;
mod volumes;

use super::edit::{Edit, Metadata};
use super::{App, AppSpec, Release};
use crate::ClusterState;
use crate::database::rollback::config_of_manifest;
use crate::ids::{AppKey, Digest};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The reason for returning to an old release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Each secret has its newest value, as in a deploy.
    Rollback,
    /// A rollback that takes secrets and restrictions back too. Only volumes stay.
    RollbackWithSecrets,
    /// Each secret has the value that runs now. Nobody supervises a revert, so a value that was saved for a later
    /// deploy keeps waiting.
    Revert,
}

/// An old release, as it would run now.
#[derive(Clone, Debug)]
pub struct Target {
    /// The old release itself if nothing is kept. Otherwise it is not stored: it has the old one's number, and a hash
    /// that is unique, but not that of its content.
    pub release: Arc<Release>,
    pub kept: Kept,
}

/// The names of the settings in which a [`Target`] differs from the old release.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// Variables and secret files, also those that stay unset.
    pub secrets: BTreeSet<String>,
    /// Routes as `HOST/PATH`, and keys of the manifest.
    pub restrictions: BTreeSet<String>,
    pub volumes: BTreeSet<String>,
    /// Only in a revert: the hosts whose routes were changed during the watch.
    pub routes: BTreeSet<String>,
}

impl Kept {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The kinds of settings, such as `secrets and volumes`.
    pub fn kinds(&self) -> String {
        let kinds: Vec<&str> = self.by_kind().map(|(kind, _)| kind).collect();
        match kinds.split_last() {
            Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
            _ => kinds.concat(),
        }
    }

    /// Each kind of setting that is kept, with its names.
    pub fn by_kind(&self) -> impl Iterator<Item = (&'static str, &BTreeSet<String>)> {
        let all = [
            ("secrets", &self.secrets),
            ("restrictions", &self.restrictions),
            ("volumes", &self.volumes),
            ("routes", &self.routes),
        ];
        all.into_iter().filter(|(_, names)| !names.is_empty())
    }
}

/// `old` with the secrets, restrictions and mounted volumes that its app has now.
pub fn target(state: &ClusterState, old: &Arc<Release>, purpose: Purpose) -> Target {
    match state.app(&old.app).and_then(|app| present_release(state, app)) {
        Some(present) => target_from(state, old, &present.spec, purpose),
        None => Target { release: old.clone(), kept: Kept::default() },
    }
}

/// The release that a rollback leaves: the one that is being deployed or is held, else the serving one.
pub fn present_release<'a>(state: &'a ClusterState, app: &App) -> Option<&'a Arc<Release>> {
    state.release(&app.key, app.target.or(app.serving)?)
}

/// [`target`] for a return from a release with the spec `present`.
pub(crate) fn target_from(
    state: &ClusterState,
    old: &Arc<Release>,
    present: &AppSpec,
    purpose: Purpose,
) -> Target {
    target_keeping(state, old, present, purpose, Kept::default(), state.edits_of(old))
}

/// [`target`] for the revert of `failed`, from which `serving` differs only in its routes. That change stays.
pub(crate) fn revert_after_route_change(
    state: &ClusterState,
    old: &Release,
    failed: &Release,
    serving: &Release,
) -> Target {
    let routes = old.spec.routes_with_change(&failed.spec.routes, &serving.spec.routes);
    let added = routes.iter().filter(|route| !old.spec.routes.contains(route));
    let removed = old.spec.routes.iter().filter(|route| !routes.contains(route));
    let hosts = added.chain(removed).map(|route| route.host.as_deref().unwrap_or("*").to_owned());
    let kept = Kept { routes: hosts.collect(), ..Kept::default() };

    // Without its edits, the change would end with the next deploy.
    let before = state.edits_of(failed);
    let after = state.edits_of(serving);
    let is_of_route = |edit: &&Edit| edit.path.first().is_some_and(|key| key == "route");
    let new: Vec<&Edit> = after.iter().filter(is_of_route).filter(|edit| !before.contains(edit)).collect();
    let ended = before.iter().filter(is_of_route).filter(|edit| !after.contains(edit));
    let changed: Vec<&Edit> = ended.chain(new.iter().copied()).collect();
    let mut edits = state.edits_of(old);
    edits.retain(|edit| changed.iter().all(|other| other.path != edit.path));
    edits.extend(new.into_iter().cloned());

    let spec = Arc::new(AppSpec { routes, ..AppSpec::clone(&old.spec) });
    let rerouted = Arc::new(Release { spec, ..old.clone() });
    target_keeping(state, &rerouted, &serving.spec, Purpose::Revert, kept, edits)
}

/// `kept` names the settings in which `old` differs from the stored release already.
fn target_keeping(
    state: &ClusterState,
    old: &Arc<Release>,
    present: &AppSpec,
    purpose: Purpose,
    mut kept: Kept,
    edits: Vec<Edit>,
) -> Target {
    let mut spec = AppSpec::clone(&old.spec);
    let mut metadata = state.metadata_for_copy(old);

    if purpose != Purpose::RollbackWithSecrets {
        spec = secrets::with_present(state, old, present, purpose);
        kept.secrets = secrets::differences(&old.spec, &spec);
        kept.restrictions = restrictions::keep(&mut spec, present);
        // No secret of a later release is left to replace one of its plain values.
        metadata.variables_of = None;
    }
    // A revert undoes these, because they may be the reason for the failure.
    if purpose == Purpose::Rollback {
        kept.restrictions.extend(restrictions::keep_defaults(state, &old.app, &spec, &mut metadata, present));
    }
    kept.volumes = volumes::keep(state, &old.app, &mut spec, present);
    metadata.tasks_mount_volumes |= !old.spec.has_volumes() && present.metadata.tasks_mount_volumes;
    metadata.requires_task_volumes |= !old.spec.has_volumes() && present.metadata.requires_task_volumes;
    if kept.is_empty() {
        return Target { release: old.clone(), kept };
    }

    spec.metadata = Arc::new(Metadata { edits, ..metadata });
    let origin = format!("{} {}", old.hash, state.index);
    let hash = format!("{}{}", blake3::hash(origin.as_bytes()).to_hex(), spec.hash_suffix());
    let release = Release { hash, spec: Arc::new(spec), ..Release::clone(old) };
    Target { release: Arc::new(release), kept }
}

/// Whether a deploy of `spec` goes back in time: its image has served with that release command, and came before the
/// serving image. A return to a later image is not one, since the data may have been rolled back meanwhile.
pub fn returns_to_earlier_image(state: &ClusterState, key: &AppKey, image: &Digest, spec: &AppSpec) -> bool {
    let command = |spec: &AppSpec| spec.release_command().map(|(_, process)| process.command.clone());
    let first_with =
        |image: &Digest| state.releases_of(key).find(|it| it.image == *image).map(|it| it.number);
    let serving = state.app(key).and_then(|app| state.release(key, app.serving?));

    let has_served = state.releases_of(key).any(|release| {
        release.image == *image
            && command(&release.spec) == command(spec)
            && state.has_served(key, release.number)
    });
    has_served && serving.is_some_and(|serving| first_with(image) < first_with(&serving.image))
}

/// Whether two releases run the same code with the same settings. It ignores the values from other tenants, which
/// always follow their provider.
pub fn has_same_content(one: &Release, other: &Release) -> bool {
    one.image == other.image && has_same_settings(&one.spec, &other.spec)
}

pub(super) fn has_same_settings(one: &AppSpec, other: &AppSpec) -> bool {
    let settings = |spec: &AppSpec| {
        let mut spec = spec.split_dependency_values().map_or_else(|| spec.clone(), |(rest, _)| rest);
        if spec.config.is_none() {
            spec.config = Some(config_of_manifest(&spec));
        }
        spec.routes.sort();
        for process in spec.processes.values_mut() {
            process.mounts.sort_by(|one, other| one.path.cmp(&other.path));
        }
        AppSpec {
            takes_routes_from: Vec::new(),
            basis: None,
            baselines: Default::default(),
            metadata: Arc::default(),
            ..spec
        }
    };
    settings(one) == settings(other)
}
