//! Keeps an app's edits in the release that a deploy or a rollback makes, and records that release's inputs.

use crate::public::projects::record::{is_from_template, of_app};
use crate::public::workloads::rollout::deploy::content_hash;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::edit::{Basis, Edit, Metadata, Source};
use nodectl_model::app::memory;
use nodectl_model::app::{AppSpec, Release};
use nodectl_model::ids::{AppKey, Digest};
use nodectl_model::manifest::edit::Error;
use nodectl_model::manifest::edit::merge::{self, Image, Winner};
use nodectl_proto::v1;
use std::sync::Arc;

/// Every retained release has a copy.
const WARNINGS_MAX: usize = 20;
const TEXT_CHARS_MAX: usize = 500;
/// Enough for dozens of files, buildpacks and volumes.
const CHOICE_CHARS_MAX: usize = 8000;

/// The origin of a deploy's spec.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpecFrom {
    /// A manifest, or the image alone, so that it has no edits yet. With `keeps_image`, the edited image is deployed.
    Manifest { keeps_image: bool },
    /// The current release, with its edits.
    Release,
    /// An edit, which records itself.
    Edit,
}

/// The edits that a deploy keeps.
#[derive(Default)]
pub(crate) struct Kept {
    pub edits: Vec<Edit>,
    /// Those that the manifest replaces.
    pub undone: Vec<Edit>,
    pub notes: Vec<String>,
}

/// The current release, if its edit replaced `image` and a manifest still names that.
pub(crate) fn release_replacing(
    api: &Api,
    state: &ClusterState,
    key: &AppKey,
    image: &Digest,
) -> Option<Arc<Release>> {
    let base = state.base_release(state.app(key)?)?;
    // A template's next image may still be older than the user's.
    let lasts = is_from_template(api, state, key);
    let replaces =
        |edit: &Edit| edit.is_image() && (lasts || edit.original.as_deref() == Some(image.as_str()));
    state.edits_of(base).iter().any(replaces).then(|| base.clone())
}

/// Gives `spec` the app's edits, or with `discards` takes them out.
pub(crate) fn in_deploy(
    api: &Api,
    state: &ClusterState,
    key: &AppKey,
    spec: &mut AppSpec,
    image: Image<'_>,
    from: SpecFrom,
    discards: bool,
) -> Result<Kept, Fault> {
    let base = state.app(key).and_then(|app| state.base_release(app));
    let Some(base) = base.filter(|_| from != SpecFrom::Edit) else { return Ok(Kept::default()) };
    let edits = state.edits_of(base);

    let SpecFrom::Manifest { keeps_image } = from else {
        if !discards {
            return Ok(Kept { edits, ..Kept::default() });
        }
        *spec = merge::without_edits(&key.app, spec, &edits, image)?;
        return Ok(Kept { notes: notes("discarding", &edits), ..Kept::default() });
    };
    if discards {
        return Ok(Kept { notes: notes("discarding", &edits), ..Kept::default() });
    }

    let winner = if is_from_template(api, state, key) { Winner::Override } else { Winner::Manifest };
    let mut merged = merge::merge(base, &edits, spec, image, winner).map_err(|it| conflict(key, &it))?;
    let of_image = edits.into_iter().filter(Edit::is_image);
    if keeps_image { &mut merged.kept } else { &mut merged.replaced }.extend(of_image);

    *spec = merged.spec;
    Ok(Kept { edits: merged.kept, undone: merged.replaced, notes: Vec::new() })
}

impl Kept {
    /// Drops the edits that flags or a new image have replaced in `spec`, and notes the others.
    pub fn settle(&mut self, key: &AppKey, spec: &AppSpec, from: SpecFrom) {
        let of_image = self.edits.iter().find(|edit| edit.is_image() && from != SpecFrom::Release).cloned();
        self.edits = merge::edits_in(&key.app, spec, &self.edits);
        self.edits.extend(of_image);
        self.notes.extend(notes("keeping", &self.edits));
    }

    /// Records `deploy --image` as an edit if the app's manifest comes from its project's record.
    pub fn add_image(&mut self, api: &Api, state: &ClusterState, key: &AppKey, image: (&str, &Digest)) {
        if let Some(base) = state.app(key).and_then(|app| state.base_release(app))
            && of_app(api, state, key).is_some()
        {
            self.edits.extend(state.edits_after(base, image, &base.spec).into_iter().filter(Edit::is_image));
        }
    }

    /// Whether a note lists defaults of the manifest that an edit may have replaced.
    pub fn contradicts(&self, note: &str) -> bool {
        let table =
            note.split_once(": ").filter(|_| note.ends_with(" (defaults)") || note.ends_with(" (default)"));
        let is_in_table = |edit: &Edit| {
            let name = edit.path.get(usize::from(edit.path.starts_with(&["process".to_owned()])));
            !edit.is_adopted() && table.is_some_and(|(table, _)| name.is_some_and(|name| name == table))
        };
        self.edits.iter().any(is_in_table)
    }
}

/// [`Metadata::rebased_edits`] for a `spec` that is derived from `base`, and so has the same manifest.
pub(crate) fn rebased_edits(base: &Release, spec: &AppSpec) -> Vec<Edit> {
    let before = &base.spec.metadata.rebased_edits;
    if before.is_empty() {
        return Vec::new();
    }

    let after = merge::edits_after(&base.app.app, &base.spec, before, spec);
    // An empty list would mean that the release has the last manifest. Undoing `before` changes nothing here.
    if after.is_empty() { before.clone() } else { after }
}

/// The basis of a deploy that has read the edits of the app's current release.
pub(crate) fn basis(state: &ClusterState, key: &AppKey, from: SpecFrom) -> Option<Basis> {
    let is_manifest = matches!(from, SpecFrom::Manifest { .. });
    let basis = state.basis_of(state.base_release(state.app(key)?)?);
    Some(Basis { is_manifest, ..basis })
}

/// The part of a deploy's warnings that its release remembers.
pub(crate) fn warnings(sentences: &[String]) -> Vec<String> {
    sentences.iter().take(WARNINGS_MAX).map(|text| shortened(text)).collect()
}

/// The source that a client describes, without credentials.
pub(crate) fn read_source(given: &v1::AppSource, build: String) -> Source {
    let url = match reqwest::Url::parse(&given.url) {
        Ok(mut url) if url.has_host() => {
            let _ = url.set_password(None);
            if url.scheme() != "ssh" {
                let _ = url.set_username("");
            }
            url.set_query(None);
            url.into()
        }
        // It may have credentials that cannot be found.
        _ if given.url.contains("://") => String::new(),
        _ => given.url.clone(),
    };

    Source {
        image: String::new(),
        url: shortened(&url),
        reference: shortened(&given.reference),
        directory: shortened(&given.directory),
        commit_subject: shortened(&given.commit_subject.replace(char::is_control, " ")),
        choice: given.choice.chars().take(CHOICE_CHARS_MAX).collect(),
        build,
        warnings: given.warnings.iter().take(WARNINGS_MAX).map(|text| shortened(text)).collect(),
    }
}

impl Api {
    /// `old` with the app's present edits in place of its own, or with `discards` without any. It is `old`
    /// itself if that changes nothing.
    pub(crate) async fn with_present_edits(
        &self,
        state: &ClusterState,
        old: &Arc<Release>,
        discards: bool,
    ) -> Result<Arc<Release>, Fault> {
        let key = &old.app;
        let Some(base) = state.app(key).and_then(|app| state.base_release(app)) else {
            return Ok(old.clone());
        };
        // The image is what a rollback is for, so it stays that of `old`.
        let (of_image, own): (Vec<Edit>, Vec<Edit>) =
            state.edits_of(old).into_iter().partition(Edit::is_image);
        let mut present = if discards { Vec::new() } else { state.edits_of(base) };
        present.retain(|edit| !edit.is_image());
        if own == present {
            return Ok(old.clone());
        }

        let stored = self.host.image(&old.image).await?;
        let image = Image { facts: &stored.facts(), labels: &stored.labels };
        let rebased = Some(&old.spec.metadata.rebased_edits).filter(|edits| !edits.is_empty());
        let unedited = merge::without_edits(&key.app, &old.spec, rebased.unwrap_or(&own), image)?;
        let merged = merge::merge(base, &present, &unedited, image, Winner::Edit);
        let mut merged = merged.map_err(|error| conflict(key, &error))?;
        let rebased_edits = merge::rebase(&key.app, &unedited, &merged.kept, image);
        merged.kept.extend(of_image);

        memory::apply_defaults(&mut merged.spec);
        memory::keep_old_reservations(&mut merged.spec, &old.spec);
        nodectl_model::app::grace::apply_defaults(&mut merged.spec);
        nodectl_model::app::grace::keep_old_periods(&mut merged.spec, &old.spec);
        state.resolve_shared_volumes(key, &mut merged.spec)?;
        let mut spec = state.configure_like(old, &merged.spec).map_err(|missing| {
            Fault::Conflict(format!("v{} uses the {missing}, which does not exist", old.number))
        })?;
        spec.metadata =
            Arc::new(Metadata { edits: merged.kept, rebased_edits, ..state.metadata_for_copy(old) });

        let hash = content_hash(&old.image, &spec);
        Ok(Arc::new(Release { hash, spec: Arc::new(spec), ..Release::clone(old) }))
    }
}

/// Such as "keeping the edit env.MODE (added)".
pub(crate) fn notes(verb: &str, edits: &[Edit]) -> Vec<String> {
    edits.iter().filter(|edit| !edit.is_adopted()).map(|edit| format!("{verb} the edit {edit}")).collect()
}

/// Refuses to give all traffic to a release without a domain that was added since, which would end that domain.
pub(crate) fn check_keeps_domains(state: &ClusterState, chosen: &Release) -> Result<(), Fault> {
    let (key, number) = (&chosen.app, chosen.number);
    let Some(base) = state.app(key).and_then(|app| state.base_release(app)) else { return Ok(()) };
    let edits = state.edits_of(base);

    let is_added = |host: &&str| {
        let path = ["route".to_owned(), format!("{host}/")];
        edits.iter().any(|edit| edit.path == path && (edit.original.is_none() || edit.is_adopted()))
    };
    let mut added = base.spec.routes.iter().filter_map(|route| route.host.as_deref()).filter(is_added);
    match added.find(|host| chosen.spec.routes.iter().all(|route| route.host.as_deref() != Some(*host))) {
        Some(host) => Err(Fault::Conflict(format!(
            "v{number} lacks the domain {host}: `nodectl rollback {key} v{number}` gives it all traffic, and keeps \
             the app's domains and edits"
        ))),
        None => Ok(()),
    }
}

fn conflict(key: &AppKey, error: &Error) -> Fault {
    Fault::Conflict(format!(
        "the edits of app {key} do not fit this release: {error}; `nodectl status {key}` lists them: change them \
         with `nodectl app unset` or `nodectl domain rm`, or drop all with --discard-edits"
    ))
}

fn shortened(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
