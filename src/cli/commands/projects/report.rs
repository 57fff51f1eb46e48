//! Prints the differences between a Compose file and the apps that are made from it.

use crate::failure::Failure;
use crate::output::notices::Notice;
use crate::output::{Out, Tone, plain, say_note};
use nodectl_model::manifest::ManifestError;
use nodectl_project::compose::{KeyReport, Options, Outcome, Project, Target};
use serde_json::json;
use std::path::Path;

/// One key, as `project convert` lists it.
pub fn line(out: &Out, report: &KeyReport) -> String {
    let key = &report.key;
    let (tone, word, text) = match &report.outcome {
        Outcome::Kept => (Tone::Dim, "kept", key.clone()),
        Outcome::Changed(detail) => (Tone::Warn, "changed", format!("{key}: {detail}")),
        Outcome::Unsupported(detail) | Outcome::Refused(detail) => {
            (Tone::Bad, "unsupported", format!("{key}: {detail}"))
        }
    };
    format!("{} {}", out.paint.paint(tone, &format!("{word:<11}")), plain(&text))
}

/// Shows every key that is not kept as it is.
///
/// # Errors
/// The project has keys that are refused.
pub fn show(out: &Out, project: &Project) -> anyhow::Result<()> {
    if out.is_json() {
        out.json_line(&json!({ "type": "project", "project": project.name, "keys": project.keys }))?;
    }

    let refusals: Vec<String> =
        refusals(project).map(|(key, reason)| plain(&format!("{key}: {reason}"))).collect();
    if !refusals.is_empty() {
        let message = format!("project {} cannot be deployed:\n{}", project.name, refusals.join("\n"));
        let hint =
            "nothing was changed; a second -f file can remove a key or a service with `KEY: !reset null`";
        return Err(Failure::new(message).hint(hint).into());
    }

    show_differences(out, project);
    Ok(())
}

/// Checks a Compose file for `nodectl app validate`.
pub fn validate(file: &Path, out: &Out) -> Vec<ManifestError> {
    // A pipe can be read only once.
    let text = file.is_file().then(|| std::fs::read_to_string(file).ok()).flatten().unwrap_or_default();
    let error = |key: &str, message: String| ManifestError {
        file: file.display().to_string(),
        line: line_of(&text, key),
        key: key.to_owned(),
        message: plain(&message),
    };

    let options = Options { files: vec![file.to_owned()], ..Options::from_shell() };
    match options.load().and_then(|source| source.translate(Target::Cluster(&Default::default()))) {
        Ok(project) => {
            show_differences(out, &project);
            refusals(&project).map(|(key, reason)| error(key, format!("{key}: {reason}"))).collect()
        }
        Err(problem) => {
            let message = problem.to_string();
            let prefix = format!("{}: ", file.display());
            vec![error("", message.strip_prefix(&prefix).unwrap_or(&message).to_owned())]
        }
    }
}

/// The line of a dotted key, or else that of the nearest key above it that the text has.
fn line_of(text: &str, key: &str) -> usize {
    let mut number = 1;
    for name in key.split(['.', '[']) {
        let defines =
            |line: &str| line.trim_start().strip_prefix(name).is_some_and(|rest| rest.starts_with(':'));
        let Some(offset) = text.lines().skip(number - 1).position(defines) else { break };
        number += offset;
    }
    number
}

fn refusals(project: &Project) -> impl Iterator<Item = (&str, &str)> {
    project.keys.iter().filter_map(|report| match &report.outcome {
        Outcome::Refused(reason) => Some((report.key.as_str(), reason.as_str())),
        _ => None,
    })
}

/// Keys with the same outcome share a line, and losses come last, where they are seen.
fn show_differences(out: &Out, project: &Project) {
    let mut groups = Vec::<(&Outcome, Vec<&str>)>::new();
    for report in project.keys.iter().filter(|_| !out.is_json()) {
        let key = report.key.strip_prefix("services.").unwrap_or(&report.key);
        match groups.iter_mut().rev().take(1000).find(|(outcome, _)| **outcome == report.outcome) {
            Some((_, keys)) => keys.push(key),
            None => groups.push((&report.outcome, vec![key])),
        }
    }

    groups.sort_by_key(|(outcome, _)| matches!(outcome, Outcome::Unsupported(_)));
    let mut lines = Vec::new();
    for (outcome, keys) in groups {
        let (word, detail) = match outcome {
            Outcome::Kept | Outcome::Refused(_) => continue,
            Outcome::Changed(detail) => ("changed", detail),
            Outcome::Unsupported(detail) => ("warning: unsupported", detail),
        };
        lines.push(plain(&format!("{word}: {}: {detail}", keys.join(", "))));
    }
    out.select_notices(Notice::in_order(lines)).iter().for_each(|line| say_note(Tone::Dim, line));
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_refused_key_has_its_own_line() {
        let text = "services:\n  db:\n    volumes: []\n  web:\n    image: a\n    volumes:\n      - b";
        assert_eq!(super::line_of(text, "services.web.volumes[0]"), 6);
        assert_eq!(super::line_of(text, ""), 1);
    }
}
