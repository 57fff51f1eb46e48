//! Chooses the buildpacks of an app that names none.

use super::Plan;
use nodectl_project::languages::{self, NODE};
use nodectl_project::listing::Listing;
use nodectl_project::package::is_node_command;
use std::collections::BTreeMap;

/// These download their runtime only for amd64.
const AMD64_ONLY: [&str; 5] = [NODE, "heroku/go", "heroku/gradle", "heroku/java", "heroku/scala"];

/// Whether the build has only default settings, which cannot work on this architecture.
pub(super) fn needs_builder(plan: &Plan, source: &Listing<'_>, architecture: &str) -> bool {
    let is_default = plan.builder.is_empty() && plan.stack.is_empty() && plan.buildpacks.is_empty();
    is_default
        && architecture == "aarch64"
        && languages::detect(source).iter().any(|(name, _)| AMD64_ONLY.contains(name))
}

/// Returns the mode of `compile.sh` and its buildpacks.
///
/// # Errors
/// The source of a new app has several languages, and nothing says which of them runs.
pub(super) fn choose(
    plan: &Plan,
    source: &Listing<'_>,
    procfile: &BTreeMap<String, String>,
) -> Result<(&'static str, Vec<&'static str>), String> {
    let found = languages::detect(source);
    let names: Vec<&str> = found.iter().map(|(name, _)| *name).collect();
    if names.len() < 2 || plan.site_directory.is_some() {
        return Ok(("first", names));
    }

    let package = source.package("");
    let is_site = plan.is_site && package.builds_site() && procfile.is_empty() && !plan.has_commands;
    let runs_only_node = !procfile.is_empty() && procfile.values().all(|line| is_node_command(line));
    let others: Vec<&str> = names.iter().copied().filter(|name| *name != NODE).collect();
    match others[..] {
        _ if names.contains(&NODE) && (is_site || runs_only_node) => Ok(("first", vec![NODE])),
        // Node.js comes first, since it builds assets that the other collects.
        [other] if !package.has_server() || !procfile.is_empty() => Ok(("chain", vec![NODE, other])),
        _ if plan.is_serving => Ok(("first", names)),
        _ => {
            let files: Vec<&str> = found.iter().map(|(_, file)| *file).collect();
            Err(format!(
                "the source has {}, so its language is ambiguous: choose with --buildpack {}, or with buildpack in \
                 [build] of a nodectl.toml; name several to apply them in that order",
                files.join(" and "),
                names.join(" or --buildpack ")
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buildpack::procfile;

    #[test]
    fn arm64_uses_a_builder_where_the_default_buildpack_needs_amd64() {
        for (file, stack, architecture, expected) in [
            ("package.json", "", "aarch64", true),
            ("package.json", "", "x86_64", false),
            ("package.json", "own", "aarch64", false),
            ("Gemfile", "", "aarch64", false),
        ] {
            let plan = Plan { stack: stack.into(), ..Plan::default() };
            let source = Listing::new([file.into()], |_| String::new());
            assert_eq!(
                needs_builder(&plan, &source, architecture),
                expected,
                "{file} {stack} {architecture}"
            );
        }
    }

    #[test]
    fn node_is_chained_where_it_only_builds_assets() {
        let (assets, server) =
            (r#"{"scripts": {"build": "vite build"}}"#, r#"{"scripts": {"start": "node ."}}"#);
        let (new, site) = (Plan::default(), Plan { is_site: true, ..Plan::default() });
        let serving = Plan { is_serving: true, ..Plan::default() };
        for (plan, files, package, processes, expected) in [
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
            let chosen = choose(plan, &source, &procfile::parse(processes).unwrap());
            let shown =
                chosen.map_or("ambiguous".into(), |(mode, names)| format!("{mode} {}", names.join(" ")));
            assert_eq!(shown.replace("heroku/", ""), expected, "{files}");
        }
    }
}
