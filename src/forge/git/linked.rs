//! Fetches the content that a commit only links to: its submodules, and its files in Git LFS. Start at [`fetch`].
//!
//! Each submodule gets a repository of its own, through the same relay as the commit. The hook checks them out.

use super::tree::{Entry, Tree};
use super::{Error, Source, lfs};
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const SUBMODULES_MAX: usize = 100;
/// For all submodules with their packs, and all LFS files. Both leave half of a checkout's limits to the commit.
const BYTES_MAX: u64 = 1 << 30;
const FILES_MAX: usize = 100_000;
/// As many as a release keeps.
const WARNINGS_MAX: usize = 20;
/// In the warning of version 0.6, which fetched no submodule and named only the first.
const NEVER_FETCHED: &str = "is not part of a push";
const OPT_IN: &str = "if it is private, set `update = checkout` for it in .gitmodules";

/// The rules for one deploy. A release is not replaced by one that has lost content, but an app that runs without some
/// goes on deploying.
pub struct LinkPolicy {
    /// For a pull request: the connected branch. Only the repositories that it names are fetched.
    trusted_branch: Option<Source>,
    /// The warnings of the app's release; `None` unless that came from a repository.
    warnings: Option<Vec<String>>,
}

impl LinkPolicy {
    pub fn of_app(state: &ClusterState, app: &AppKey) -> Self {
        let release = state.app(app).and_then(|app| state.base_release(app));
        let source = release.and_then(|it| it.spec.metadata.source.clone()).filter(|it| !it.url.is_empty());
        Self { trusted_branch: None, warnings: source.map(|it| it.warnings) }
    }

    pub(crate) fn for_pull_request(self, branch: Source) -> Self {
        Self { trusted_branch: Some(branch), ..self }
    }

    /// Whether a failed fetch fails the deploy. `subject` starts the warning that it would otherwise give.
    fn needs(&self, subject: &str) -> bool {
        let is_missing = |text: &String| text.starts_with(subject) || text.contains(NEVER_FETCHED);
        let has_it = |all: &Vec<String>| all.len() < WARNINGS_MAX && !all.iter().any(is_missing);
        self.trusted_branch.is_none() && self.warnings.as_ref().is_some_and(has_it)
    }

    /// Whether the app runs with pointers in place of Git LFS files already.
    fn lacks_lfs(&self) -> bool {
        self.warnings.iter().flatten().any(|text| text.contains("Git LFS"))
    }

    /// An app from version 0.6 must not begin to publish a private submodule by itself.
    fn withholds_credentials(&self) -> bool {
        self.warnings.iter().flatten().any(|text| text.contains(NEVER_FETCHED) || text.contains(OPT_IN))
    }
}

/// The results, for the hook.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Linked {
    /// Each comes after the one that contains it.
    pub submodules: Vec<Tree>,
    /// One for each submodule that stays empty.
    pub warnings: Vec<String>,
    pub lfs_failure: Option<String>,
    /// Where the Git LFS files are.
    pub lfs_directory: PathBuf,
    /// The commit wants some files to stay pointers.
    pub has_lfs_exclusions: bool,
}

/// Fetches the content that concerns `directory` into `scratch`, and that of Git LFS into `lfs_directory`.
pub(super) async fn fetch(
    top: &Tree,
    source: &Source,
    directory: &str,
    policy: &LinkPolicy,
    scratch: &Path,
    lfs_directory: PathBuf,
) -> Result<Linked, Error> {
    let mut walk = Walk::new(scratch.join("submodules"), directory, policy);
    walk.lfs_directory = Some(lfs_directory.clone());
    if let Some(branch) = &policy.trusted_branch
        && top.entries().await?.iter().any(|entry| entry.size_bytes.is_none())
    {
        let tree = Tree::create(scratch.join("branch.git"), "FETCH_HEAD", PathBuf::new()).await?;
        branch.fetch_into(&tree.git_dir).await?;
        let mut of_branch = Walk::new(scratch.join("branch-submodules"), directory, policy);
        of_branch.run(&tree, branch).await?;
        walk.allowed_urls = Some(of_branch.urls);
    }

    walk.run(top, source).await?;
    lfs::prune(&lfs_directory, &walk.lfs_objects).await?;
    Ok(Linked { lfs_directory, ..walk.linked })
}

/// A visit of a commit and all its nested submodules.
struct Walk<'a> {
    repositories: PathBuf,
    /// The deployed directory.
    directory: &'a Path,
    policy: &'a LinkPolicy,
    /// `None` skips Git LFS.
    lfs_directory: Option<PathBuf>,
    lfs_objects: BTreeSet<String>,
    /// `None` allows any.
    allowed_urls: Option<BTreeSet<String>>,
    urls: BTreeSet<String>,
    count: usize,
    bytes_left: u64,
    files_left: usize,
    linked: Linked,
}

/// A section of `.gitmodules`.
#[derive(Default)]
struct Declared {
    path: PathBuf,
    url: String,
    update: String,
}

impl<'a> Walk<'a> {
    fn new(repositories: PathBuf, directory: &'a str, policy: &'a LinkPolicy) -> Self {
        Self {
            repositories,
            directory: Path::new(directory),
            policy,
            lfs_directory: None,
            lfs_objects: BTreeSet::new(),
            allowed_urls: None,
            urls: BTreeSet::new(),
            count: 0,
            bytes_left: BYTES_MAX,
            files_left: FILES_MAX,
            linked: Linked::default(),
        }
    }

    async fn run(&mut self, top: &Tree, source: &Source) -> Result<(), Error> {
        let mut pending = self.visit(top, source).await?;
        while let Some((tree, source)) = pending.pop() {
            pending.extend(self.visit(&tree, &source).await?);
            self.linked.submodules.push(tree);
        }
        Ok(())
    }

    /// Returns the submodules that it has fetched.
    async fn visit(&mut self, tree: &Tree, source: &Source) -> Result<Vec<(Tree, Source)>, Error> {
        let mut entries = tree.entries().await?;
        let has_attributes = entries.iter().any(|entry| entry.path.ends_with(".gitattributes"));
        entries.retain(|entry| {
            let path = tree.path.join(&entry.path);
            path.starts_with(self.directory) || self.directory.starts_with(&path)
        });
        if has_attributes {
            self.fetch_lfs(tree, source, &entries).await?;
        }

        entries.retain(|entry| entry.size_bytes.is_none());
        let sections = if entries.is_empty() { BTreeMap::new() } else { read_gitmodules(tree).await };
        let mut fetched = Vec::new();
        for entry in entries {
            let path = tree.path.join(&entry.path);
            let subject = format!("the submodule {} stays empty", path.display());
            let Some(section) = sections.get(&entry.path) else {
                self.warn(format!("{subject}: it has no valid entry in .gitmodules"));
                continue;
            };
            if section.update == "none" {
                continue;
            }

            let is_anonymous = self.policy.withholds_credentials() && section.update != "checkout";
            let result = match source.submodule(&section.url, &entry.object) {
                Ok(it) => self.fetch_submodule(if is_anonymous { it.anonymous() } else { it }, path).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(submodule) => fetched.push(submodule),
                Err(error) if self.policy.needs(&subject) => {
                    return Err(Error::Refused(format!(
                        "{subject}: {error}; to deploy without it, set `update = none` for it in .gitmodules"
                    )));
                }
                Err(error) if is_anonymous => self.warn(format!("{subject} ({OPT_IN}): {error}")),
                Err(error) => self.warn(format!("{subject}: {error}")),
            }
        }
        Ok(fetched)
    }

    fn warn(&mut self, warning: String) {
        self.linked.warnings.push(warning);
        self.linked.warnings.truncate(WARNINGS_MAX);
    }

    async fn fetch_submodule(&mut self, source: Source, path: PathBuf) -> Result<(Tree, Source), Error> {
        let commit = source.remote.reference.as_str();
        let url = format!("{}/{}", source.remote.origin, source.remote.path());
        if self.allowed_urls.as_ref().is_some_and(|allowed| !allowed.contains(&url)) {
            return Err(Error::Refused(
                "a pull request gets only the repositories that the connected branch names".into(),
            ));
        }
        self.urls.insert(url);
        self.count += 1;
        if self.bytes_left == 0 || self.count > SUBMODULES_MAX {
            return Err(too_large());
        }

        let tree = Tree::create(self.repositories.join(self.count.to_string()), commit, path).await?;
        let mut result = source.fetch_into(&tree.git_dir).await;
        // Some servers send only the commits at the tips of their branches.
        if result.is_err() && source.fetch_history_into(&tree.git_dir).await.is_ok() {
            result = tree.read(&["cat-file", "-e", commit], "").await.map(drop).or(result);
        }
        self.bytes_left = self.bytes_left.saturating_sub(tree.disk_bytes().await?);
        result?;

        let entries = tree.entries().await?;
        let bytes = entries.iter().filter_map(|entry| entry.size_bytes).fold(0, u64::saturating_add);
        let left = self.bytes_left.checked_sub(bytes).zip(self.files_left.checked_sub(entries.len()));
        (self.bytes_left, self.files_left) = left.ok_or_else(too_large)?;
        Ok((tree, source))
    }

    async fn fetch_lfs(&mut self, tree: &Tree, source: &Source, entries: &[Entry]) -> Result<(), Error> {
        let Some(directory) = &self.lfs_directory else { return Ok(()) };
        let exclusions = lfs::exclusions(tree).await?;
        let wanted: Vec<&Entry> = entries.iter().filter(|entry| !exclusions.excludes(&entry.path)).collect();
        self.linked.has_lfs_exclusions |= wanted.len() < entries.len();
        let pointers = lfs::pointers(tree, wanted).await?;
        self.lfs_objects.extend(pointers.iter().map(|pointer| pointer.oid.clone()));

        // An app that does without the files is not held up by a server that it may never reach.
        let retries = if self.policy.lacks_lfs() { 1 } else { lfs::RETRIES_MAX };
        let bytes = pointers.iter().map(|pointer| pointer.size_bytes).fold(0, u64::saturating_add);
        let result = match self.bytes_left.checked_sub(bytes) {
            Some(left) => {
                self.bytes_left = left;
                lfs::download(source, &pointers, directory, retries).await
            }
            None => Err(too_large()),
        };

        let Err(error) = result else { return Ok(()) };
        if !self.policy.lacks_lfs() {
            return Err(Error::Refused(format!(
                "could not fetch the Git LFS files of {}: {error}; a private repository needs a token for them. \
                 If the app does not need the files, commit the result of \
                 `git config -f .lfsconfig lfs.fetchexclude '*'`",
                source.remote.url
            )));
        }
        self.linked.lfs_failure = Some(error.to_string());
        Ok(())
    }
}

fn too_large() -> Error {
    Error::Refused(format!(
        "the content that the commit links to exceeds {} GiB, {FILES_MAX} files or {SUBMODULES_MAX} submodules",
        BYTES_MAX >> 30
    ))
}

/// The sections by path. Empty if the file is missing or invalid.
async fn read_gitmodules(tree: &Tree) -> BTreeMap<PathBuf, Declared> {
    let blob = format!("--blob={}:.gitmodules", tree.commit);
    let Ok(listing) = tree.read(&["config", &blob, "--no-includes", "--list", "-z"], "").await else {
        return BTreeMap::new();
    };

    let listing = String::from_utf8_lossy(&listing);
    let mut sections: BTreeMap<&str, Declared> = BTreeMap::new();
    for (key, value) in listing.split('\0').filter_map(|setting| setting.split_once('\n')) {
        match key.rsplit_once('.') {
            Some((name, "path")) => sections.entry(name).or_default().path = value.into(),
            Some((name, "url")) => sections.entry(name).or_default().url = value.into(),
            Some((name, "update")) => sections.entry(name).or_default().update = value.into(),
            _ => {}
        }
    }
    sections.into_values().map(|section| (section.path.clone(), section)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deploy_needs_only_the_submodules_that_the_release_has() {
        for (warning, is_needed, is_anonymous) in [
            ("submodules/theme/Dockerfile is not built", true, false),
            ("the submodule other stays empty: it is gone", true, false),
            ("the submodule theme stays empty: it is gone", false, false),
            ("the submodule a and 1 more is not part of a push and stays empty", false, true),
        ] {
            let policy = LinkPolicy { trusted_branch: None, warnings: Some(vec![warning.to_owned()]) };
            assert_eq!(policy.needs("the submodule theme stays empty"), is_needed, "{warning}");
            assert_eq!(policy.withholds_credentials(), is_anonymous, "{warning}");
        }
    }
}
