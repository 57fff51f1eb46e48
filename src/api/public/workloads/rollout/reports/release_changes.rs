//! Summarizes the changes that a release made, and those that an app's next release would make. The texts
//! name variables and secrets, never their values.

use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::describe::{Difference, differences};
use nodectl_model::ids::AppKey;
use std::collections::BTreeSet;

/// Keeps a message readable after an import of hundreds of variables; `nodectl plan` lists them all.
const NAMED_MAX: usize = 20;

/// The differences between a release and the one that it replaced: `image`, `set LOG_LEVEL`.
pub(in crate::public::workloads) fn of_release(state: &ClusterState, release: &Release) -> Vec<String> {
    let first = state.deployments_of(&release.app).find(|deployment| deployment.release == release.number);
    let replaced =
        first.filter(|first| first.started_at == release.created_at).and_then(|first| first.previous);
    // A revert may have put a newer release in the place of that one.
    let replaced = replaced.filter(|number| *number < release.number);
    let older = || state.releases_of(&release.app).take_while(|other| other.number < release.number).last();
    let Some(base) = replaced.and_then(|number| state.release(&release.app, number)).or_else(older) else {
        return if release.number.0 == 1 { vec!["first release".to_owned()] } else { Vec::new() };
    };

    let images = |of: &Release| -> Vec<_> {
        let variants = of.spec.images.values().filter(|image| **image != of.image);
        std::iter::once(&of.image).chain(variants).cloned().collect()
    };
    let image = (images(base) != images(release)).then(|| "image".to_owned());
    let changed = differences(Some(&base.spec), &release.spec);
    // Variables first: the keys of a new process would crowd them out.
    let (variables, others): (Vec<_>, Vec<_>) = changed.iter().partition(|it| variable(it).is_some());
    limited(image.into_iter().chain(variables.into_iter().chain(others).map(summary)).collect())
}

/// Notes for a rollback to `release`, which takes the state from `before` to `after`.
pub(in crate::public::workloads) fn rollback_notes(
    before: &ClusterState,
    after: &ClusterState,
    release: &Release,
) -> Vec<String> {
    let key = ConfigKey::of_app(&release.app);
    let known = before.config(&key).map_or(0, |record| record.number);
    // Each secret is restored in a change of its own.
    let changes = after.config(&key).into_iter().flat_map(|it| &it.history).filter(|it| it.number > known);
    let names: BTreeSet<&String> = changes.flat_map(|change| change.changes.keys()).collect();
    let restored = (!names.is_empty()).then(|| {
        let names = limited(names.into_iter().cloned().collect()).join(", ");
        format!("warning: config rolled back too: {names}; see `nodectl config history -a {}`", release.app)
    });

    let pending = pending(after, release, &[]);
    let warning = pending.map(|names| format!("warning: the next release will change {names}"));
    restored.into_iter().chain(warning).collect()
}

/// Warns if the app's next release changes more than the `requested` variables.
pub(crate) fn side_effects(state: &ClusterState, key: &AppKey, requested: &[String]) -> Option<String> {
    let current = crate::public::workloads::target::base_of(state, state.app(key)?)?;
    let names = pending(state, current, requested)?;
    Some(format!("warning: compared with v{}, this release also changes {names}", current.number))
}

/// Lists the values of `release` that differ from today's configs and secrets, each with its source.
fn pending(state: &ClusterState, release: &Release, except: &[String]) -> Option<String> {
    let next = state.configure(&release.app, &release.spec).ok()?.spec;
    let describe = |difference: Difference| {
        let name = variable(&difference).unwrap_or(&difference.key);
        let [before, after] =
            [&difference.before, &difference.after].map(|it| it.as_ref().map(|it| &it.value));
        let source = match &difference.after {
            Some(line) if line.is_private => line.origin.clone().unwrap_or_else(|| "[env]".to_owned()),
            Some(line) => {
                let (secret, version) = line.value.rsplit_once(" (")?;
                format!("secret {secret}, {}", version.trim_end_matches(')'))
            }
            // It becomes a secret, or ceases to be one, which has a line of its own.
            None if next.secrets.contains_key(name) || next.env.contains_key(name) => return None,
            None => "removed".to_owned(),
        };
        (before != after && !except.iter().any(|known| known == name)).then(|| format!("{name} ({source})"))
    };

    let names: Vec<String> =
        differences(Some(&release.spec), &next).into_iter().filter_map(describe).collect();
    (!names.is_empty()).then(|| limited(names).join(", "))
}

fn summary(difference: &Difference) -> String {
    let is_plain = difference.after.as_ref().is_some_and(|line| line.is_private);
    match (variable(difference), &difference.after) {
        (Some(name), None) => format!("unset {name}"),
        (Some(name), Some(_)) if is_plain => format!("set {name}"),
        (Some(name), Some(_)) => format!("secret {name}"),
        (None, None) => format!("removed {}", difference.key),
        (None, Some(_)) => difference.key.clone(),
    }
}

/// The name of the variable, if the difference is in one that all processes get.
fn variable(difference: &Difference) -> Option<&str> {
    let name = difference.key.strip_prefix("env.")?;
    let is_plain = difference.after.as_ref().or(difference.before.as_ref())?.is_private;
    if is_plain { Some(name) } else { name.strip_suffix(".secret") }
}

pub(crate) fn limited(mut names: Vec<String>) -> Vec<String> {
    if names.len() > NAMED_MAX {
        let more = names.split_off(NAMED_MAX).len();
        names.push(format!("{more} more"));
    }
    names
}
