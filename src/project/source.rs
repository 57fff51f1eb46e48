//! The client's half of a build: selects the files of a source directory and packs them.

use super::build_access;
use super::file_list::{self, Body, Header, KnownFiles};
use super::git_config;
use super::git_ignore::GitIgnore;
use super::hash_cache::{HashCache, Stamp};
use super::ignore::Ignore;
pub use super::languages::recognizes as suits_buildpack;
use super::listing::{self, Listing};
use super::own_output::is_own_output;
use nodectl_model::syntax::text;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

/// The top of a commit that a server has checked out. No repository around it belongs to the source.
pub const ROOT_VARIABLE: &str = "NODECTL_SOURCE_ROOT";
/// For a build context and for a static site.
pub const UPLOAD_BYTES_MAX: u64 = 4 << 30;
/// An image's paths have at most 256 components, and a static site lies in a directory of the image.
const DEPTH_MAX: usize = 255;
const TEXT_BYTES_MAX: u64 = 1 << 20;
/// The differences between checkouts under the usual umasks (022, 002 and 000), and in a group's shared directory.
const CHECKOUT_BITS: u32 = 0o2022;

/// The files to upload.
pub struct Context {
    root: PathBuf,
    entries: Vec<(PathBuf, Metadata)>,
    /// Those that [`Context::content_hashes`] has computed, by the position of their entries.
    file_hashes: OnceLock<Vec<Option<file_list::Hash>>>,
    pub size_bytes: u64,
    /// A reason why it may have other files than the user expects.
    pub warning: Option<String>,
}

/// The result of [`Context::content_hashes`].
#[derive(Clone, Copy, Debug)]
pub struct ContentHashes {
    /// Leaves out the permissions that depend on the machine which made the checkout.
    pub portable: blake3::Hash,
    pub exact: blake3::Hash,
}

pub fn check_context_size(size_bytes: u64) -> io::Result<()> {
    if size_bytes > UPLOAD_BYTES_MAX {
        return Err(io::Error::other(
            "the build context is larger than 4 GiB; exclude files in .dockerignore",
        ));
    }
    Ok(())
}

pub fn check_site_size(size_bytes: u64) -> io::Result<()> {
    if size_bytes > UPLOAD_BYTES_MAX {
        return Err(io::Error::other(
            "the site is larger than 4 GiB; move large files out of its directory, or list them in .gitignore",
        ));
    }
    Ok(())
}

/// Refuses a relative path that is nested too deeply for an image. The time to unpack a tree grows with the cube of
/// its depth, so this must not wait for the image store's check.
pub fn check_depth(path: &Path) -> io::Result<()> {
    if path.iter().nth(DEPTH_MAX).is_some() {
        let start: PathBuf = path.iter().take(3).collect();
        return Err(io::Error::other(format!(
            "{}/... is nested more than {DEPTH_MAX} levels deep; remove it from the source",
            start.display()
        )));
    }
    Ok(())
}

/// Returns the name of the directory's Dockerfile.
pub fn find_dockerfile(directory: &Path) -> Option<&'static str> {
    ["Dockerfile", "dockerfile", "Containerfile"].into_iter().find(|name| directory.join(name).is_file())
}

/// The top of the repository that a manifest's `directory` is in. Without version control, it is the working directory
/// if the path leads down from there.
pub fn repository_root(directory: &Path) -> io::Result<PathBuf> {
    if let Some(root) = std::env::var_os(ROOT_VARIABLE) {
        return Ok(root.into());
    }

    let absolute = directory.canonicalize().map_err(at(directory))?;
    let is_top = |path: &&Path| path.join(".git").exists() || path.join(".hg").exists();
    let is_below = directory.components().all(|it| matches!(it, Component::Normal(_) | Component::CurDir));
    let otherwise = if is_below { Path::new(".") } else { directory };
    Ok(absolute.ancestors().find(is_top).unwrap_or(otherwise).to_owned())
}

/// Joins a path that the source itself names. It may not lead outside `root`, even through a link.
///
/// The result has no links below `root`, because one that passes through another directory could
/// lead elsewhere by the time it is used.
pub fn confine(root: &Path, relative: impl AsRef<Path>) -> io::Result<PathBuf> {
    let path = root.join(relative);
    let resolved = path.canonicalize().map_err(at(&path))?;
    let Ok(inside) = resolved.strip_prefix(root.canonicalize()?) else {
        return Err(io::Error::other(format!("{} leads outside the source directory", path.display())));
    };
    Ok(root.join(inside).components().collect())
}

/// Reads a text file with [`text::decode`].
pub fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(at(path))?;
    if bytes.len() as u64 > TEXT_BYTES_MAX {
        return Err(io::Error::other(format!("{} is larger than 1 MiB", path.display())));
    }

    Ok(text::decode(&bytes))
}

impl Context {
    /// Applies `DOCKERFILE.dockerignore` if it exists, and otherwise the ignore file of the context.
    pub fn for_dockerfile(root: &Path, dockerfile: &Path) -> io::Result<Self> {
        let candidates = [
            dockerfile.with_added_extension("dockerignore"),
            root.join(".dockerignore"),
            root.join(".containerignore"),
        ];
        let used = candidates.iter().find(|file| file.is_file());
        let rules = used.map(|file| read_rules(root, file, Ignore::parse)).transpose()?;
        let mut context = Self::scan(root, &rules.unwrap_or_default(), None)?;

        let beside = dockerfile.with_file_name(".dockerignore");
        if dockerfile.is_file()
            && beside.is_file()
            && used != Some(&candidates[0])
            && !is_same_file(&beside, &candidates[1])
        {
            context.warning = Some(format!(
                "warning: {} is not used, because it is not at the top of the build context; to use it, rename it to \
                 {}, with paths from that top",
                beside.display(),
                candidates[0].display()
            ));
        }
        Ok(context)
    }

    /// Leaves out version control data and the matches of `.slugignore`. A working directory also
    /// loses the files that Git ignores; a clean checkout has only files that were committed.
    pub fn for_buildpack(root: &Path, is_checkout: bool) -> io::Result<Self> {
        let mut rules = Ignore::default();
        let slugignore = root.join(".slugignore");
        if slugignore.is_file() {
            rules.extend(read_rules(root, &slugignore, Ignore::parse_unanchored)?);
        }
        rules.extend(Ignore::parse_unanchored(".git\n.hg").expect("constant patterns"));

        let git = (!is_checkout).then(|| GitIgnore::for_source(root)).transpose()?;
        let mut context = Self::scan(root, &rules, git)?;
        if root.join(".dockerignore").is_file() && !slugignore.is_file() && find_dockerfile(root).is_none() {
            let warning =
                "warning: .dockerignore is not used, because buildpacks build the app; use .slugignore";
            context.warning.get_or_insert_with(|| warning.to_owned());
        }
        Ok(context)
    }

    fn scan(root: &Path, rules: &Ignore, mut git: Option<GitIgnore>) -> io::Result<Self> {
        let mut context = Self {
            root: root.to_owned(),
            entries: Vec::new(),
            file_hashes: OnceLock::new(),
            size_bytes: 0,
            warning: None,
        };
        let mut pending = vec![PathBuf::new()];
        while let Some(directory) = pending.pop() {
            let host = root.join(&directory);
            let entries = match fs::read_dir(&host) {
                // An excluded directory, such as the data of a local database, need not be readable.
                Err(_) if rules.excludes(&directory) => continue,
                entries => entries.map_err(at(&host))?,
            };

            if let Some(git) = &mut git {
                git.enter(&directory)?;
            }

            for entry in entries {
                let entry = entry?;
                let (path, kind) = (directory.join(entry.file_name()), entry.file_type()?);
                let is_included = !rules.excludes_entry(&path, kind.is_dir())
                    && !git.as_ref().is_some_and(|git| git.excludes(&path, kind.is_dir()));
                if kind.is_dir() && (is_included || rules.may_include_below(&path)) {
                    pending.push(path.clone());
                }

                if is_included && (kind.is_dir() || kind.is_file() || kind.is_symlink()) {
                    check_depth(&path)?;
                    let metadata = entry.metadata().map_err(|error| at(&entry.path())(error))?;
                    if is_own_output(&metadata) {
                        continue;
                    }
                    context.size_bytes += if kind.is_file() { metadata.len() } else { 0 };
                    context.entries.push((path, metadata));
                    check_context_size(context.size_bytes)?;
                }
            }
        }

        Ok(Self { warning: git.and_then(|git| git.warning), ..context })
    }

    /// The first variable of an env file that gives the build access to data or services: `DATABASE_URL in .env`.
    pub fn find_access(&self) -> io::Result<Option<String>> {
        for (path, metadata) in &self.entries {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if metadata.is_file() && metadata.len() <= TEXT_BYTES_MAX && build_access::is_env_file(&name) {
                let text = read_text(&self.root.join(path))?;
                if let Some(variable) = build_access::in_env_file(&text) {
                    return Ok(Some(format!("{variable} in {}", path.display())));
                }
            }
        }
        Ok(None)
    }

    /// The env files that Git ignores, by their relative paths. `git push` would not send them.
    pub fn ignored_env_files(&self) -> io::Result<Vec<String>> {
        let is_env_file =
            |path: &Path| build_access::is_env_file(&path.file_name().unwrap_or_default().to_string_lossy());
        let files = self.entries.iter().filter(|(path, metadata)| metadata.is_file() && is_env_file(path));
        let files: Vec<&PathBuf> = files.map(|(path, _)| path).collect();
        if files.is_empty() {
            return Ok(Vec::new());
        }

        let mut git = GitIgnore::for_source(&self.root)?;
        let mut ignored = Vec::new();
        // Those in a directory such as `node_modules` are not the user's own.
        for path in files.into_iter().filter(|path| !path.ancestors().skip(1).any(listing::is_skipped)) {
            git.enter(path.parent().unwrap_or(Path::new("")))?;
            if git.excludes(path, false) {
                ignored.push(path.to_string_lossy().into_owned());
            }
        }
        Ok(ignored)
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The files as the plan of a build sees them.
    pub fn listing(&self) -> Listing<'_> {
        let files = self
            .entries
            .iter()
            .filter(|(path, metadata)| !metadata.is_dir() && !path.ancestors().any(listing::is_skipped));
        Listing::of_files(&self.root, files.map(|(path, _)| path.clone()).collect())
    }

    /// Hashes the names, modes and contents of the files, but not their times or owners, nor `.git`, which
    /// differs between clones.
    pub fn content_hashes(&self) -> io::Result<ContentHashes> {
        let keys: Vec<Vec<u8>> = self.entries.iter().map(|(name, _)| order_key(name)).collect();
        let is_history = |key: &[u8]| key.split(|byte| *byte == 0).any(|part| part == b".git");
        let mut positions: Vec<usize> = (0..keys.len()).filter(|&at| !is_history(&keys[at])).collect();
        positions.sort_by_key(|&at| &keys[at]);

        let mut portable = blake3::Hasher::new();
        let mut exact = blake3::Hasher::new();
        let mut cache = HashCache::of_user(&self.root, self.entries.len());
        let mut file_hashes = vec![None; self.entries.len()];
        for position in positions {
            let (name, metadata) = &self.entries[position];
            let path = || self.root.join(name);
            let content = if metadata.is_symlink() {
                fs::read_link(path()).map(|target| blake3::hash(target.as_os_str().as_encoded_bytes()).into())
            } else if metadata.is_file() {
                cache.hash(Stamp::of(metadata), path)
            } else {
                Ok(blake3::hash(b"").into())
            };
            let content: file_list::Hash = content.map_err(|error| at(&path())(error))?;
            file_hashes[position] = Some(content);

            let mode = metadata.mode();
            let ignored_bits = if metadata.is_symlink() { 0o777 } else { CHECKOUT_BITS };
            for (hasher, mode) in [(&mut portable, mode & !ignored_bits), (&mut exact, mode)] {
                hasher.update(name.as_os_str().as_encoded_bytes()).update(&[0]);
                hasher.update(&mode.to_le_bytes()).update(&content);
            }
        }

        cache.save();
        self.file_hashes.get_or_init(|| file_hashes);
        Ok(ContentHashes { portable: portable.finalize(), exact: exact.finalize() })
    }

    pub fn is_worth_listing(&self) -> bool {
        file_list::is_worthwhile(self.size_bytes, self.entries.len())
    }

    /// Writes the [`file_list`].
    pub fn write_list(&self, known: &KnownFiles, output: &mut dyn Write) -> io::Result<()> {
        let cache = || HashCache::of_user(&self.root, self.entries.len());
        let mut opened = None;
        // A directory is scanned after it is listed, so parents come first.
        for (position, (name, metadata)) in self.entries.iter().enumerate() {
            let path = self.root.join(name);
            let computed = self.file_hashes.get().and_then(|hashes| hashes[position]);
            let replacement = self.replacement(name, metadata)?;
            let body = if let Some(content) = &replacement {
                Ok(Body::Content(content.len() as u64))
            } else if metadata.is_symlink() {
                fs::read_link(&path).map(Body::Link)
            } else if metadata.is_dir() {
                Ok(Body::Directory)
            } else {
                let look_up = || opened.get_or_insert_with(cache).hash(Stamp::of(metadata), || path.clone());
                known.body(metadata.len(), || computed.map_or_else(look_up, Ok))
            };

            let body = body.map_err(at(&path))?;
            let header = Header {
                path: name.clone(),
                mode: metadata.mode() & 0o7777,
                modified: metadata.mtime(),
                body,
            };
            match &replacement {
                Some(content) => header.write_from(|| Ok(content.as_bytes()), output)?,
                None => header.write(&path, output).map_err(at(&path))?,
            }
        }

        if let Some(cache) = opened {
            cache.save();
        }
        file_list::write_end(output)
    }

    /// Writes a tar archive. Symbolic links are stored, never followed.
    pub fn write_tar(&self, output: &mut dyn Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(output);
        for (name, metadata) in &self.entries {
            let path = self.root.join(name);
            let mut header = tar::Header::new_gnu();
            header.set_metadata(metadata);
            header.set_mode(metadata.mode() & 0o7777);

            if let Some(content) = self.replacement(name, metadata)? {
                header.set_size(content.len() as u64);
                archive.append_data(&mut header, name, content.as_bytes())?;
            } else if metadata.is_symlink() {
                archive.append_link(&mut header, name, fs::read_link(&path)?)?;
            } else if metadata.is_dir() {
                archive.append_data(&mut header, name, io::empty())?;
            } else {
                let mut content = File::open(&path).map_err(at(&path))?.take(metadata.len());
                archive.append_data(&mut header, name, &mut content)?;
                if content.limit() > 0 {
                    return Err(io::Error::other(format!("{} changed during the upload", path.display())));
                }
            }
        }

        archive.finish()
    }

    /// The content to upload in place of an entry's own.
    fn replacement(&self, name: &Path, metadata: &Metadata) -> io::Result<Option<String>> {
        if !metadata.is_file() || !git_config::is_config(name) {
            return Ok(None);
        }
        Ok(Some(git_config::without_credentials(&read_text(&self.root.join(name))?)))
    }
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

fn read_rules(root: &Path, file: &Path, parse: fn(&str) -> Result<Ignore, String>) -> io::Result<Ignore> {
    let resolved =
        if file.is_symlink() { confine(root, std::path::absolute(file)?)? } else { file.to_owned() };
    parse(&read_text(&resolved)?).map_err(|problem| io::Error::other(format!("{}:{problem}", file.display())))
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("could not read {}: {error}", path.display()))
}

/// Sorts as the relative path does, parents first, but compares many times faster.
pub fn order_key(path: &Path) -> Vec<u8> {
    let mut key = path.as_os_str().as_encoded_bytes().to_vec();
    for byte in &mut key {
        if *byte == b'/' {
            *byte = 0;
        }
    }
    key
}

/// Removes `.`, `..` and the leading slash without reading the disk. `..` stops at the root.
pub fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => _ = normal.pop(),
            _ => {}
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confined_path_does_not_depend_on_links_outside_the_source() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("source");
        fs::create_dir_all(root.join("web")).unwrap();
        std::os::unix::fs::symlink(root.join("web"), parent.path().join("link")).unwrap();
        assert_eq!(confine(&root, "../link").unwrap(), root.join("web"));
        assert_eq!(confine(&root, ".").unwrap(), root);
        assert!(confine(&root, "..").is_err());
    }

    #[test]
    fn the_nearest_repository_bounds_a_source() {
        let parent = tempfile::tempdir().unwrap();
        let parent = parent.path().canonicalize().unwrap();
        let app = parent.join("shop/apps/api");
        fs::create_dir_all(&app).unwrap();
        fs::create_dir(parent.join(".git")).unwrap();
        fs::write(parent.join("shop/.git"), "gitdir: elsewhere").unwrap();
        assert_eq!(repository_root(&app).unwrap(), parent.join("shop"));
    }

    #[test]
    fn an_ignore_file_beside_a_dockerfile_below_the_top_is_named() {
        let root = tempfile::tempdir().unwrap();
        let warning = |file| Context::for_dockerfile(root.path(), &root.path().join(file)).unwrap().warning;
        fs::create_dir(root.path().join("api")).unwrap();
        for file in [
            "Dockerfile",
            "api/Dockerfile",
            "api/own.Dockerfile",
            ".dockerignore",
            "api/.dockerignore",
            "api/own.Dockerfile.dockerignore",
        ] {
            fs::write(root.path().join(file), ".env").unwrap();
        }

        assert!(warning("api/Dockerfile").unwrap().contains("api/.dockerignore is not used"));
        assert_eq!(warning("api/own.Dockerfile"), None);
        assert_eq!(warning("Dockerfile"), None);

        fs::remove_file(root.path().join("Dockerfile")).unwrap();
        assert!(Context::for_buildpack(root.path(), true).unwrap().warning.unwrap().contains(".slugignore"));
    }

    #[test]
    fn a_source_that_is_too_deep_is_refused_unless_that_part_is_ignored() {
        let root = tempfile::tempdir().unwrap();
        let scan = || Context::for_dockerfile(root.path(), &root.path().join("Dockerfile"));
        fs::create_dir_all(root.path().join("d/".repeat(255))).unwrap();
        assert_eq!(scan().unwrap().entries.len(), 255);

        fs::create_dir(root.path().join("d/".repeat(256))).unwrap();
        let error = scan().err().unwrap().to_string();
        assert_eq!(error, "d/d/d/... is nested more than 255 levels deep; remove it from the source");

        fs::write(root.path().join(".dockerignore"), "d").unwrap();
        assert_eq!(scan().unwrap().entries.len(), 1);
    }

    #[test]
    fn dockerfile_upload_names_ignored_env_files_and_has_no_git_credential() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("lib/.git")).unwrap();
        for (name, text) in [
            (".gitignore", ".env.local"),
            (".env", "A=1"),
            (".env.local", "B=1"),
            ("lib/.git/config", "[remote \"origin\"]\nurl = https://hush@git.test/lib"),
        ] {
            fs::write(root.path().join(name), text).unwrap();
        }

        let context = Context::for_dockerfile(root.path(), &root.path().join("Dockerfile")).unwrap();
        assert_eq!(context.ignored_env_files().unwrap(), [".env.local"]);

        let mut archive = Vec::new();
        context.write_tar(&mut archive).unwrap();
        let mut list = Vec::new();
        context.write_list(&KnownFiles::default(), &mut list).unwrap();
        for upload in [archive, list] {
            let text = String::from_utf8_lossy(&upload);
            assert!(text.contains("url = https://git.test/lib") && !text.contains("hush"));
        }
    }

    #[test]
    fn a_buildpack_upload_follows_nested_gitignore_files() {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in [
            (".gitignore", "*.log\nbuild/\n"),
            (".slugignore", "web/notes.md\n"),
            ("web/.gitignore", "/.env\nnode_modules\n!keep.log\n!notes.md\n"),
            (".env", ""),
            ("a.log", ""),
            ("bin/build", ""),
            ("web/.env", ""),
            ("web/build/out.js", ""),
            ("web/keep.log", ""),
            ("web/node_modules/x/index.js", ""),
            ("web/notes.md", ""),
            ("web/src/.env", ""),
        ] {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        let context = Context::for_buildpack(root.path(), false).unwrap();
        let files = context.entries.iter().filter(|(_, metadata)| metadata.is_file());
        let mut files: Vec<&str> = files.map(|(path, _)| path.to_str().unwrap()).collect();
        files.retain(|path| !path.ends_with("ignore"));
        files.sort_unstable();
        assert_eq!(files, [".env", "bin/build", "web/keep.log", "web/src/.env"]);
    }
}
