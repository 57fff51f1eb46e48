//! Names the values that seem to refer to another variable. nodectl expands none, so the app gets the text. Pure.

use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::finding::Finding;
use std::collections::BTreeMap;

/// The warnings for a deploy. Each value is named only when it is new, since an app may expand it itself.
pub(crate) fn of_deploy(spec: &AppSpec, before: Option<&AppSpec>) -> Vec<Finding> {
    // A Compose file's references are expanded already, so one that remains was escaped on purpose.
    if spec.network.project.is_some() {
        return Vec::new();
    }
    let known = before.map(variables).unwrap_or_default();
    let mut new = variables(spec);
    new.retain(|name, value| known.get(name) != Some(value));
    warnings(&new)
}

pub(crate) fn warnings(variables: &BTreeMap<String, String>) -> Vec<Finding> {
    let warning = |(name, value): (&String, &String)| {
        let other = reference(value)?;
        let text = format!(
            "{name} refers to {other}, but nodectl expands no variables, so the app gets the text as it is; \
             write the value itself, or read {other} in the app or its command"
        );
        Some(Finding::warning(name, text))
    };
    variables.iter().filter_map(warning).collect()
}

fn variables(spec: &AppSpec) -> BTreeMap<String, String> {
    let of_processes =
        spec.processes.values().flat_map(ProcessSpec::containers).flat_map(|process| process.env.clone());
    spec.env.clone().into_iter().chain(of_processes).collect()
}

/// The name in `${NAME}`, `${NAME:-default}` or `$NAME`. The last form must start a word, unlike a password's `$`.
fn reference(value: &str) -> Option<&str> {
    value.match_indices('$').find_map(|(at, _)| {
        let is_braced = value[at + 1..].starts_with('{');
        let rest = value[at + 1..].trim_start_matches('{');
        let end = rest.find(|c: char| !c.is_ascii_uppercase() && !c.is_ascii_digit() && c != '_');
        let (name, after) = rest.split_at(end.unwrap_or(rest.len()));

        let is_whole = if is_braced {
            after.starts_with(['}', ':', '-'])
        } else {
            let is_boundary = |c: Option<char>| c.is_none_or(|c| " /:=@".contains(c));
            name.len() > 3
                && is_boundary(value[..at].chars().next_back())
                && is_boundary(after.chars().next())
        };
        (is_whole && name.starts_with(|c: char| c.is_ascii_uppercase())).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_forms_of_a_shell_are_references() {
        for (value, expected) in [
            ("${DATABASE_URL}", Some("DATABASE_URL")),
            ("v-${NODECTL_REVISION:-none}", Some("NODECTL_REVISION")),
            ("http://localhost:$PORT/", Some("PORT")),
            ("$2y$10$ABCDEF/x", None),
            ("pa$SWORD", None),
            ("${level} $5 $", None),
        ] {
            assert_eq!(reference(value), expected, "{value}");
        }
    }

    #[test]
    fn a_value_is_named_once() {
        let spec = AppSpec { env: [("URL".into(), "${DATABASE_URL}".into())].into(), ..AppSpec::default() };
        assert!(of_deploy(&spec, None)[0].text.starts_with("URL refers to DATABASE_URL"));
        assert_eq!(of_deploy(&spec, Some(&spec)), []);
    }
}
