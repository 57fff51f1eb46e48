//! Chooses the buildpacks of an app, and their order.

use super::{Error, Inputs};
use crate::languages::package::is_node_command;
use crate::languages::php;
use crate::languages::{self, NODE, PHP};
use crate::listing::Listing;
use std::collections::BTreeMap;

/// These download their runtime only for amd64.
const AMD64_ONLY: [&str; 5] = [NODE, "heroku/go", "heroku/gradle", "heroku/java", "heroku/scala"];

/// How a list of buildpacks is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The first that detects the app.
    #[default]
    First,
    /// Those that the user named.
    All,
    /// The app's language, and Node.js for its assets.
    Chain,
}

impl Mode {
    /// The first argument of `compile.sh`.
    pub fn argument(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::All => "all",
            Self::Chain => "chain",
        }
    }
}

/// The buildpacks that the user named. A builder does not read `.buildpacks`.
pub(super) fn named(inputs: &Inputs, source: &Listing<'_>) -> Vec<String> {
    if !inputs.buildpacks.is_empty() || !inputs.builder.is_empty() {
        return inputs.buildpacks.clone();
    }
    let text = source.read(".buildpacks");
    let lines = text.lines().map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
}

/// Refuses a new Hugo site that has no script to build it.
pub(super) fn check_hugo(inputs: &Inputs, source: &Listing<'_>) -> Result<(), Error> {
    let package = source.package("");
    let has_other_build = package.has_build()
        || package.has_server()
        || languages::detect(source).iter().any(|(name, _)| *name != NODE);
    if inputs.is_serving || inputs.has_commands || has_other_build || !languages::is_hugo_site(source) {
        return Ok(());
    }
    Err(Error::Hugo)
}

/// Whether the build has only default settings, which cannot work on this architecture.
pub(super) fn needs_builder(inputs: &Inputs, source: &Listing<'_>, architecture: &str) -> bool {
    let is_default = inputs.builder.is_empty() && inputs.stack.is_empty() && inputs.buildpacks.is_empty();
    is_default
        && architecture == "aarch64"
        && languages::detect(source).iter().any(|(name, _)| AMD64_ONLY.contains(name))
}

/// Returns the mode of `compile.sh` and its buildpacks.
///
/// # Errors
/// The source of a new app has several languages, and nothing says which of them runs.
pub(super) fn choose(
    inputs: &Inputs,
    source: &Listing<'_>,
    procfile: &BTreeMap<String, String>,
) -> Result<(Mode, Vec<&'static str>), Error> {
    let found = languages::detect(source);
    let names: Vec<&str> = found.iter().map(|(name, _)| *name).collect();
    if inputs.workspace.is_some() {
        return Ok((Mode::First, vec![NODE]));
    }
    if names.len() < 2 || inputs.site_directory.is_some() {
        return Ok((Mode::First, names));
    }

    let package = source.package("");
    let is_site = inputs.is_site && package.builds_site() && procfile.is_empty() && !inputs.has_commands;
    let runs_only_node = !procfile.is_empty() && procfile.values().all(|line| is_node_command(line));
    let others: Vec<&str> = names.iter().copied().filter(|name| *name != NODE).collect();
    match others[..] {
        _ if names.contains(&NODE) && (is_site || runs_only_node) => Ok((Mode::First, vec![NODE])),
        [other] if !package.has_server() || !procfile.is_empty() => Ok((Mode::Chain, chain(source, other))),
        _ if inputs.is_serving => Ok((Mode::First, names)),
        _ => {
            let files: Vec<&str> = found.iter().map(|(_, file)| *file).collect();
            Err(Error::AmbiguousLanguage { files, buildpacks: names })
        }
    }
}

/// Node.js usually comes first, since it builds assets that the other language collects. The assets of a PHP app
/// instead import from `vendor/`, or run PHP.
fn chain(source: &Listing<'_>, language: &'static str) -> Vec<&'static str> {
    if language == PHP && !php::install_needs_node(source) { vec![PHP, NODE] } else { vec![NODE, language] }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::procfile;

    #[test]
    fn arm64_uses_a_builder_where_the_default_buildpack_needs_amd64() {
        for (file, stack, architecture, expected) in [
            ("package.json", "", "aarch64", true),
            ("package.json", "", "x86_64", false),
            ("package.json", "own", "aarch64", false),
            ("Gemfile", "", "aarch64", false),
        ] {
            let inputs = Inputs { stack: stack.into(), ..Inputs::default() };
            let source = Listing::new([file.into()], |_| String::new());
            assert_eq!(
                needs_builder(&inputs, &source, architecture),
                expected,
                "{file} {stack} {architecture}"
            );
        }
    }

    #[test]
    fn node_is_chained_where_it_only_builds_assets() {
        let (assets, server) =
            (r#"{"scripts": {"build": "vite build"}}"#, r#"{"scripts": {"start": "node ."}}"#);
        let new = Inputs::default();
        let site = Inputs { is_site: true, ..Inputs::default() };
        let serving = Inputs { is_serving: true, ..Inputs::default() };
        for (inputs, files, package, processes, expected) in [
            (&new, "go.mod pyproject.toml", "", "", "first go"),
            (&new, "Shop.csproj", "", "", "first dotnet"),
            (&new, "Shop.sln requirements.txt", "", "", "first python"),
            (&new, "Gemfile package.json", assets, "", "chain nodejs ruby"),
            (&new, "package.json requirements.txt", server, "web: gunicorn app", "chain nodejs python"),
            (&new, "package.json requirements.txt", server, "web: npm start", "first nodejs"),
            (&site, "package.json requirements.txt", assets, "", "first nodejs"),
            (&new, "package.json requirements.txt", server, "", "ambiguous"),
            (&new, "go.mod requirements.txt", "", "", "ambiguous"),
            (&serving, "go.mod requirements.txt", "", "", "first python go"),
        ] {
            let source = Listing::new(files.split(' ').map(Into::into), |_| package.to_owned());
            let chosen = choose(inputs, &source, &procfile::parse(processes).unwrap());
            let shown = chosen.map_or("ambiguous".into(), |(mode, names)| {
                format!("{} {}", mode.argument(), names.join(" "))
            });
            assert_eq!(shown.replace("heroku/", ""), expected, "{files}");
        }
    }
}
