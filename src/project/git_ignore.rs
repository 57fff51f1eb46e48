//! Decides which files of a working directory Git ignores.
//!
//! The rules come from the `.gitignore` files in and above the directory, from `info/exclude` and from
//! the user's global file. A tracked file is never ignored. Only the `git` program knows which files are
//! tracked; without it, the rules alone decide.

use super::source::read_text;
use ::ignore::gitignore::{Gitignore, GitignoreBuilder, Glob, gitconfig_excludes_path};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const INDEX: &str = "index.html";
/// A name that only a rule for all entries of a directory matches, such as `dist/*`.
const ANY_NAME: &str = "nodectl-probe";

/// The ignore rules of one directory tree. Call [`Self::enter`] for each directory before asking
/// about its entries.
#[derive(Debug)]
pub struct GitIgnore {
    /// Absolute and free of links, like all paths here.
    root: PathBuf,
    /// Rules from outside `root`, in rising order of precedence.
    outer: Vec<Gitignore>,
    /// Rules of the entered directories, parents first.
    inner: Vec<Gitignore>,
    entered: BTreeSet<PathBuf>,
    /// Tracked files and their parent directories.
    tracked: BTreeSet<PathBuf>,
    /// Patterns that are not applied.
    waived: BTreeSet<String>,
    ignores_case: bool,
    /// Set if Git could not list the tracked files.
    pub warning: Option<String>,
}

impl GitIgnore {
    /// The rules for the source of a build. If the directory is itself ignored, as build output is,
    /// only the `.gitignore` files inside it apply.
    pub fn for_source(root: &Path) -> io::Result<Self> {
        let mut rules = Self::load(root, BTreeSet::new())?;
        if rules.tracked.is_empty() && rules.is_ignored_from_outside(ANY_NAME) {
            rules.outer.clear();
        }
        Ok(rules)
    }

    /// As [`Self::for_source`], but a pattern that would exclude `index.html` is not applied: it
    /// matches generated files that are the site.
    pub fn for_site(root: &Path) -> io::Result<Self> {
        let mut waived = BTreeSet::new();
        loop {
            let mut rules = Self::load(root, waived)?;
            if !rules.excludes(Path::new(INDEX), false) {
                return Ok(rules);
            }
            if rules.is_ignored_from_outside(ANY_NAME) {
                rules.outer.clear();
            }

            let pattern = rules.ignoring_rule(&rules.root.join(INDEX), false).map(Glob::original);
            match pattern.map(str::to_owned) {
                Some(pattern) if !rules.waived.contains(&pattern) => {
                    waived = rules.waived;
                    waived.insert(pattern);
                }
                _ => return Ok(rules),
            }
        }
    }

    /// Whether Git tracks any file in the directory.
    pub fn has_tracked_files(&self) -> bool {
        !self.tracked.is_empty()
    }

    /// Reads the rules of a directory, which is relative to the root, and of its parents.
    pub fn enter(&mut self, directory: &Path) -> io::Result<()> {
        if self.entered.contains(directory) {
            return Ok(());
        }
        if let Some(parent) = directory.parent() {
            self.enter(parent)?;
        }
        self.entered.insert(directory.to_owned());

        let host = self.root.join(directory);
        // A submodule or another nested repository has an index of its own.
        if directory.parent().is_some() && host.join(".git").exists() {
            self.read_index(&host);
            let excludes = self.read_rules(&host, &exclude_file(&host))?;
            self.inner.extend(excludes);
        }

        let rules = self.read_rules(&host, &host.join(".gitignore"))?;
        self.inner.extend(rules);
        Ok(())
    }

    /// Whether a path relative to the root is ignored, by its own name or by that of a parent.
    pub fn excludes(&self, path: &Path, is_directory: bool) -> bool {
        let mut names = path.ancestors().filter(|name| name.parent().is_some());
        !self.tracked.contains(&self.root.join(path))
            && names
                .any(|name| self.ignoring_rule(&self.root.join(name), is_directory || name != path).is_some())
    }

    fn load(root: &Path, waived: BTreeSet<String>) -> io::Result<Self> {
        let root = root.canonicalize()?;
        let mut rules = Self {
            root: root.clone(),
            outer: Vec::new(),
            inner: Vec::new(),
            entered: BTreeSet::new(),
            tracked: BTreeSet::new(),
            waived,
            ignores_case: false,
            warning: None,
        };

        if let Some(top) = root.ancestors().find(|directory| directory.join(".git").exists()) {
            rules.read_repository(top)?;
        }
        rules.enter(Path::new(""))?;
        Ok(rules)
    }

    fn read_repository(&mut self, top: &Path) -> io::Result<()> {
        let root = self.root.clone();
        self.read_index(&root);
        self.ignores_case =
            git(top, &["config", "--bool", "core.ignoreCase"]).is_ok_and(|set| set == b"true\n");

        let global =
            git_path(top, &["config", "--path", "core.excludesFile"]).or_else(gitconfig_excludes_path);
        let mut files: Vec<_> =
            global.into_iter().chain([exclude_file(top)]).map(|file| (top, file)).collect();
        let parents: Vec<_> = root.ancestors().skip(1).take_while(|parent| parent.starts_with(top)).collect();
        files.extend(parents.iter().rev().map(|parent| (*parent, parent.join(".gitignore"))));
        for (base, file) in files {
            let rules = self.read_rules(base, &file)?;
            self.outer.extend(rules);
        }

        let mut below_top = root.ancestors().take_while(|directory| *directory != top);
        if below_top.any(|directory| self.ignoring_rule(directory, true).is_some()) {
            self.outer.clear();
        }
        Ok(())
    }

    fn read_index(&mut self, directory: &Path) {
        let listing = git(directory, &["ls-files", "-z"]).unwrap_or_else(|error| {
            self.warning = Some(format!(
                "warning: committed files that match a .gitignore are left out, because git failed: {error}"
            ));
            Vec::new()
        });

        for name in listing.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
            let names = Path::new(OsStr::from_bytes(name)).ancestors();
            self.tracked.extend(names.map(|name| directory.join(name)));
        }
    }

    /// Reads a file whose patterns are relative to `base`; `None` if it does not exist.
    fn read_rules(&self, base: &Path, file: &Path) -> io::Result<Option<Gitignore>> {
        if !file.is_file() {
            return Ok(None);
        }

        let mut builder = GitignoreBuilder::new(base);
        builder.case_insensitive(self.ignores_case).map_err(io::Error::other)?;
        for line in read_text(file)?.lines().map(escape_braces) {
            if !self.waived.contains(line.trim_end()) {
                // In Git, an invalid pattern matches nothing.
                let _ = builder.add_line(None, &line);
            }
        }

        let invalid = |error| io::Error::other(format!("{}: {error}", file.display()));
        builder.build().map(Some).map_err(invalid)
    }

    fn ignoring_rule(&self, path: &Path, is_directory: bool) -> Option<&Glob> {
        last_match(self.outer.iter().chain(&self.inner), path, is_directory)
    }

    fn is_ignored_from_outside(&self, name: &str) -> bool {
        last_match(self.outer.iter(), &self.root.join(name), false).is_some()
    }
}

/// The pattern that ignores `path`, unless a later one includes it again.
fn last_match<'a>(
    files: impl DoubleEndedIterator<Item = &'a Gitignore>,
    path: &Path,
    is_directory: bool,
) -> Option<&'a Glob> {
    let last = files.rev().find_map(|rules| {
        path.strip_prefix(rules.path()).ok().filter(|relative| relative.parent().is_some())?;
        rules.matched(path, is_directory).inner().copied()
    });
    last.filter(|glob| !glob.is_whitelist())
}

/// The library reads `{a,b}` as alternatives; Git does not.
fn escape_braces(line: &str) -> String {
    let (mut escaped, mut is_quoted) = (String::new(), false);
    for character in line.chars() {
        if matches!(character, '{' | '}') && !is_quoted {
            escaped.push('\\');
        }
        escaped.push(character);
        is_quoted = character == '\\' && !is_quoted;
    }
    escaped
}

/// In a linked work tree or a submodule, `.git` is a file that points elsewhere.
fn exclude_file(top: &Path) -> PathBuf {
    git_path(top, &["rev-parse", "--git-path", "info/exclude"])
        .unwrap_or_else(|| top.join(".git/info/exclude"))
}

fn git_path(directory: &Path, arguments: &[&str]) -> Option<PathBuf> {
    Some(directory.join(OsStr::from_bytes(git(directory, arguments).ok()?.trim_ascii_end())))
}

fn git(directory: &Path, arguments: &[&str]) -> io::Result<Vec<u8>> {
    let mut command = Command::new("git");
    // Inside a Git hook, these point at the hook's own repository.
    command.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    command.args(["-c", "core.fsmonitor=false"]).args(arguments);

    let output = command.current_dir(directory).stdin(Stdio::null()).output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(message.lines().next().unwrap_or_default()));
    }
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// Runs `script` in a new repository and returns those of `names` that the site in `site` keeps.
    fn kept(script: &str, site: &str, names: &str) -> String {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join(site)).unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("git init -q; {script}")]).current_dir(top.path());
        assert!(shell.status().unwrap().success(), "{script}");

        let mut rules = GitIgnore::for_site(&top.path().join(site)).unwrap();
        let is_kept = |name: &&str| {
            rules.enter(Path::new(name).parent().unwrap()).unwrap();
            !rules.excludes(Path::new(name), false)
        };
        names.split(' ').filter(is_kept).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn rules_of_parents_and_of_the_repository_apply() {
        if !crate::skipped::has_programs(&["git"]) {
            return;
        }
        let script = "printf '*.key\\n/a/web/b\\n/c\\n{d,e}\\n[\\n' >.gitignore; echo '!ok.key' >a/.gitignore
            mkdir -p .git/info; echo f >.git/info/exclude; echo g >global; git config core.excludesFile $PWD/global";
        assert_eq!(kept(script, "a/web", "x.key ok.key b/x c d {d,e} f g"), "ok.key c d");
    }

    #[test]
    fn tracked_files_are_kept_even_in_a_nested_repository() {
        if !crate::skipped::has_programs(&["git"]) {
            return;
        }
        let script = "mkdir lib sub; touch lib/old sub/a.log; git add lib; printf 'lib/\\n*.log' >.gitignore
            cd sub; git init -q; git add a.log";
        assert_eq!(kept(script, ".", "lib/old lib/new sub/a.log sub/b.log"), "lib/old sub/a.log");
    }

    #[test]
    fn an_ignored_directory_is_still_a_site() {
        if !crate::skipped::has_programs(&["git"]) {
            return;
        }
        for rule in ["dist", "/out/", "out/dist/*", "out/**"] {
            let script = format!("printf '{rule}\\n*.js' >.gitignore; echo secret >out/dist/.gitignore");
            assert_eq!(kept(&script, "out/dist", "index.html a/b.js secret"), "index.html a/b.js", "{rule}");
        }
        assert_eq!(kept("echo '*' >dist/.gitignore", "dist", "index.html a/b.js"), "index.html a/b.js");
    }

    #[test]
    fn a_generated_index_waives_only_its_own_pattern() {
        if !crate::skipped::has_programs(&["git"]) {
            return;
        }
        let script = "printf 'draft.html\\n*.html \\nlogin.json' >.gitignore";
        assert_eq!(kept(script, ".", "index.html a.html draft.html login.json"), "index.html a.html");
    }
}
