//! The files that identify the language of an app, and so its buildpacks, and those that tell an app
//! from a static site.

pub mod frameworks;
pub mod node_version;
pub mod package;
pub mod php;
pub mod python;

use super::compose;
use super::listing::Listing;
use super::source::find_dockerfile;
use package::Package;
use std::path::Path;

pub const NODE: &str = "heroku/nodejs";
pub const PHP: &str = "heroku/php";
pub const PYTHON: &str = "heroku/python";
pub const GO: &str = "heroku/go";
pub const RUBY: &str = "heroku/ruby";
pub const DOTNET: &str = "heroku/dotnet";
/// By the ends of their names.
const DOTNET_FILES: [&str; 5] = [".csproj", ".fsproj", ".vbproj", ".sln", ".slnx"];
/// The project files of languages without an official buildpack.
pub(crate) const OTHER_LANGUAGES: [(&str, &str); 8] = [
    ("Cargo.toml", "Rust"),
    ("mix.exs", "Elixir"),
    ("deno.json", "Deno"),
    ("deno.jsonc", "Deno"),
    ("gleam.toml", "Gleam"),
    ("Package.swift", "Swift"),
    ("shard.yml", "Crystal"),
    ("build.zig", "Zig"),
];

/// Files that suggest an official buildpack, in order of precedence. Its `bin/detect` decides.
pub const LANGUAGES: [(&str, &[&str]); 9] = [
    (RUBY, &["Gemfile"]),
    (NODE, &["package.json"]),
    ("heroku/clojure", &["project.clj"]),
    (PYTHON, &["requirements.txt", "pyproject.toml", "Pipfile", "setup.py"]),
    ("heroku/java", &["pom.xml"]),
    ("heroku/gradle", &["gradlew", "build.gradle", "build.gradle.kts"]),
    ("heroku/scala", &["build.sbt"]),
    (PHP, &["composer.json", "index.php"]),
    (GO, &["go.mod"]),
];

/// Whether a directory looks like the source of an app for a buildpack.
pub fn recognizes(directory: &Path) -> bool {
    let markers = LANGUAGES.iter().flat_map(|(_, files)| *files);
    markers.chain(&["Procfile", ".buildpacks"]).any(|file| directory.join(file).is_file())
        // A solution's Compose file usually builds its projects.
        || (compose::Options::default_file(directory).is_none() && has_dotnet_file(directory))
}

/// For a directory that [`recognizes`] rejects: names the language of its source, and how to build it.
pub fn advice(directory: &Path) -> Option<(&'static str, String)> {
    if has_dotnet_file(directory) {
        return Some((".NET", format!("add a Dockerfile, or deploy with --buildpack {DOTNET}")));
    }
    let (_, language) = OTHER_LANGUAGES.iter().find(|(file, _)| directory.join(file).is_file())?;
    let generator =
        if *language == "Elixir" { " (Phoenix writes one with `mix phx.gen.release --docker`)" } else { "" };
    Some((language, format!("add a Dockerfile{generator}, or name a buildpack with --buildpack URL")))
}

fn has_dotnet_file(directory: &Path) -> bool {
    let mut entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.any(|entry| DOTNET_FILES.iter().any(|end| entry.file_name().to_string_lossy().ends_with(end)))
}

/// Whether a directory says how it is built or started. An `index.html` in it is then source code.
pub fn declares_build(directory: &Path) -> bool {
    let package = Package::read(directory);
    find_dockerfile(directory).is_some()
        || ["Procfile", ".buildpacks"].iter().any(|file| directory.join(file).is_file())
        || package.has_build()
        || package.starts_own_code()
}

/// The official buildpacks for the top directory, in order of precedence, each with the file that suggests it.
pub fn detect(source: &Listing<'_>) -> Vec<(&'static str, &'static str)> {
    let marker = |files: &[&'static str]| files.iter().copied().find(|file| source.has(file));
    let mut found: Vec<_> =
        LANGUAGES.iter().filter_map(|(name, files)| Some((*name, marker(files)?))).collect();

    // Projects in any language configure their tools in a pyproject.toml.
    let is_only_tooling = !["Pipfile", "setup.py"].iter().any(|file| source.has(file))
        && !["[project]", "[tool.poetry"].iter().any(|table| source.read("pyproject.toml").contains(table));
    if found.len() > 1 && is_only_tooling {
        found.retain(|language| *language != (PYTHON, "pyproject.toml"));
    }

    if is_hugo_site(source) {
        found.retain(|(_, file)| *file != "go.mod");
    }

    // Visual Studio also writes a solution for projects in other languages.
    let is_at_top = |end: &&str| source.paths().any(|path| !path.contains('/') && path.ends_with(end));
    let has_only_assets = matches!(found[..], [(NODE, _)]) && !source.package("").has_server();
    let dotnet = DOTNET_FILES.into_iter().find(is_at_top);
    let dotnet = dotnet.filter(|end| found.is_empty() || (has_only_assets && end.ends_with("proj")));
    found.extend(dotnet.map(|end| (DOTNET, end)));
    found
}

/// Whether the source is a Hugo site. Its `go.mod` lists themes, and belongs to no program.
pub fn is_hugo_site(source: &Listing<'_>) -> bool {
    let has_config =
        |stem: &str| ["toml", "yaml", "yml", "json"].iter().any(|end| source.has(&format!("{stem}.{end}")));
    let has_directory = |name: &str| source.paths().any(|path| path.starts_with(name));
    let has_pages = ["archetypes/", "content/", "layouts/"].into_iter().any(has_directory);

    // Go code may lie below the listing. Hugo needs a `go.mod` only to import modules, such as a theme.
    let names_modules =
        |path: &str| ["hugo", "imports", "theme"].iter().any(|word| source.read(path).contains(word));
    let may_be_hugo = || {
        !source.has("go.mod")
            || source
                .paths()
                .filter(|path| *path == "go.mod" || path.starts_with("config."))
                .any(names_modules)
    };

    (has_config("hugo")
        || has_directory("config/_default/")
        || (has_config("config") && has_pages && may_be_hugo()))
        && !source.paths().any(|path| path.ends_with(".go") || path == "Procfile")
}

/// A project file, at any level, of code that may be a server. A static site would leave that server out.
pub fn find_server<'a>(source: &'a Listing<'_>) -> Option<&'a str> {
    let is_hugo = is_hugo_site(source);
    let is_server = |path: &&str| {
        let name = path.rsplit('/').next().unwrap_or(path);
        if name == "go.mod" {
            return !is_hugo;
        }
        if name == package::FILE {
            let package = source.package(&path[..path.len() - name.len()]);
            return package.uses_server_framework() || package.starts_own_code();
        }
        of_file(name).is_some()
    };
    source.paths().filter(is_server).min_by_key(|path| path.matches('/').count())
}

/// The buildpack or the language whose project file has this name.
pub(crate) fn of_file(name: &str) -> Option<&'static str> {
    let official = LANGUAGES.iter().find(|(_, files)| files.contains(&name)).map(|(buildpack, _)| *buildpack);
    let other = OTHER_LANGUAGES.iter().find(|(file, _)| name == *file).map(|(_, language)| *language);
    let is_dotnet = DOTNET_FILES.iter().any(|end| end.ends_with("proj") && name.ends_with(end));
    official.or(other).or(is_dotnet.then_some(DOTNET))
}

/// The meaning of a directory that has an `index.html` and does not [declare a build](declares_build).
#[derive(Debug, PartialEq, Eq)]
pub enum Page {
    Site,
    /// The page belongs to an app that a buildpack can build and start. It has this file.
    App(String),
    /// This file may be the code of a server, which a site would publish.
    Ambiguous(String),
}

pub fn classify_page(source: &Listing<'_>) -> Page {
    let starts = |(name, _): &&(&str, &str)| match *name {
        PHP => true,
        RUBY => source.has("config.ru"),
        GO => source.paths().any(|path| path.ends_with(".go")),
        PYTHON => matches!(python::start(source), Ok(Some(_))),
        _ => false,
    };
    if let Some((_, file)) = detect(source).iter().find(starts) {
        return Page::App((*file).to_owned());
    }

    // Deeper scripts other than PHP's are more often downloads than parts of a server.
    let is_script = |path: &&str| {
        path.ends_with(".php")
            || (!path.contains('/') && [".py", ".rb", ".go"].iter().any(|end| path.ends_with(end)))
    };
    let file = find_server(source).or_else(|| source.paths().find(is_script));
    file.map_or(Page::Site, |file| Page::Ambiguous(file.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_beside_server_code_is_not_a_site() {
        let (app, ambiguous) =
            (|file: &str| Page::App(file.into()), |file: &str| Page::Ambiguous(file.into()));
        let express = r#"{"dependencies": {"express": "5"}}"#;
        let cases: [(&[(&str, &str)], Page); 9] = [
            (&[("main.js", ""), ("package.json", "{}"), ("downloads/lesson.py", "")], Page::Site),
            (&[("composer.json", "{}")], app("composer.json")),
            (&[("go.mod", ""), ("main.go", "")], app("go.mod")),
            (&[("requirements.txt", "flask"), ("app.py", "app = Flask(__name__)")], app("requirements.txt")),
            (&[("requirements.txt", "flask"), ("app.py", "")], ambiguous("requirements.txt")),
            (&[("Gemfile", "gem 'jekyll'")], ambiguous("Gemfile")),
            (&[("forms/contact.php", "")], ambiguous("forms/contact.php")),
            (&[("apps/api/package.json", express)], ambiguous("apps/api/package.json")),
            (&[("Shop.csproj", "")], ambiguous("Shop.csproj")),
        ];
        for (files, expected) in cases {
            assert_eq!(classify_page(&Listing::of_texts(files)), expected, "{files:?}");
        }
    }
}
