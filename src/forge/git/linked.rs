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
/// For the packs of all submodules and all LFS files together.
const BYTES_MAX: u64 = 2 << 30;

/// The rules for one deploy.
#[derive(Default)]
pub struct LinkPolicy {
    /// For a pull request: the connected branch. Only the repositories that it names are fetched.
    pub trusted_branch: Option<Source>,
    /// A failed fetch of this kind fails the deploy. Otherwise the deploy warns.
    pub needs_submodules: bool,
    pub needs_lfs: bool,
}

impl LinkPolicy {
    /// A release that has all its content is not replaced by one that lacks some. An app that runs without it goes on
    /// deploying.
    pub fn of_app(state: &ClusterState, app: &AppKey) -> Self {
        let release = state.app(app).and_then(|app| state.base_release(app));
        let source = release.and_then(|it| it.spec.metadata.source.clone()).filter(|it| !it.url.is_empty());
        let has_all = |kind: &str| {
            source.as_ref().is_some_and(|it| !it.warnings.iter().any(|text| text.contains(kind)))
        };
        Self { trusted_branch: None, needs_submodules: has_all("submodule"), needs_lfs: has_all("Git LFS") }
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
}

/// Fetches the content that concerns `directory` into `scratch`.
pub(super) async fn fetch(
    top: &Tree,
    source: &Source,
    directory: &str,
    policy: &LinkPolicy,
    scratch: &Path,
) -> Result<Linked, Error> {
    let mut walk = Walk::new(scratch.join("submodules"), directory, policy);
    walk.lfs_directory = Some(scratch.join(lfs::DIRECTORY));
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
    Ok(walk.linked)
}

/// A visit of a commit and all its nested submodules.
struct Walk<'a> {
    repositories: PathBuf,
    /// The deployed directory.
    directory: &'a Path,
    policy: &'a LinkPolicy,
    /// `None` skips Git LFS.
    lfs_directory: Option<PathBuf>,
    /// `None` allows any.
    allowed_urls: Option<BTreeSet<String>>,
    urls: BTreeSet<String>,
    count: usize,
    bytes_left: u64,
    linked: Linked,
}

/// A section of `.gitmodules`.
#[derive(Default)]
struct Declared {
    path: PathBuf,
    url: String,
    is_skipped: bool,
}

impl<'a> Walk<'a> {
    fn new(repositories: PathBuf, directory: &'a str, policy: &'a LinkPolicy) -> Self {
        Self {
            repositories,
            directory: Path::new(directory),
            policy,
            lfs_directory: None,
            allowed_urls: None,
            urls: BTreeSet::new(),
            count: 0,
            bytes_left: BYTES_MAX,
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
        let sections = if entries.is_empty() { Vec::new() } else { read_gitmodules(tree).await };
        let mut fetched = Vec::new();
        for entry in entries {
            self.count += 1;
            if self.count > SUBMODULES_MAX {
                return Err(Error::Refused(format!("the commit has more than {SUBMODULES_MAX} submodules")));
            }

            let path = tree.path.join(&entry.path);
            let name = format!("the submodule {}", path.display());
            match sections.iter().find(|section| section.path == entry.path) {
                None => self
                    .linked
                    .warnings
                    .push(format!("{name} stays empty: it has no valid entry in .gitmodules")),
                Some(section) if section.is_skipped => {}
                Some(section) => {
                    match self.fetch_submodule(source, &section.url, &entry.object, path).await {
                        Ok(submodule) => fetched.push(submodule),
                        Err(error) if self.policy.needs_submodules => {
                            return Err(Error::Refused(format!(
                                "{name}: {error}; to deploy without it, set `update = none` for it in .gitmodules"
                            )));
                        }
                        Err(error) => self.linked.warnings.push(format!("{name} stays empty: {error}")),
                    }
                }
            }
        }
        Ok(fetched)
    }

    async fn fetch_submodule(
        &mut self,
        parent: &Source,
        url: &str,
        commit: &str,
        path: PathBuf,
    ) -> Result<(Tree, Source), Error> {
        let source = parent.submodule(url, commit)?;
        let url = format!("{}/{}", source.remote.origin, source.remote.path());
        if self.allowed_urls.as_ref().is_some_and(|allowed| !allowed.contains(&url)) {
            return Err(Error::Refused(
                "a pull request gets only the repositories that the connected branch names".into(),
            ));
        }
        self.urls.insert(url);
        if self.bytes_left == 0 {
            return Err(too_large());
        }

        let tree = Tree::create(self.repositories.join(self.count.to_string()), commit, path).await?;
        let mut result = source.fetch_into(&tree.git_dir).await;
        // Some servers send only the commits at the tips of their branches.
        if result.is_err() && source.fetch_history_into(&tree.git_dir).await.is_ok() {
            result = tree.read(&["cat-file", "-e", commit], "").await.map(drop).or(result);
        }
        self.bytes_left = self.bytes_left.saturating_sub(tree.disk_bytes().await?);
        result.map(|()| (tree, source))
    }

    async fn fetch_lfs(&mut self, tree: &Tree, source: &Source, entries: &[Entry]) -> Result<(), Error> {
        let Some(directory) = &self.lfs_directory else { return Ok(()) };
        let pointers = lfs::pointers(tree, entries).await?;
        let bytes = pointers.iter().map(|pointer| pointer.size_bytes).fold(0, u64::saturating_add);
        let result = match self.bytes_left.checked_sub(bytes) {
            Some(left) => {
                self.bytes_left = left;
                lfs::download(source, &pointers, directory).await
            }
            None => Err(too_large()),
        };

        let Err(error) = result else { return Ok(()) };
        if self.policy.needs_lfs {
            return Err(Error::Refused(format!(
                "could not fetch the Git LFS files of {}: {error}",
                source.remote.url
            )));
        }
        self.linked.lfs_failure = Some(error.to_string());
        Ok(())
    }
}

fn too_large() -> Error {
    Error::Refused(format!("the content that the commit links to exceeds {} GiB", BYTES_MAX >> 30))
}

/// Empty if the file is missing or invalid.
async fn read_gitmodules(tree: &Tree) -> Vec<Declared> {
    let blob = format!("--blob={}:.gitmodules", tree.commit);
    let Ok(listing) = tree.read(&["config", &blob, "--no-includes", "--list", "-z"], "").await else {
        return Vec::new();
    };

    let listing = String::from_utf8_lossy(&listing);
    let mut sections: BTreeMap<&str, Declared> = BTreeMap::new();
    for (key, value) in listing.split('\0').filter_map(|setting| setting.split_once('\n')) {
        match key.rsplit_once('.') {
            Some((name, "path")) => sections.entry(name).or_default().path = value.into(),
            Some((name, "url")) => sections.entry(name).or_default().url = value.into(),
            Some((name, "update")) => sections.entry(name).or_default().is_skipped = value == "none",
            _ => {}
        }
    }
    sections.into_values().collect()
}
