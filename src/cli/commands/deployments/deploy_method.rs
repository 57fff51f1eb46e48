//! Decides how the source of a deploy becomes an image. Start at [`choose`].

use super::deploy::SourceArguments;
use super::deploy_source::Source;
use super::static_choice::{builds_site, is_static_site, serves_directory, site_root};
use crate::client::Client;
use crate::commands::images::build::Project;
use crate::failure::Failure;
use crate::target::{MANIFEST, label_from, parse_app};
use std::path::{Path, PathBuf};

pub(super) enum Method {
    /// Nothing is built.
    Image,
    /// The directory is served as it is.
    Site { app: String, dir: PathBuf },
    /// With `is_site`, only the output of the build script is served.
    Build { app: String, project: Box<Project>, is_site: bool },
}

/// Without a client, the app counts as new.
pub(super) async fn choose(
    args: &SourceArguments,
    source: &Source,
    client: Option<&Client>,
    notes: &mut Vec<String>,
) -> anyhow::Result<Method> {
    let (app, project, dir) = match source {
        Source::Image { .. } => return Ok(Method::Image),
        Source::Manifest { .. } if args.image_override.is_some() => return Ok(Method::Image),
        Source::Code { dir } => {
            (args.name.clone().map_or_else(|| app_of(dir, notes), Ok)?, Project::new(dir), dir)
        }
        Source::Site { dir } => {
            let app = args.name.clone().map_or_else(|| app_of(dir, notes), Ok)?;
            let root = site_root(dir)?;
            notes.extend(root.as_ref().map(|root| format!("static site {}", root.display())));
            let dir = root.unwrap_or_else(|| dir.clone());
            if serves_directory(&dir, &app, args.is_static, client, notes).await? {
                return Ok(Method::Site { app, dir });
            }
            return Ok(Method::Build { app, project: Box::new(Project::new(&dir)), is_site: false });
        }
        Source::Manifest { file_name, text, dir } => {
            // An invalid manifest is sent as it is, and the server reports its errors.
            let project = Project::new(dir).with_manifest(file_name, text).ok();
            let page = page_app(file_name, text, dir).filter(|_| !args.build.selects_method());
            let is_page = |project: &Project| !project.needs_build() || (args.is_static && !builds_site(dir));
            if let Some(app) = page.filter(|_| project.as_ref().is_some_and(is_page))
                && serves_directory(dir, &app, args.is_static, client, notes).await?
            {
                notes.push("the manifest names no image: its directory is served (found index.html)".into());
                return Ok(Method::Site { app, dir: dir.clone() });
            }

            let Some(project) =
                project.filter(|project| project.needs_build() || args.build.selects_method())
            else {
                let Some((app, public)) = static_build(text) else { return Ok(Method::Image) };
                return Ok(Method::Site { app, dir: site_dir(file_name, dir.join(public))? });
            };
            (project.app().unwrap_or_default(), project, dir)
        }
    };

    let is_site = builds_site(dir) && (args.is_static || is_static_site(&app, client).await?);
    Ok(Method::Build { app, project: Box::new(project), is_site })
}

/// Returns the app name and directory if the manifest specifies a static site. Returns `None` for an invalid
/// manifest: the server reports those errors, so that they are the same for every client.
fn static_build(text: &str) -> Option<(String, PathBuf)> {
    let table: toml::Table = toml::from_str(text).ok()?;
    let dir = table.get("build")?.get("static")?.as_str()?;
    let app = parse_app(table.get("app")?.as_str()?).ok()?;
    Some((app, PathBuf::from(dir)))
}

/// Returns the app name if the manifest only adds settings, such as a route, to a directory with an `index.html`.
/// A manifest with another file name would itself be served.
fn page_app(file_name: &str, text: &str, dir: &Path) -> Option<String> {
    let table: toml::Table = toml::from_str(text).ok()?;
    let mut processes =
        table.get("process").and_then(toml::Value::as_table).into_iter().flat_map(|it| it.values());
    let build = table.get("build").and_then(toml::Value::as_table);
    let names_program = ["image", "job"].iter().any(|key| table.contains_key(*key))
        || build.is_some_and(|build| build.len() != 1 || !build.contains_key("downloads"))
        || processes.any(|process| process.get("command").or(process.get("entrypoint")).is_some());

    let is_page = Path::new(file_name).ends_with(MANIFEST) && dir.join("index.html").is_file();
    parse_app(table.get("app")?.as_str()?).ok().filter(|_| is_page && !names_program)
}

/// Checks the directory that `[build] static` names.
pub fn site_dir(file_name: &str, dir: PathBuf) -> Result<PathBuf, Failure> {
    if dir.join("index.html").is_file() {
        return Ok(dir);
    }
    Err(Failure::new(format!("{file_name}: [build] static: {} has no index.html", dir.display())))
}

/// Derives an app name from the directory name.
fn app_of(dir: &Path, notes: &mut Vec<String>) -> anyhow::Result<String> {
    let real = std::fs::canonicalize(dir)
        .map_err(|error| Failure::new(format!("could not read {}: {error}", dir.display())))?;
    let name = real.file_name().and_then(|name| label_from(&name.to_string_lossy()));
    let Some(name) = name else {
        return Err(Failure::usage(format!("cannot derive an app name from {}", real.display()))
            .hint("set one with --name APP")
            .into());
    };

    notes.push(format!("app {name} (from the directory name; override with --name)"));
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_that_names_no_program_serves_the_page_beside_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let app = |file: &str, rest: &str| page_app(file, &format!("app = 'docs'\n{rest}"), dir.path());
        assert_eq!(app(MANIFEST, ""), None);

        std::fs::write(dir.path().join("index.html"), "").expect("written");
        assert_eq!(app("docs/nodectl.toml", "[[route]]\nhost = 'a.example'").as_deref(), Some("docs"));
        assert_eq!(app(MANIFEST, "build.downloads = ['a.sql']").as_deref(), Some("docs"));
        assert_eq!(app("other.toml", ""), None);
        for rest in ["image = 'x'", "[build]", "[process.web]\ncommand = 'serve'"] {
            assert_eq!(app(MANIFEST, rest), None, "{rest}");
        }
    }

    #[test]
    fn static_build_is_detected_only_in_a_valid_manifest() {
        let build = static_build("app = \"shop\"\n[build]\nstatic = \"public\"\n");
        assert_eq!(build, Some(("shop".to_owned(), PathBuf::from("public"))));
        for text in
            ["app = ", "app = \"Shop\"\n[build]\nstatic = \"x\"", "[build]\nstatic = \"x\"", "app = \"x\""]
        {
            assert_eq!(static_build(text), None, "{text}");
        }
    }
}
