//! The `[build]` table: a static site, a Dockerfile, or buildpacks.

use super::Static;
use super::reader::{Field, Keys, Section};
use crate::syntax::quantity::{parse_bytes, parse_cpu_milli, parse_duration};
use std::collections::BTreeMap;

const BUILD_KEYS: Keys = Keys {
    known: &[
        "static",
        "spa",
        "downloads",
        "dockerfile",
        "target",
        "buildpack",
        "stack",
        "builder",
        "run_image",
        "context",
        "workspace",
        "unused",
        "args",
        "secrets",
        "cpu",
        "memory",
        "disk",
        "timeout",
    ],
    later: &[],
    elsewhere: &[],
};

/// The settings of a build from source. `dockerfile` is relative to `context`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceBuild {
    pub context: Option<String>,
    /// The directory or package name of the app in a Node.js workspace.
    pub workspace: Option<String>,
    pub dockerfile: Option<String>,
    pub target: Option<String>,
    /// An empty list asks for detection.
    pub buildpacks: Option<Vec<String>>,
    pub builder: Option<String>,
    pub stack: Option<String>,
    pub run_image: Option<String>,
    /// Paths in the context that a deploy does not report as unused.
    pub unused: Vec<String>,
    pub args: BTreeMap<String, String>,
    /// Names of cluster secrets by id.
    pub secrets: BTreeMap<String, String>,
    /// Limits, validated but kept as written.
    pub cpu: Option<String>,
    pub memory: Option<String>,
    pub disk: Option<String>,
    pub timeout: Option<String>,
}

/// Returns at most one of the two kinds of build.
pub(super) fn read(top: &Section<'_>) -> (Option<Static>, Option<SourceBuild>) {
    let table =
        top.get("build").and_then(|field| field.section("in [build]".into(), "[build]\nstatic = \"public\""));
    let Some(section) = table else { return (None, None) };

    section.check_keys(&BUILD_KEYS);
    check_exclusive(&section, &["static"], &BUILD_KEYS.known[3..]);
    check_exclusive(
        &section,
        &["dockerfile", "target"],
        &["buildpack", "stack", "builder", "run_image", "workspace"],
    );
    check_exclusive(&section, &["builder"], &["buildpack", "stack"]);
    match section.get("static") {
        Some(field) => (name(&field, "a folder", "\"public\"").map(|dir| Static { folder: dir }), None),
        // The directory decides how it is deployed, as without the table.
        None if section.get("downloads").is_some() && section.fields().len() == 1 => (None, None),
        None => (None, Some(read_source(&section))),
    }
}

pub(super) fn read_downloads(top: &Section<'_>) -> Option<Vec<String>> {
    let section = top.get("build").filter(Field::is_table)?.section("in [build]".into(), "")?;
    section.get("downloads")?.strings("a list of paths", "[\"samples/shop.sql\"]")
}

fn read_source(section: &Section<'_>) -> SourceBuild {
    let text = |key, what, example| name(&section.get(key)?, what, example);
    SourceBuild {
        context: text("context", "a folder", "\"backend\""),
        workspace: text("workspace", "a member of the workspace", "\"apps/web\""),
        dockerfile: text("dockerfile", "a file", "\"Dockerfile\""),
        target: text("target", "a stage", "\"production\""),
        buildpacks: section.get("buildpack").and_then(|field| match field.is_list() {
            true => field.strings("a list of buildpacks", "[\"heroku/python\"]"),
            false => Some(vec![name(&field, "a buildpack", "\"heroku/python\"")?]),
        }),
        builder: text("builder", "an image", "\"heroku/builder:26\""),
        stack: text("stack", "an image", "\"heroku/heroku:26-build\""),
        run_image: text("run_image", "an image", "\"heroku/heroku:26\""),
        unused: section
            .get("unused")
            .and_then(|field| field.strings("a list of paths", "[\"fly.toml\"]"))
            .unwrap_or_default(),
        args: string_table(section, "args", "args = { VERSION = \"1.4\" }"),
        secrets: string_table(section, "secrets", "secrets = { npmrc = \"npm-login\" }"),
        cpu: limit(section, "cpu", "\"2\"", parse_cpu_milli),
        memory: limit(section, "memory", "\"2GB\"", parse_bytes),
        disk: limit(section, "disk", "\"20GB\"", parse_bytes),
        timeout: limit(section, "timeout", "\"30m\"", parse_duration),
    }
}

fn check_exclusive(section: &Section<'_>, these: &[&str], those: &[&str]) {
    let first = |keys: &[&str]| keys.iter().find_map(|key| section.get(key));
    if let Some((one, other)) = first(these).zip(first(those)) {
        other.fail(format_args!("cannot be combined with {:?}", one.key));
    }
}

fn name(field: &Field<'_>, description: &str, example: &str) -> Option<String> {
    let text = field.string(description, example)?;
    if text.is_empty() || text.contains('\0') {
        field.fail(format_args!("must name {description}; it is {text:?}"));
        return None;
    }
    Some(text.to_owned())
}

fn string_table(section: &Section<'_>, key: &str, example: &str) -> BTreeMap<String, String> {
    let table = section.get(key).and_then(|field| field.section(format!("in [build.{key}]"), example));
    let entry = |field: Field<'_>| {
        Some((field.key.to_owned(), field.scalar_text().or_else(|| field.wrong("a string"))?))
    };
    table.iter().flat_map(Section::fields).filter_map(entry).collect()
}

fn limit<T>(
    section: &Section<'_>,
    key: &str,
    example: &str,
    parse: fn(&str) -> Result<T, String>,
) -> Option<String> {
    let field = section.get(key)?;
    field.quantity("a limit", example, parse)?;
    field.number_text().or_else(|| field.scalar_text())
}
