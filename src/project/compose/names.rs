//! The names of a project, and of its apps and secrets.

use super::yaml::items;
use super::{Deployed, Source, Target};
use crate::label::label_from;
use std::collections::BTreeMap;

pub use nodectl_model::app::membership::is_secret_of;

const LABEL_MAX: usize = 40;
const HASH_LENGTH: usize = 6;

/// The project's name as Compose normalises it, and as a label.
pub fn project(written: &str) -> (String, String) {
    let mut own = written.to_lowercase();
    own.retain(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
    let own = own.trim_start_matches(['_', '-']);

    // A name in another script leaves nothing.
    let own = if own.is_empty() { format!("project-{}", hash(written)) } else { own.to_owned() };
    let label = label(&own);
    (own, label)
}

/// The app of each service.
pub fn apps(source: &Source, target: Target<'_>) -> Result<BTreeMap<String, String>, String> {
    let mut apps = BTreeMap::<String, String>::new();
    for (service, _) in source.services() {
        let plain = label_from(service)
            .ok_or_else(|| format!("the service name {service:?} has no letter or digit"))?;
        let app = match target {
            Target::Import => plain,
            Target::Cluster(deployed) => {
                let is_free = |app: &&String| !apps.values().any(|used| used == *app);
                let existing = deployed.apps.get(&service.to_lowercase());
                let existing = existing.or_else(|| before_rename(service, source, deployed).filter(is_free));
                existing.cloned().unwrap_or_else(|| label(&format!("{}-{service}", source.name)))
            }
        };

        if apps.values().any(|used| *used == app) {
            return Err(format!("two services would become the app {app}: rename one"));
        }
        apps.insert(service.to_owned(), app);
    }

    Ok(apps)
}

/// Compose's volumes belong to the project, so a renamed service keeps its data. Here they belong to
/// an app, so a new service takes over the app of a removed one whose volume it mounts.
fn before_rename<'a>(service: &str, source: &Source, deployed: &'a Deployed) -> Option<&'a String> {
    let is_defined = |old: &str| {
        let mut all =
            source.services().map(|(name, _)| name).chain(source.disabled.iter().map(String::as_str));
        all.any(|name| name.eq_ignore_ascii_case(old))
    };
    let has_its_volume = |app: &&String| {
        let mounts = items(&source.service(service)["volumes"]).iter();
        let named = mounts.filter(|mount| mount["source"].as_str().is_some_and(|source| !source.is_empty()));
        let mut names = named.filter_map(|mount| mount["name"].as_str());
        names.any(|name| deployed.volumes.contains(&((*app).clone(), name.to_owned())))
    };
    deployed.apps.iter().filter(|(old, _)| !is_defined(old)).map(|(_, app)| app).find(has_its_volume)
}

/// The cluster's name for a secret of the project. The suffix sets it apart from those that users made.
pub fn secret(project: &str, name: &str) -> String {
    // `a_b` and `a-b` are two secrets.
    let text = match label_from(name).is_some_and(|label| label == name) {
        true => format!("{project}-{name}"),
        false => format!("{project}-{name}-{}", hash(name)),
    };
    format!("{}-{}", shortened(&text, LABEL_MAX - HASH_LENGTH - 1), hash(project))
}

/// A label like `text` that differs for each `spelling`.
pub fn distinct(text: &str, spelling: &str) -> String {
    let mut label = label_from(text).unwrap_or_else(|| "volume".into());
    label.truncate(LABEL_MAX - HASH_LENGTH - 1);
    format!("{}-{}", label.trim_end_matches('-'), hash(spelling))
}

/// As [`label_from`], but long names that start alike stay different.
pub fn label(text: &str) -> String {
    shortened(text, LABEL_MAX)
}

fn shortened(text: &str, length_max: usize) -> String {
    match label_from(text) {
        Some(label) if text.len() <= length_max && text.is_ascii() => label,
        Some(mut label) => {
            label.truncate(length_max - HASH_LENGTH - 1);
            format!("{}-{}", label.trim_end_matches('-'), hash(text))
        }
        None => hash(text),
    }
}

pub fn hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..HASH_LENGTH].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_that_differ_only_in_spelling_get_different_names() {
        let names = ["a-b", "a_b", "A-B"].map(|name| secret("shop", name));
        assert!(names.iter().all(|name| is_secret_of("shop", name)));
        assert_eq!(std::collections::BTreeSet::from(names).len(), 3);
    }
}
