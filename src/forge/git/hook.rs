//! This binary as git's pre-receive hook: checks out the pushed commit, and has a [`child`] deploy
//! it. Git relays the output to the client, and rejects the push if the hook fails.

use super::checkout::Checkout;
use super::linked::Linked;
use super::protocol::PUSHED_PREFIX;
use super::{Error, Selection, scope};
use nodectl_driver::child::{self, Event, EventFile, Part};
use nodectl_model::finding::ConsentWay;
use nodectl_project::dockerfile::is_dockerfile;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use serde::Deserialize;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

pub(super) const NAME: &str = "pre-receive";
pub(super) const APP_VARIABLE: &str = "NODECTL_GIT_APP";
pub(super) const TENANT_VARIABLE: &str = "NODECTL_TENANT";
/// The directory of the repository to deploy; empty for its root.
pub(super) const DIRECTORY_VARIABLE: &str = "NODECTL_GIT_DIRECTORY";
/// The [`child::Options`], as JSON. Unset in a push.
pub(super) const OPTIONS_VARIABLE: &str = "NODECTL_GIT_OPTIONS";
/// Set if the commit is deployed as a preview.
pub(super) const PREVIEW_VARIABLE: &str = "NODECTL_GIT_PREVIEW";
/// A private directory, which the node deletes afterwards.
pub(super) const SCRATCH_VARIABLE: &str = "NODECTL_GIT_SCRATCH";
/// In that directory, unless the commit was pushed: a [`Linked`] as JSON.
pub(super) const LINKED_FILE: &str = "linked.json";
pub(super) const BRANCHES: [&str; 2] = ["refs/heads/main", "refs/heads/master"];

pub(super) const MANIFEST: &str = "nodectl.toml";

/// Whether git started this process as its hook.
pub fn is_called(program: &OsStr) -> bool {
    Path::new(program).ends_with(NAME)
}

pub fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            if let Some(scratch) = std::env::var_os(SCRATCH_VARIABLE) {
                // Without the event, the server still reports a failure.
                let _ = EventFile::in_directory(Path::new(&scratch)).append(Event::Failed(error.to_string()));
            }
            ExitCode::FAILURE
        }
    }
}

/// Returns whether the deploy succeeded.
fn run() -> Result<bool, Error> {
    let variable = |name| std::env::var(name).map_err(|_| Error::Refused(format!("{name} is not set")));
    let (app, scratch) = (variable(APP_VARIABLE)?, PathBuf::from(variable(SCRATCH_VARIABLE)?));
    let commit = commit_of(pushed_object(&io::read_to_string(io::stdin())?)?)?;

    let path = variable(DIRECTORY_VARIABLE)?;
    let mut selection = Selection::of(&path);
    let is_preview = std::env::var_os(PREVIEW_VARIABLE).is_some();
    let (mut root, warnings) = check_out(&commit, selection.directory(), &scratch)?;
    if let Some(directory) =
        path.strip_suffix("/Dockerfile").filter(|_| matches!(selection, Selection::File(_)))
        && confine(&root, directory)?.join(MANIFEST).symlink_metadata().is_ok()
    {
        selection = Selection::App(directory);
        root = source_directory(&root, directory)?;
    }

    let part = part_of(selection, is_preview, &root)?;

    let mut options = match std::env::var(OPTIONS_VARIABLE) {
        Ok(json) => serde_json::from_str(&json).map_err(io::Error::other)?,
        Err(_) => options_of_push(&commit),
    };
    if root.join(MANIFEST).symlink_metadata().is_ok() && !matches!(selection, Selection::Project(_)) {
        let environments = adapt_manifest(&root, &app)?;
        if is_preview && environments.contains_key("preview") {
            options.environment = Some("preview".to_owned());
        }
    }

    let source = child::Source::Commit(child::Commit {
        name: app,
        subject: format!("{:.200}", subject_of(&commit)?),
        id: commit,
        directory: selection.directory().to_owned(),
        part,
        may_be_project: !is_preview && matches!(selection, Selection::Directory(_) | Selection::File(_)),
        warnings,
    });
    let address = variable("NODECTL_ADDR")?;
    let tenant = variable(TENANT_VARIABLE)?;
    Ok(run_child(&child::Request { address, tenant, scratch, source, options }, &root)?)
}

fn part_of(selection: Selection<'_>, is_preview: bool, root: &Path) -> Result<Part, Error> {
    match selection {
        Selection::Project(file) | Selection::File(file) if !confine(root, file)?.is_file() => {
            Err(Error::Refused(format!("the commit has no file {file:?} to deploy")))
        }
        Selection::Project(file) => Ok(Part::ComposeFile(file.to_owned())),
        // A preview has the settings of its app, and may add no database or secret.
        Selection::File(file) if !is_preview || is_dockerfile(file) => Ok(Part::File(file.to_owned())),
        Selection::Directory(_) | Selection::App(_) | Selection::File(_) => Ok(Part::Directory),
    }
}

/// Reads the options of `git push -o`. Others than `yes` may be meant for a forge.
fn options_of_push(commit: &str) -> child::Options {
    let mut options = (0..).map_while(|index| std::env::var_os(format!("GIT_PUSH_OPTION_{index}")));
    child::Options {
        yes: options.any(|option| option == "yes" || option == "--yes"),
        consent_way: Some(ConsentWay::Push { commit: commit.to_owned() }),
        ..Default::default()
    }
}

/// Returns whether the deploy of `directory` succeeded.
fn run_child(request: &child::Request, directory: &Path) -> io::Result<bool> {
    let mut command = child::command(directory);
    command.env(nodectl_project::source::ROOT_VARIABLE, Checkout::root_in(&request.scratch)?);

    let mut process = command.spawn()?;
    process.stdin.take().expect("it is piped").write_all(&request.encode()?)?;
    Ok(process.wait()?.success())
}

/// Picks the object to deploy from git's `OLD NEW REF` lines. Tags and other branches may come along.
fn pushed_object(updates: &str) -> Result<&str, Error> {
    let updates = || updates.lines().filter_map(|line| line.split_once(' ')?.1.split_once(' '));
    let pushed_to =
        |branch: &&str| updates().find(|(_, name)| name.strip_prefix(PUSHED_PREFIX) == Some(*branch));
    let objects: Vec<_> = BRANCHES.iter().filter_map(pushed_to).map(|(object, _)| object).collect();

    match objects.iter().copied().find(|object| object.bytes().any(|digit| digit != b'0')) {
        Some(object) => Ok(object),
        None if objects.is_empty() => Err(Error::Refused(
            "only main and master are deployed: push another branch or a tag with `git push REMOTE NAME:main`"
                .into(),
        )),
        None => Err(Error::Refused("deleting the branch does not remove the app: use `nodectl app rm`".into())),
    }
}

/// Follows an annotated tag to its commit.
fn commit_of(object: &str) -> Result<String, Error> {
    let output =
        Command::new("git").args(["rev-parse", "--verify", &format!("{object}^{{commit}}")]).output()?;
    if !output.status.success() {
        return Err(Error::Refused(format!("{object} is neither a commit nor a tag of one")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn subject_of(commit: &str) -> io::Result<String> {
    let output = Command::new("git").args(["log", "-1", "--format=%s", commit, "--"]).output()?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().replace(char::is_control, " "))
}

/// Returns the deployed `directory` in the checkout, and warnings about the content that it lacks.
fn check_out(commit: &str, directory: &str, scratch: &Path) -> Result<(PathBuf, Vec<String>), Error> {
    let mut checkout = Checkout::new(commit, scratch)?;
    let manifest = confine(&checkout.root, &Path::new(directory).join(MANIFEST).to_string_lossy())?;
    // The deploy reports a manifest that cannot be read.
    let scope =
        scope::of(directory, nodectl_project::source::read_text(&manifest).unwrap_or_default().as_bytes());
    let (mut warnings, lfs_remedy) = match fs::read(scratch.join(LINKED_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => (
            Vec::from_iter(submodule_warning(checkout.submodules.clone(), &scope)),
            Some("a push does not carry it, so run `nodectl deploy` in a full checkout instead".to_owned()),
        ),
        json => {
            let linked: Linked = serde_json::from_slice(&json?).map_err(io::Error::other)?;
            linked.submodules.iter().try_for_each(|tree| checkout.add_submodule(tree))?;
            checkout.add_lfs_content(&linked.lfs_directory)?;
            let other_cause = (!linked.has_lfs_exclusions).then(|| "check it and .gitattributes".to_owned());
            (linked.warnings, linked.lfs_failure.or(other_cause))
        }
    };
    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));

    let root = source_directory(&checkout.root, directory)?;
    if let Some(remedy) = lfs_remedy {
        warnings.extend(
            nodectl_project::lfs::warning(&source_directory(&checkout.root, &scope)?, &remedy)?
                .inspect(|it| eprintln!("warning: {it}")),
        );
    }
    Ok((root, warnings))
}

/// Joins a path that the pusher chose. It need not exist.
///
/// The deploy resolves the path again. One that leaves the checkout and returns, as through
/// /proc/self/cwd, could lead elsewhere then.
pub(super) fn confine(root: &Path, relative: &str) -> Result<PathBuf, Error> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    match rustix::fs::openat2(fs::File::open(root)?, relative, flags, Mode::empty(), ResolveFlags::BENEATH) {
        Ok(_) | Err(rustix::io::Errno::NOENT) => Ok(root.join(relative)),
        Err(_) => Err(Error::Refused(format!("{relative:?} is not a path inside the pushed commit"))),
    }
}

/// The directory to deploy; `name` is empty for the whole checkout.
fn source_directory(checkout: &Path, name: &str) -> Result<PathBuf, Error> {
    let directory = confine(checkout, name)?;
    if !directory.is_dir() {
        return Err(Error::Refused(format!("the commit has no directory {name:?} to deploy")));
    }
    Ok(directory.canonicalize()?)
}

/// Concerns only the submodules in the deployed `directory`.
fn submodule_warning(mut submodules: Vec<String>, directory: &str) -> Option<String> {
    // Git quotes a path with unusual characters, which then cannot be compared.
    submodules.retain(|path| path.starts_with('"') || Path::new(path).starts_with(directory));
    let (first, others) = submodules.split_first()?;
    Some(format!("the submodule {first}{} is not part of a push and stays empty", and_more(others.len())))
}

fn and_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" and {count} more") }
}

/// Makes the manifest deploy `app`, and keeps its paths off the server's own files. Returns its environments.
fn adapt_manifest(root: &Path, app: &str) -> Result<toml::Table, Error> {
    let file = confine(root, MANIFEST)?;
    let (size, limit) = (fs::metadata(&file)?.len(), nodectl_model::manifest::TEXT_BYTES_MAX as u64);
    if size > limit {
        return Err(Error::Refused(format!("{MANIFEST} is {size} bytes long, and the limit is {limit}")));
    }

    let mut text = nodectl_model::syntax::text::decode(&fs::read(&file)?);
    let head: ManifestHead =
        toml::from_str(&text).map_err(|error| Error::Refused(format!("{MANIFEST}: {error}")))?;
    let of_environments = head.environment.values().filter_map(|table| table.get("build")?.get("static"));
    let sites = of_environments.chain(head.build.get("static")).filter_map(toml::Value::as_str);
    for site in sites.filter(|site| !site.is_empty()) {
        confine(root, site)?;
    }

    // The remote names the app, so that one repository can feed staging and production.
    match head.app {
        Some(written) => text.replace_range(written.span(), &format!("\"{app}\"")),
        None => text.insert_str(0, &format!("app = \"{app}\"\n")),
    }

    fs::write(file, text)?;
    Ok(head.environment)
}

/// The keys that the hook looks at; `deploy` validates the rest.
#[derive(Deserialize)]
struct ManifestHead {
    app: Option<toml::Spanned<String>>,
    #[serde(default)]
    build: toml::Table,
    #[serde(default)]
    environment: toml::Table,
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_path_may_follow_links_but_not_leave_the_checkout_and_return() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().join("source");
        fs::create_dir_all(root.join("site")).unwrap();
        symlink("site", root.join("inner")).unwrap();
        symlink(root.join("site"), root.join("absolute")).unwrap();
        symlink("real.toml", root.join(MANIFEST)).unwrap();
        for (site, is_accepted) in
            [("inner", true), (".", true), ("absolute", false), ("../source/site", false)]
        {
            fs::write(root.join("real.toml"), format!("[build]\nstatic = '{site}'")).unwrap();
            assert_eq!(adapt_manifest(&root, "shop").is_ok(), is_accepted, "{site}");

            fs::write(root.join("real.toml"), format!("[environment.preview]\nbuild.static = '{site}'"))
                .unwrap();
            assert_eq!(adapt_manifest(&root, "shop").is_ok(), is_accepted, "{site} in an environment");
        }

        fs::write(root.join("real.toml"), "").unwrap();
        fs::remove_file(root.join(MANIFEST)).unwrap();
        symlink(root.join("real.toml"), root.join(MANIFEST)).unwrap();
        let refusal = adapt_manifest(&root, "shop").unwrap_err().to_string();
        assert!(refusal.contains("inside the pushed commit"), "{refusal}");
    }
}
