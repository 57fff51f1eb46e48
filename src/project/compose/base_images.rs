//! Lets a Dockerfile start `FROM` the image that another service of the project builds.
//!
//! The reference is replaced with the image's digest. Storing the image under its Compose name instead would
//! replace a public image of that name for the whole tenant, and two projects would overwrite each other's.

use super::App;
use super::yaml::entries;
use crate::source::{confine, read_text};
use regex::{Captures, Regex};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("a constant pattern")
}

/// The text before a reference to an image or a stage, and the reference.
static REFERENCE: LazyLock<Regex> = LazyLock::new(|| {
    pattern(r"(?im)(^[ \t]*FROM[ \t]+(?:--\S+[ \t]+)*|--from=|--mount=\S*\bfrom=)([^\s,]+)")
});
static STAGE: LazyLock<Regex> = LazyLock::new(|| pattern(r"(?im)^[ \t]*FROM[ \t].*[ \t]AS[ \t]+(\S+)"));
static ARGUMENT: LazyLock<Regex> = LazyLock::new(|| pattern(r#"(?im)^[ \t]*ARG[ \t]+(\w+)=["']?([^\s"']*)"#));
static VARIABLE: LazyLock<Regex> = LazyLock::new(|| pattern(r"\$(?:(\w+)|\{(\w+)(?::-([^}]*))?\})"));

/// An image's name without its default tag.
pub(super) fn plain(image: &str) -> String {
    image.trim_end_matches(":latest").to_owned()
}

impl App {
    /// The images that its Dockerfile names, except the one that it builds.
    pub fn base_images(&self) -> BTreeSet<String> {
        let text = self.dockerfile_text();
        REFERENCE.captures_iter(&text).filter_map(|found| self.image_of(&found[2], &text)).collect()
    }

    /// Makes its Dockerfile use the images in `built`, which maps [`Self::builds`] to a digest.
    pub fn use_images(&mut self, built: &BTreeMap<String, String>) {
        let text = self.dockerfile_text();
        let replaced = REFERENCE.replace_all(&text, |found: &Captures<'_>| {
            let digest = self.image_of(&found[2], &text).and_then(|image| built.get(&image));
            format!("{}{}", &found[1], digest.map_or(&found[2], String::as_str))
        });
        if replaced != text {
            self.dockerfile = Some(replaced.into_owned());
        }
    }

    /// `None` for a stage.
    fn image_of(&self, reference: &str, dockerfile: &str) -> Option<String> {
        let expanded = VARIABLE.replace_all(reference, |found: &Captures<'_>| {
            let name = found.get(1).or(found.get(2)).map_or("", |name| name.as_str());
            let given = entries(&self.manifest["build"]["args"]).find(|(key, _)| *key == name);
            let declared = ARGUMENT.captures_iter(dockerfile).find(|argument| argument[1] == *name);

            let value = given
                .and_then(|(_, value)| value.as_str())
                .or(declared.and_then(|it| Some(it.get(2)?.as_str())));
            value
                .filter(|value| !value.is_empty())
                .or(found.get(3).map(|it| it.as_str()))
                .unwrap_or_default()
                .to_owned()
        });

        let is_stage = STAGE.captures_iter(dockerfile).any(|stage| stage[1].eq_ignore_ascii_case(&expanded));
        Some(plain(&expanded)).filter(|image| !is_stage && Some(image) != self.builds.as_ref())
    }

    /// Empty if it has none. The build reports a file that cannot be read.
    fn dockerfile_text(&self) -> String {
        let build = &self.manifest["build"];
        let read = || {
            let context = self.dir.join(build["context"].as_str().unwrap_or("."));
            read_text(&confine(&self.dir, context.join(build["dockerfile"].as_str()?)).ok()?).ok()
        };
        self.dockerfile.clone().or_else(read).unwrap_or_default()
    }
}
