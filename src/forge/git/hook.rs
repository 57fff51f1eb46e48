//! This binary as git's pre-receive hook: checks out the pushed commit and runs `nodectl deploy` on
//! it. Git relays the output to the client, and rejects the push if the hook fails.

use super::checkout::Checkout;
use super::linked::Linked;
use super::protocol::PUSHED_PREFIX;
use super::{Error, Selection, consent_arguments, scope};
use nodectl_model::finding::ConsentWay;
use nodectl_project::dockerfile::is_dockerfile;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use serde::Deserialize;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

pub(super) const NAME: &str = "pre-receive";
pub(super) const APP_VARIABLE: &str = "NODECTL_GIT_APP";
pub(super) const TENANT_VARIABLE: &str = "NODECTL_TENANT";
/// The directory of the repository to deploy; empty for its root.
pub(super) const DIRECTORY_VARIABLE: &str = "NODECTL_GIT_DIRECTORY";
/// Further arguments for `deploy`, as a JSON list. Unset in a push.
pub(super) const ARGUMENTS_VARIABLE: &str = "NODECTL_GIT_ARGUMENTS";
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

    let mut deploy = Command::new("/proc/self/exe");
    deploy
        .args(["deploy", "--remove-deleted-services", "--revision", &commit])
        .current_dir(&root)
        .stdin(Stdio::null());
    deploy.arg(format!("--commit-subject={:.200}", subject_of(&commit)?));
    deploy.arg(format!("--commit-dir={}", selection.directory()));
    match selection {
        Selection::Project(file) | Selection::File(file) if !confine(&root, file)?.is_file() => {
            return Err(Error::Refused(format!("the commit has no file {file:?} to deploy")));
        }
        Selection::Project(file) => deploy.arg(format!("--file={file}")),
        Selection::File(file) if !is_preview => {
            deploy.args([".", "--detect-project", &format!("--choose={file}")])
        }
        // A preview has the settings of its app, and may add no database or secret.
        Selection::File(file) if is_dockerfile(file) => deploy.args([".", &format!("--choose={file}")]),
        Selection::Directory(_) if !is_preview => deploy.args([".", "--detect-project"]),
        Selection::Directory(_) | Selection::App(_) | Selection::File(_) => deploy.arg("."),
    };
    deploy.env_clear().env("NODECTL_ADDR", variable("NODECTL_ADDR")?);
    deploy.env(TENANT_VARIABLE, variable(TENANT_VARIABLE)?);
    deploy.env(nodectl_project::source::ROOT_VARIABLE, Checkout::root_in(&scratch)?);
    deploy.args(warnings.iter().map(|warning| format!("--source-warning={warning}")));

    match std::env::var(ARGUMENTS_VARIABLE) {
        Ok(json) => deploy.args(serde_json::from_str::<Vec<String>>(&json).map_err(io::Error::other)?),
        Err(_) => deploy.args(consent_of_push(&commit)),
    };

    if root.join(MANIFEST).symlink_metadata().is_ok() && !matches!(selection, Selection::Project(_)) {
        let environments = adapt_manifest(&root, &app)?;
        if is_preview && environments.contains_key("preview") {
            deploy.arg("--environment=preview");
        }
    }
    // An environment may name another app than the top level does.
    deploy.args(["--name", &app]);

    Ok(deploy.status()?.success())
}

/// The arguments of `deploy` for the options of `git push -o`. Others than `yes` may be meant for a forge.
fn consent_of_push(commit: &str) -> Vec<String> {
    let mut options = (0..).map_while(|index| std::env::var_os(format!("GIT_PUSH_OPTION_{index}")));
    if options.any(|option| option == "yes" || option == "--yes") {
        return vec!["--yes".to_owned()];
    }
    consent_arguments(&[], &ConsentWay::Push { commit: commit.to_owned() })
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
