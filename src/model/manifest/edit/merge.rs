//! Carries an app's edits from one release into the next. Start with [`merge`].
//!
//! ```text
//!   next spec ──export──▶ manifest ──edits──▶ ──added domains follow the routes──▶ ──parse──▶ merged spec
//! ```
//!
//! Every edit knows the manifest's value that it replaced, so this is a three-way merge by key.

use super::keyed::{Keyed, host_of};
use super::path::CHECK_KEYS;
use super::{COUNT_KEYS, Error, add_host, remove_host};
use crate::app::edit::{Edit, EditedKeys};
use crate::app::{AppSpec, Release, RouteSpec};
use crate::ids::{AppKey, AppName};
use crate::manifest::ImageFacts;
use crate::project::public_process;
use crate::project::routing::is_catch_all;
use std::collections::BTreeMap;

/// The properties of the next release's image that complete a spec.
#[derive(Clone, Copy)]
pub struct Image<'a> {
    pub facts: &'a ImageFacts,
    pub labels: &'a BTreeMap<String, String>,
}

/// The winner, if the manifest has changed an edited key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Winner {
    /// In a deploy, the manifest's change is the newer one.
    Manifest,
    /// In a rollback, the edit is.
    Edit,
    /// In the deploy of a template, the edit stays, and then refers to the new manifest.
    Override,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merged {
    pub spec: AppSpec,
    /// The edits of the new release.
    pub kept: Vec<Edit>,
    /// The edits that a change to the manifest has ended.
    pub replaced: Vec<Edit>,
}

/// Applies `edits`, which are those of `current`, to `next`. The caller handles an edit of the image.
///
/// # Errors
/// The edits and `next` together are not a valid manifest.
pub fn merge(
    current: &Release,
    edits: &[Edit],
    next: &AppSpec,
    image: Image<'_>,
    winner: Winner,
) -> Result<Merged, Error> {
    let (app, is_static_site) = (&current.app, image.facts.is_static_site);
    let edits: Vec<&Edit> = edits.iter().filter(|edit| !edit.is_image()).collect();
    if edits.is_empty() {
        return Ok(Merged { spec: next.clone(), kept: Vec::new(), replaced: Vec::new() });
    }

    let manifest = Keyed::new(&app.app, next, is_static_site);
    let (mut edited, mut applied, mut replaced) = (manifest.clone(), Vec::new(), Vec::new());
    for edit in edits.iter().copied() {
        if edit.is_adopted() {
            if winner == Winner::Edit && manifest.get(&edit.path).is_none() {
                edited.put(&edit.path, edit.value.as_deref());
            }
            continue;
        }

        // A template's routes follow the host that the user has chosen.
        let is_route = matches!(&edit.path[..], [list, _] if list == "route");
        let may_apply = winner == Winner::Edit
            || (winner == Winner::Override && !is_route)
            || !is_changed_in(&manifest, edit, &edits);
        if may_apply && edited.put(&edit.path, edit.value.as_deref()) {
            applied.push(edit);
        } else if manifest.get(&edit.path) != edit.value {
            replaced.push(edit.clone());
        }
    }

    let domains = added_domains(&current.spec, next, &applied);
    if !domains.is_empty() {
        follow_routes(current, &domains, &mut edited, next, image)?;
    }

    let mut spec = if edited == manifest { next.clone() } else { read(edited, next, image)? };
    if winner == Winner::Edit {
        // A rollback resolves no names, so an edited image has the digest that it runs with now.
        spec.keep_sidecar_images(&current.spec);
    }
    let result = Keyed::new(&app.app, &spec, is_static_site);
    Ok(match winner {
        Winner::Manifest | Winner::Override => {
            let overrides = |edit: &Edit| {
                applied.iter().any(|it| it.path == edit.path)
                    && result.get(&edit.path) != manifest.get(&edit.path)
            };
            let adopted = edits
                .into_iter()
                .filter(|edit| is_addition(edit) && !overrides(edit) && result.get(&edit.path).is_some());
            let adopted = adopted.filter_map(|edit| {
                let value = Some(manifest.get(&edit.path)?);
                Some(Edit { path: edit.path.clone(), original: value.clone(), value })
            });
            Merged { kept: adopted.chain(manifest.differences(&result)).collect(), spec, replaced }
        }
        // The next deploy is compared with the last manifest, not with the older one. An edit of a process that
        // the older one lacks returns with that process.
        Winner::Edit => {
            let update = |edit: &Edit| Edit {
                value: result.get(&edit.path).filter(|_| !edit.is_adopted()).or_else(|| edit.value.clone()),
                ..edit.clone()
            };
            Merged { kept: edits.into_iter().map(update).collect(), spec, replaced: Vec::new() }
        }
    })
}

/// `spec` as its manifest had it.
///
/// # Errors
/// That manifest does not suit the image.
pub fn without_edits(
    app: &AppName,
    spec: &AppSpec,
    edits: &[Edit],
    image: Image<'_>,
) -> Result<AppSpec, Error> {
    if edits.iter().all(Edit::is_image) {
        return Ok(spec.clone());
    }
    read(revert(Keyed::new(app, spec, image.facts.is_static_site), edits), spec, image)
}

/// `edits`, with the values of `manifest` as their originals.
pub fn rebase(app: &AppName, manifest: &AppSpec, edits: &[Edit], image: Image<'_>) -> Vec<Edit> {
    let manifest = Keyed::new(app, manifest, image.facts.is_static_site);
    edits.iter().map(|edit| Edit { original: manifest.get(&edit.path), ..edit.clone() }).collect()
}

/// The edits that `spec` still contains, other than one of the image.
pub fn edits_in(app: &AppName, spec: &AppSpec, edits: &[Edit]) -> Vec<Edit> {
    if edits.is_empty() {
        return Vec::new();
    }

    let manifest = for_comparison(app, spec);
    let update = |edit: &Edit| {
        let value = manifest.get(&edit.path);
        if edit.is_adopted() {
            return value.map(|_| edit.clone());
        }

        // An added process or job is a table, and stays an edit if one of its keys changes.
        let is_table = |value: &Option<String>| value.as_ref().is_some_and(|text| text.starts_with('{'));
        let is_kept = value == edit.value || (is_table(&value) && is_table(&edit.value));
        is_kept.then(|| Edit { value, ..edit.clone() })
    };
    edits.iter().filter(|edit| !edit.is_image()).filter_map(update).collect()
}

/// The edits of `after`, which is `before` with another change. A key that is back at the manifest's value has none.
pub fn edits_after(app: &AppName, before: &AppSpec, edits: &[Edit], after: &AppSpec) -> Vec<Edit> {
    let after = for_comparison(app, after);
    let adopted = edits.iter().filter(|edit| edit.is_adopted() && after.get(&edit.path).is_some());
    adopted.cloned().chain(revert(for_comparison(app, before), edits).differences(&after)).collect()
}

/// The edits of `spec`, given only their keys as `describe` spells them. Without the spec of its `manifest`,
/// they count as additions.
pub(crate) fn edits_from_keys(
    app: &AppName,
    manifest: Option<&AppSpec>,
    spec: &AppSpec,
    keys: &EditedKeys,
) -> Vec<Edit> {
    let is_within = |inner: &str, outer: &str| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '#']))
    };
    let is_named = |name: &str| keys.iter().any(|key| is_within(key, name) || is_within(name, key));

    let edited = for_comparison(app, spec);
    let Some(manifest) = manifest else {
        return edited.settings().into_iter().filter(|edit| is_named(&edit.key())).collect();
    };

    // The keys of a process have other names in `describe`, so any edit of the process vouches for them.
    let mut edits = for_comparison(app, manifest).differences(&edited);
    edits.retain(|edit| is_named(&edit.path[..edit.path.len().min(2)].join(".")));
    edits
}

/// The prefixes of a static site follow from its routes, so they are never an edit.
fn for_comparison(app: &AppName, spec: &AppSpec) -> Keyed {
    Keyed::new(app, spec, true)
}

pub(super) fn revert(mut manifest: Keyed, edits: &[Edit]) -> Keyed {
    for edit in edits.iter().filter(|edit| !edit.is_image() && !edit.is_adopted()) {
        manifest.put(&edit.path, edit.original.as_deref());
    }
    manifest
}

/// Whether the edit gave the app a route or a volume.
fn is_addition(edit: &Edit) -> bool {
    let is_listed = match &edit.path[..] {
        [list, _] => list == "route",
        [_, _, list, _] => list == "volumes",
        _ => false,
    };
    is_listed && (edit.original.is_none() || edit.is_adopted())
}

/// Whether the manifest has another value for the key, or has gained a key that excludes it.
fn is_changed_in(manifest: &Keyed, edit: &Edit, edits: &[&Edit]) -> bool {
    let Some((key, table)) = edit.path.split_last() else { return true };
    let rivals: &[&str] = match table {
        _ if edit.value.is_none() => &[],
        [first, _] if first == "process" && COUNT_KEYS.contains(&key.as_str()) => &COUNT_KEYS,
        [first, _, check] if first == "process" && matches!(check.as_str(), "health" | "liveness") => {
            if CHECK_KEYS.contains(&key.as_str()) {
                &CHECK_KEYS
            } else {
                &[]
            }
        }
        _ => &[],
    };

    let is_new = |rival: &&str| {
        let path = [table, &[(*rival).to_owned()]].concat();
        manifest.get(&path).is_some() && edits.iter().all(|other| other.path != path)
    };
    // An edit from before feature level 5 records no original for a limit that the manifest states at its default.
    let value = manifest.get(&edit.path);
    let is_default = key == "memory" && edit.original.is_none() && value.as_deref() == Some("\"256MB\"");
    (value != edit.original && !is_default) || rivals.iter().any(is_new)
}

/// Parses an edited manifest. `like` has the parts of a spec that no manifest has.
fn read(manifest: Keyed, like: &AppSpec, image: Image<'_>) -> Result<AppSpec, Error> {
    let parsed = crate::manifest::parse("the edited manifest", &manifest.into_text())?;
    let mut spec = parsed.resolve(image.facts)?.with_labels(image.labels).map_err(Error)?.spec;

    let has_files = spec.file_mounts().next().is_some();
    spec.stored_files = like.stored_files.clone().filter(|_| has_files);
    spec.images.clone_from(&like.images);
    spec.keep_sidecar_images(like);
    spec.provenance.clone_from(&like.provenance);
    spec.network.environment.clone_from(&like.network.environment);
    spec.network.confinement.clone_from(&like.network.confinement);
    Ok(spec)
}

/// The main route, in `current`, of each host that only edits give the app.
fn added_domains<'a>(current: &'a AppSpec, next: &AppSpec, edits: &[&Edit]) -> Vec<&'a RouteSpec> {
    let added = edits.iter().filter_map(|edit| match &edit.path[..] {
        [list, route] if list == "route" && edit.original.is_none() => route.strip_suffix('/'),
        _ => None,
    });
    let own = added.filter(|host| next.routes.iter().all(|route| route.host.as_deref() != Some(*host)));
    let main = |host: &str| {
        current.routes.iter().find(|route| route.host.as_deref() == Some(host) && is_catch_all(route))
    };
    own.filter_map(main).collect()
}

/// An added domain has a copy of the app's routes. This repeats the manifest's changes in that copy, so that the
/// domain serves a new path too, and is no way around a new password.
fn follow_routes(
    current: &Release,
    domains: &[&RouteSpec],
    edited: &mut Keyed,
    next: &AppSpec,
    image: Image<'_>,
) -> Result<(), Error> {
    let is_added = |host: &str| domains.iter().any(|domain| domain.host.as_deref() == Some(host));
    let is_its = |edit: &Edit| matches!(&edit.path[..], [list, route, ..] if list == "route" && is_added(host_of(route)));

    let mut others = edited.clone();
    for route in edited.settings().iter().filter(|edit| is_its(edit)) {
        others.put(&route.path, None);
    }
    let others = read(others, next, image)?;

    // Without a route left to copy, a domain stays as restricted as it is.
    let has_model = |spec: &AppSpec| {
        spec.routes.iter().any(|route| route.host.as_deref().is_some_and(|host| !is_added(host)))
    };
    let before = with_fresh_domains(&current.app, &current.spec, &current.spec, domains);
    let after = with_fresh_domains(&current.app, &current.spec, &others, domains);
    let Some((before, after)) = before.zip(after).filter(|_| has_model(&others) || !has_model(&current.spec))
    else {
        return Ok(());
    };

    for change in before.differences(&after).iter().filter(|edit| is_its(edit)) {
        if edited.get(&change.path) == change.original {
            edited.put(&change.path, change.value.as_deref());
        }
    }
    Ok(())
}

/// The manifest of `spec` if `domain add` were run for each domain of `current` now; `None` if that would fail.
fn with_fresh_domains(
    key: &AppKey,
    current: &AppSpec,
    spec: &AppSpec,
    domains: &[&RouteSpec],
) -> Option<Keyed> {
    let mut spec = spec.clone();
    for domain in domains {
        remove_host(&mut spec, domain.host.as_deref()?);
    }
    for domain in domains {
        let process = Some(&domain.process).filter(|process| Some(*process) != public_process(current));
        add_host(key, &mut spec, domain.host.as_deref()?, process, domain.options.tls).ok()?;
    }
    Some(for_comparison(&key.app, &spec))
}
