//! Turns a Node.js project that has a build script and no server into a static site.
//!
//! The buildpack runs the script. Every tool has its own setting for the output directory, so the
//! directory is found by comparing the app's files before and after the build.

use super::Request;
use crate::dockerfile::{Image, Workspace};
use crate::executor::{Failure, Result, fail};
use crate::layer::{Attributes, Node, Tree, Writer, normalize};
use nodectl_images::Limits;
use nodectl_model::manifest::site::SPA_VARIABLE;
use nodectl_project::build_plan::BuildPlan;
use nodectl_project::languages::package;
use nodectl_project::languages::{self, Page};
use nodectl_project::staticfile::{AUTH_FILE, PROTECTED_LABEL};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The directory that a built site came from.
pub const SITE_DIRECTORY_LABEL: &str = "nodectl.site-directory";
const INDEX: &str = "index.html";
/// The default output directories of common tools, in order of preference.
const OUTPUT_NAMES: [&str; 4] = ["dist", "build", "out", "_site"];
/// Hidden directories into which site generators write.
const HIDDEN_OUTPUTS: [&str; 3] = [".output", ".vitepress", ".vuepress"];
/// The names that frameworks give to the entry point in their `server` output.
const SERVER_ENTRIES: [&str; 4] = ["entry", "index", "main", "server"];
/// Not published when the build writes into the project's own directory.
const PROJECT_FILES: [&str; 8] = [
    "node_modules",
    "bun.lock",
    "bun.lockb",
    package::FILE,
    "package-lock.json",
    "yarn.lock",
    "pnpm-lock.yaml",
    "nodectl.toml",
];

/// The static site that an app serves.
#[derive(Clone)]
pub struct CurrentSite {
    /// `None` if its image does not record that.
    pub directory: Option<PathBuf>,
}

/// The app's directory after the build.
pub(super) struct Built<'a> {
    pub files: &'a Tree,
    pub directory: &'a str,
    pub processes: &'a BTreeMap<String, Vec<String>>,
}

/// Returns the image of the site, or `None` if the app is not a static site.
pub(super) fn image(
    workspace: Workspace<'_>,
    request: &Request,
    plan: &BuildPlan,
    built: &Built<'_>,
) -> Result<Option<Image>> {
    let source = Tree::open(vec![workspace.context.join("app")])?;
    let is_assumed = |command: &Vec<String>| package::is_start_command(&command.join(" "));
    let lacks_server = match &plan.served_output {
        Some(file) => built.files.get(Path::new(built.directory).join(file))?.is_none(),
        None => false,
    };
    let is_static = (plan.builds_site || lacks_server) && built.processes.values().all(is_assumed);
    if plan.site_directory.is_none() && !is_static {
        return Ok(None);
    }

    let member = PathBuf::from(plan.choices.workspace.as_deref().unwrap_or_default());
    let (outputs, written) = match &plan.site_directory {
        Some(named) => (vec![normalize(Path::new(named))], Vec::new()),
        None => find_output(&source, built, &member)?,
    };
    let Some(directory) = choose_site(&outputs, request.current_site.as_ref())? else {
        if lacks_server {
            return Ok(None);
        }
        let problem = "package.json has no start script for production, and its build wrote no index.html: \
                       add a start script or a Procfile, or name the site's directory with [build] static";
        if source.get(member.join(INDEX))?.is_some() {
            fail!("{problem}");
        }
        workspace.executor.log(&format!(" !     {problem}"));
        return Ok(None);
    };

    let shown = Path::new(".").join(directory);
    if outputs.len() > 1 {
        workspace.executor.log(&format!(" !     {}", several_sites(&outputs)));
    }
    if plan.site_directory.is_none() && !request.inputs.is_site {
        check_no_server(plan, &source, &written, &shown)?;
    }

    let root = Path::new(built.directory).join(directory);
    let Some((site, _)) = built.files.get(&root)?.zip(built.files.get(root.join(INDEX))?) else {
        fail!("the build did not write {}", shown.join(INDEX).display());
    };
    workspace.executor.log(&format!("-----> Serving {} as a static site", shown.display()));

    let mut entries = site.walk()?;
    if *directory == member {
        entries
            .retain(|(path, _)| !is_hidden(path) && !PROJECT_FILES.iter().any(|name| path.starts_with(name)));
    }
    let mut image = assemble(workspace, &entries, &request.site_downloads)?;
    image.config.insert("Labels", SITE_DIRECTORY_LABEL, directory.display().to_string());
    for parent in directory.ancestors() {
        if source.get(parent.join(AUTH_FILE))?.is_some() {
            image.config.insert("Labels", PROTECTED_LABEL, "true");
        }
    }

    // A site with a single page routes in the browser. A manifest says so itself, with `spa`.
    let pages = entries.iter().filter(|(path, _)| path.extension().is_some_and(|end| end == "html"));
    if plan.site_directory.is_none() && pages.count() == 1 {
        image.config.set_env(SPA_VARIABLE, "true");
    }
    Ok(Some(image))
}

/// Chooses among the sites that the build wrote. An app that serves one of them keeps it.
fn choose_site<'a>(outputs: &'a [PathBuf], current: Option<&CurrentSite>) -> Result<Option<&'a PathBuf>> {
    let chosen = match current {
        _ if outputs.len() < 2 => return Ok(outputs.first()),
        Some(CurrentSite { directory: Some(served) }) => outputs.iter().find(|output| *output == served),
        // Builds before 0.6 took the first.
        Some(CurrentSite { directory: None }) => outputs.first(),
        None => None,
    };
    chosen.map(Some).ok_or_else(|| Failure(several_sites(outputs)))
}

fn several_sites(outputs: &[PathBuf]) -> String {
    let choices: Vec<String> = outputs.iter().map(|path| format!("static = {path:?}")).collect();
    format!(
        "the build wrote several sites: choose with {} in [build] of a nodectl.toml, and add spa = true if the \
         site routes in the browser",
        choices.join(" or ")
    )
}

/// Refuses a site that would leave out a server, which the build wrote or the source has.
fn check_no_server(plan: &BuildPlan, source: &Tree, written: &[PathBuf], site: &Path) -> Result<()> {
    let is_entry = |path: &&PathBuf| {
        path.parent().is_some_and(|parent| parent.ends_with("server"))
            && path.file_stem().is_some_and(|stem| SERVER_ENTRIES.iter().any(|name| stem == *name))
            && path.extension().is_some_and(|end| end == "js" || end == "mjs" || end == "cjs")
    };
    let source = super::list(source)?;
    // A site in the project's own directory would also publish its scripts.
    let code = match languages::classify_page(&source) {
        Page::App(file) | Page::Ambiguous(file) if site == Path::new(".") => Some(file),
        _ => plan.server_file.clone(),
    };
    let reason = match (written.iter().find(is_entry), code) {
        (Some(entry), _) => format!("the build also wrote the server {}", entry.display()),
        (None, Some(file)) => format!("{file} may belong to a server"),
        (None, None) => return Ok(()),
    };

    let site = site.display();
    fail!(
        "{site} has a static site, but {reason}: to run the server, add a start script or a Procfile; to serve only \
         the site, deploy with --static, or set static = \"{site}\" in [build] of a nodectl.toml"
    )
}

/// The output directories, relative to the app's, and the files that the build wrote. Only those in `member` count.
fn find_output(source: &Tree, built: &Built<'_>, member: &Path) -> Result<(Vec<PathBuf>, Vec<PathBuf>)> {
    let root = Path::new(built.directory).join(member);
    let Some(app) = built.files.get(&root)? else { return Ok((Vec::new(), Vec::new())) };
    let (mut pages, mut written) = (Vec::new(), Vec::new());
    let mut packages = Vec::new();
    for (path, node) in app.walk_pruned(is_tooling)?.into_iter().filter(|(_, node)| node.metadata.is_file()) {
        let is_page = path.ends_with(INDEX);
        let is_written = match source.get(member.join(&path))?.filter(|before| before.metadata.is_file()) {
            None => true,
            Some(before) if before.metadata.len() != node.metadata.len() => true,
            Some(before) => is_page && hash(&before)? != hash(&node)?,
        };

        if path.ends_with(package::FILE) && !is_written {
            packages.extend(path.parent().map(Path::to_owned));
        }
        pages.extend(is_page.then(|| path.clone()));
        written.extend(is_written.then_some(path));
    }

    let top_page = built.files.read_text(&format!("{}/{INDEX}", root.display()))?;
    let outputs = rank_outputs(&pages, &written, &packages, &top_page);
    Ok((outputs.iter().map(|output| member.join(output)).collect(), written))
}

/// The most likely sites among the directories of `pages`, the `index.html` files. `written` lists the files that the
/// build added or changed, and `packages` the directories of a workspace's members.
fn rank_outputs(
    pages: &[PathBuf],
    written: &[PathBuf],
    packages: &[PathBuf],
    top_page: &str,
) -> Vec<PathBuf> {
    let rank = |page: &PathBuf| {
        let directory = page.parent()?;
        let name = OUTPUT_NAMES.iter().position(|name| directory.starts_with(name));
        let is_top = directory.as_os_str().is_empty();
        let is_linked = |file: &PathBuf| file.to_str().is_some_and(|file| top_page.contains(file));

        // An unchanged page may be a template, so it needs other evidence of being part of the output.
        let evidence = match (is_top, written.contains(page)) {
            (false, true) => 0,
            (true, true) => 1,
            (true, false) if written.iter().any(is_linked) => 2,
            (false, false) if written.iter().any(|file| file.starts_with(directory)) => 3,
            (false, false) if name.is_some() && directory.iter().count() == 1 => 4,
            _ => return None,
        };
        Some((evidence, name.unwrap_or(OUTPUT_NAMES.len()), directory.iter().count(), directory.to_owned()))
    };

    let mut ranked: Vec<_> = pages.iter().filter_map(rank).collect();
    ranked.sort();
    let Some(&(best_evidence, best_name, best_depth, _)) = ranked.first() else { return Vec::new() };

    let package_of =
        |directory: &Path| packages.iter().filter(|package| directory.starts_with(package)).max();
    let mut outputs: Vec<PathBuf> = Vec::new();
    for (evidence, name, depth, directory) in ranked {
        let is_other_package = outputs.iter().all(|output| package_of(output) != package_of(&directory));
        if evidence == best_evidence && name == best_name && (depth == best_depth || is_other_package) {
            outputs.push(directory);
        }
    }
    outputs
}

/// Whether a path holds dependencies, caches or intermediate files.
fn is_tooling(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name == "node_modules"
        || name == "coverage"
        || (name.starts_with('.') && !HIDDEN_OUTPUTS.contains(&&*name))
}

fn is_hidden(path: &Path) -> bool {
    path.iter().any(crate::site::is_left_out)
}

fn hash(file: &Node) -> Result<blake3::Hash> {
    Ok(blake3::Hasher::new().update_reader(std::fs::File::open(&file.path)?)?.finalize())
}

fn assemble(workspace: Workspace<'_>, entries: &[(PathBuf, Node)], downloads: &[String]) -> Result<Image> {
    // The files may be spread over several layers.
    let copy = workspace.cache.temporary()?;
    let limits = Limits::default();
    let mut writer = Writer::new(copy.data(), &[], limits.max_layer_unpacked_bytes)?;
    for (path, node) in entries {
        writer.copy(path, node, &Attributes::file(0o755))?;
    }

    let site =
        crate::static_site(workspace.store, &copy.data(), downloads, Path::new("/proc/self/exe"), &limits)
            .map_err(|error| Failure::of(&error))?;
    Image::load(workspace.store, (site.manifest, site.pin))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_is_where_the_build_wrote_and_never_a_template() {
        let paths = |text: &str| text.split_whitespace().map(PathBuf::from).collect::<Vec<_>>();
        for (unchanged, written, top_page, expected) in [
            ("index.html", "dist/index.html dist/a/index.html", "/src/main.ts", Some("dist")),
            ("public/index.html", "build/index.html", "", Some("build")),
            ("src/index.html", "dist/shop/browser/index.html", "", Some("dist/shop/browser")),
            ("index.html dist/index.html", "www/index.html", "", Some("www")),
            ("index.html dist/index.html", "", "/src/main.ts", Some("dist")),
            ("public/index.html", "public/build/bundle.js", "", Some("public")),
            ("index.html", "dist/style.css", "<link href=./dist/style.css>", Some("")),
            ("index.html public/index.html", "dist/lib.js package-lock.json", "/src/main.ts", None),
        ] {
            let mut pages = [paths(unchanged), paths(written)].concat();
            pages.retain(|path| path.ends_with(INDEX));
            let chosen = rank_outputs(&pages, &paths(written), &[], top_page);
            assert_eq!(chosen, Vec::from_iter(expected.map(PathBuf::from)), "{unchanged} + {written}");
        }
    }

    #[test]
    fn each_member_of_a_workspace_is_a_candidate() {
        let packages = ["apps/admin".into(), "apps/web".into()];
        for (directories, expected) in [
            ("apps/admin/dist apps/web/dist apps/web/dist/about", "apps/admin/dist apps/web/dist"),
            ("apps/admin/dist apps/web/.output/public", "apps/admin/dist apps/web/.output/public"),
            ("dist/apps/admin dist/apps/web", "dist/apps/admin dist/apps/web"),
            ("apps/admin/dist apps/web/dist dist dist/admin", "dist"),
        ] {
            let pages: Vec<_> = directories.split(' ').map(|it| Path::new(it).join(INDEX)).collect();
            let expected: Vec<_> = expected.split(' ').map(PathBuf::from).collect();
            assert_eq!(rank_outputs(&pages, &pages, &packages, ""), expected);
        }
    }

    #[test]
    fn one_of_several_sites_is_chosen_only_if_the_app_serves_it() {
        let outputs = ["admin".into(), "web".into()];
        let refusal = choose_site(&outputs, None).unwrap_err().0;
        assert!(refusal.contains(r#"static = "admin" or static = "web""#), "{refusal}");

        for (served, expected) in [(Some("web"), Some("web")), (None, Some("admin")), (Some("gone"), None)] {
            let current = CurrentSite { directory: served.map(PathBuf::from) };
            let chosen = choose_site(&outputs, Some(&current)).ok().flatten();
            assert_eq!(chosen.and_then(|path| path.to_str()), expected);
        }
    }
}
