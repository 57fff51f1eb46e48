//! Recognizes files that the app itself writes, each of which would otherwise restart it. Pure.

use super::app_writes::Writes;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A person seldom saves a data file right after this many deploys in a row.
const REPEATS_MAX: u32 = 4;
/// An editor with autosave does so with code and settings.
const SOURCE_EXTENSIONS: &str = "c cfg cjs clj conf cpp cs css ejs erb ex exs go h haml hbs htm html ini j2 java jinja js \
    jsx kt liquid lua md mjs mts njk php pl pug py rb rs ru scala scss sh slim sql svelte toml ts tsx twig vue yaml yml";
const SOURCE_NAMES: &str =
    ".env Gemfile Procfile composer.json go.mod package.json requirements.txt tsconfig.json";
/// Parts of the paths at which apps keep their data, as in `flask_session/` and `db.json`.
const DATA_WORDS: &str = "cache data db log logs media session sessions storage temp tmp upload uploads";

/// The knowledge about each pattern of names.
#[derive(Default)]
pub(super) struct Feedback {
    /// The consecutive changes right after a deploy.
    repeats: BTreeMap<PathBuf, u32>,
    /// Those that the app has written before.
    written: BTreeSet<PathBuf>,
}

impl Feedback {
    /// Removes the files from `edited` that changed while the app was writing. Returns those that are recognized
    /// for the first time.
    pub fn remove_written(&mut self, edited: &mut Vec<PathBuf>, writes: Writes) -> Vec<PathBuf> {
        let mut recognized = Vec::new();
        edited.retain(|path| {
            let is_written = match writes {
                Writes::None => false,
                // Visitors upload pages too, but a module may also be named `uploads`.
                _ if is_source(path) => writes == Writes::ToDisk && has_word(path.parent(), "upload uploads"),
                Writes::Some => self.written.contains(&pattern(path)) || has_word(Some(path), DATA_WORDS),
                Writes::ToDisk => true,
            };
            if is_written && self.written.insert(pattern(path)) {
                recognized.push(path.clone());
            }
            !is_written
        });
        recognized
    }

    /// Removes the files from `edited` that change after every deploy, as those of a release command, which ends
    /// before its writes are seen. Returns the files that are recognized for the first time.
    pub fn remove_output(&mut self, edited: &mut Vec<PathBuf>, follows_deploy: bool) -> Vec<PathBuf> {
        let suspects = edited.iter().filter(|path| !is_source(path));
        let suspects: BTreeMap<PathBuf, &PathBuf> = suspects.map(|path| (pattern(path), path)).collect();

        let mut recognized = Vec::new();
        for (pattern, path) in suspects {
            let repeats = self.repeats.entry(pattern).or_default();
            if *repeats < REPEATS_MAX {
                *repeats = if follows_deploy { *repeats + 1 } else { 0 };
                recognized.extend((*repeats == REPEATS_MAX).then(|| path.clone()));
            }
        }

        edited.retain(|path| is_source(path) || self.repeats.get(&pattern(path)) != Some(&REPEATS_MAX));
        recognized
    }
}

/// Whether one of the words of a path is in a list that spaces separate.
fn has_word(path: Option<&Path>, list: &str) -> bool {
    let text = path.map(|path| path.to_string_lossy().to_lowercase()).unwrap_or_default();
    text.split(|c: char| !c.is_alphanumeric()).any(|word| list.split(' ').any(|it| word == it))
}

fn is_source(path: &Path) -> bool {
    SOURCE_NAMES.split(' ').any(|name| path.ends_with(name))
        || path.extension().is_some_and(|extension| SOURCE_EXTENSIONS.split(' ').any(|it| extension == it))
}

/// The path without the digits of a time, a process id or a UUID.
fn pattern(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let words = name.split(|c: char| !c.is_alphanumeric());
    let constant: Vec<&str> = words.filter(|word| !word.contains(|c: char| c.is_ascii_digit())).collect();
    path.with_file_name(constant.join("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For each change, whether it causes a deploy.
    fn deploys<const N: usize>(changes: [(&str, bool); N]) -> [bool; N] {
        let mut feedback = Feedback::default();
        changes.map(|(name, follows_deploy)| {
            let mut edited = vec![PathBuf::from(name)];
            feedback.remove_output(&mut edited, follows_deploy);
            !edited.is_empty()
        })
    }

    #[test]
    fn file_that_changes_after_every_deploy_stops_causing_deploys() {
        let names = ["run-17.json", "run-4f2.json", "run-9.json", "run-80.json", "run-5.json", "other.json"];
        assert_eq!(deploys(names.map(|name| (name, true))), [true, true, true, false, false, true]);
    }

    #[test]
    fn file_causes_no_deploy_if_it_changes_while_the_app_writes() {
        let mut feedback = Feedback::default();
        for (name, writes, causes_deploy) in [
            ("photos/cat.png", Writes::ToDisk, false),
            ("uploads/page.html", Writes::ToDisk, false),
            ("flask_session/2029240f", Writes::Some, false),
            ("db.json", Writes::Some, false),
            ("todos.json", Writes::Some, true),
            ("todos.json", Writes::ToDisk, false),
            ("todos.json", Writes::Some, false),
            ("todos.json", Writes::None, true),
            ("app.py", Writes::ToDisk, true),
            ("config/storage.yml", Writes::ToDisk, true),
            ("uploads/views.py", Writes::Some, true),
        ] {
            let mut edited = vec![PathBuf::from(name)];
            feedback.remove_written(&mut edited, writes);
            assert_eq!(!edited.is_empty(), causes_deploy, "{name}, {writes:?}");
        }
    }

    #[test]
    fn saves_of_a_person_keep_causing_deploys() {
        assert_eq!(deploys([("app.py", true); 6]), [true; 6]);
        assert_eq!(deploys([true, true, true, false, true, true].map(|soon| ("data.json", soon))), [true; 6]);
    }
}
