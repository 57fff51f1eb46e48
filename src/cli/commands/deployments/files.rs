//! Packs the `files` of a manifest into a reproducible tar, and uploads it.

use super::site::{ExactLengthReader, is_executable};
use crate::client::Client;
use crate::client::upload::{TransferBar, spawn_upload};
use crate::commands::images::image::watch_load;
use crate::failure::{Failure, from_status};
use crate::output::Out;
use nodectl_model::app::AppSpec;
use nodectl_model::app::files::{BYTES_MAX, ENTRIES_MAX, FileMount, FileSource};
use nodectl_model::manifest;
use nodectl_project::own_output::is_own_output;
use nodectl_proto::v1::BuildChunk;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use tar::EntryType;
use tokio_stream::StreamExt;

/// The place of a manifest's sources.
#[derive(Clone, Copy)]
pub(crate) struct Sources<'a> {
    pub dir: &'a Path,
    /// No source may lie outside `dir`. A server deploys commits that must not read its own files.
    pub is_confined: bool,
}

/// Uploads the manifest's files and returns their digest. That is empty if there is nothing to upload, or if the
/// manifest is invalid, which the server reports.
pub(crate) async fn upload(
    text: &str,
    sources: Sources<'_>,
    client: &Client,
    out: &Out,
    notes: &mut Vec<String>,
) -> anyhow::Result<String> {
    let manifest = manifest::parse("", text).ok().filter(|it| it.spec.file_mounts().next().is_some());
    let Some(manifest) = manifest else { return Ok(String::new()) };
    if manifest.spec.stored_files.is_some() {
        notes.push(
            "using the files in the cluster; remove stored_files from the manifest to upload them".into(),
        );
        return Ok(String::new());
    }

    let archive = Archive::scan(&manifest.spec, sources)?;
    let mut images = client.images().await?;
    let bar = TransferBar::new(out, Some(archive.total_bytes));
    let (chunks, sending) = spawn_upload(move |writer| archive.write(writer)).split();

    let (counting, mut name) = (bar.clone(), Some(manifest.app.to_string()));
    let chunks = chunks.map(move |data| {
        counting.sent(data.len());
        BuildChunk { data, name: name.take().unwrap_or_default(), is_files: true, ..BuildChunk::default() }
    });
    let call = async {
        let stream = images.build_static(chunks).await.map_err(from_status)?.into_inner();
        watch_load(stream, &bar).await
    };
    let result = sending.drive(call).await;
    bar.clear();

    let stored = result?;
    let image =
        stored.images.into_iter().next().ok_or_else(|| Failure::new("the node did not store the files"))?;
    Ok(image.digest)
}

#[derive(Debug, Default)]
struct Archive {
    entries: Vec<Entry>,
    total_bytes: u64,
}

#[derive(Debug)]
struct Entry {
    name: PathBuf,
    mode: u32,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Directory,
    File {
        source: PathBuf,
        bytes: u64,
    },
    Text(String),
    /// Never followed: it resolves in the container, as in a bind mount.
    Link(PathBuf),
}

impl Archive {
    fn scan(spec: &AppSpec, sources: Sources<'_>) -> Result<Self, Failure> {
        let mut archive = Self::default();
        for (name, file) in spec.file_entries() {
            let scanned = archive.add_mount(name.into(), file, sources);
            scanned.map_err(|error| Failure::new(format!("could not pack the files {file}: {error}")))?;
        }
        Ok(archive)
    }

    fn add_mount(&mut self, name: PathBuf, file: &FileMount, sources: Sources<'_>) -> io::Result<()> {
        let source = match &file.source {
            FileSource::Path(source) => locate(source, sources)?,
            FileSource::Content(text) => {
                return self.push(Entry {
                    name,
                    mode: file.mode.unwrap_or(0o644),
                    kind: Kind::Text(text.clone()),
                });
            }
        };

        let metadata = fs::metadata(&source)?;
        if !metadata.is_file() && !metadata.is_dir() {
            return Err(io::Error::other(
                "it is not a file or directory; a socket or device needs a host path",
            ));
        }
        if metadata.is_dir() && file.mode.is_some() {
            return Err(io::Error::other("it is a directory, and mode is for single files"));
        }

        let excluded: Vec<PathBuf> = file.exclude.iter().map(|path| source.join(path)).collect();
        let mut pending = vec![(name, source)];
        while let Some((name, source)) = pending.pop() {
            if excluded.contains(&source) {
                continue;
            }

            let located = |error: io::Error| io::Error::other(format!("{}: {error}", source.display()));
            let Some((mode, kind)) = inspect(&source).map_err(located)? else { continue };
            if matches!(kind, Kind::Directory) {
                let children = children(&source).map_err(located)?.into_iter().rev();
                pending.extend(children.map(|child| (name.join(&child), source.join(&child))));
            }
            self.push(Entry { name, mode: file.mode.unwrap_or(mode), kind })?;
        }
        Ok(())
    }

    fn push(&mut self, entry: Entry) -> io::Result<()> {
        self.total_bytes += match &entry.kind {
            Kind::File { bytes, .. } => *bytes,
            Kind::Text(text) => text.len() as u64,
            Kind::Directory | Kind::Link(_) => 0,
        };
        self.entries.push(entry);

        if self.total_bytes > BYTES_MAX || self.entries.len() > ENTRIES_MAX {
            return Err(io::Error::other(format!(
                "a release may have {} MiB in {ENTRIES_MAX} files; put larger content into the image, or into a \
                 volume with `nodectl volume import`",
                BYTES_MAX >> 20
            )));
        }
        Ok(())
    }

    /// Writes no owners or times, so that equal content gives an equal archive.
    fn write(&self, writer: &mut dyn Write) -> anyhow::Result<()> {
        let mut tar = tar::Builder::new(writer);
        for Entry { name, mode, kind } in &self.entries {
            let header = |kind: EntryType, size: u64| {
                let mut header = tar::Header::new_gnu();
                header.set_entry_type(kind);
                header.set_mode(*mode);
                header.set_size(size);
                header
            };

            match kind {
                Kind::Directory => {
                    tar.append_data(&mut header(EntryType::Directory, 0), name, io::empty())?
                }
                Kind::Link(target) => tar.append_link(&mut header(EntryType::Symlink, 0), name, target)?,
                Kind::Text(text) => {
                    tar.append_data(
                        &mut header(EntryType::Regular, text.len() as u64),
                        name,
                        text.as_bytes(),
                    )?;
                }
                Kind::File { source, bytes } => {
                    let file = File::open(source).map_err(|error| {
                        Failure::new(format!("could not read {}: {error}", source.display()))
                    })?;
                    let content = ExactLengthReader { file, left: *bytes, path: source };
                    tar.append_data(&mut header(EntryType::Regular, *bytes), name, content)?;
                }
            }
        }

        Ok(tar.finish()?)
    }
}

/// The source's path without links.
fn locate(source: &str, sources: Sources<'_>) -> io::Result<PathBuf> {
    let real = sources.dir.join(source).canonicalize();
    if !sources.is_confined {
        let real = real?;
        if !real.starts_with(sources.dir.join(".").canonicalize()?) {
            crate::commands::mcp::check_may_upload(&real)?;
        }
        return Ok(real);
    }

    // One message for both, so that a commit cannot learn which files the server has.
    let root = sources.dir.canonicalize()?;
    real.ok().filter(|real| real.starts_with(&root)).ok_or_else(|| {
        io::Error::other(
            "it does not exist in the manifest's directory, which the files of a commit cannot leave",
        )
    })
}

/// The mode and kind of a path; `None` for a socket, pipe or device, and for the output of this command.
fn inspect(path: &Path) -> io::Result<Option<(u32, Kind)>> {
    let metadata = fs::symlink_metadata(path)?;
    Ok(if metadata.is_dir() {
        Some((0o755, Kind::Directory))
    } else if metadata.is_symlink() {
        Some((0o777, Kind::Link(fs::read_link(path)?)))
    } else {
        let mode = if is_executable(&metadata) { 0o755 } else { 0o644 };
        let is_source = metadata.is_file() && !is_own_output(&metadata);
        is_source.then(|| (mode, Kind::File { source: path.to_owned(), bytes: metadata.len() }))
    })
}

/// The sorted names in a directory. Git's own changes with every fetch, and would make a new release each time.
fn children(directory: &Path) -> io::Result<Vec<std::ffi::OsString>> {
    let names = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.file_name()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| name != ".git");
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn pack(dir: &Path, files: &str, is_confined: bool) -> Result<Archive, String> {
        let spec = manifest::parse("", &format!("app = 'a'\n[process.web]\nfiles = [{files}]")).unwrap().spec;
        Archive::scan(&spec, Sources { dir, is_confined }).map_err(|failure| failure.to_string())
    }

    /// `app/` with a directory in it, beside a file.
    fn project() -> (tempfile::TempDir, PathBuf) {
        let top = tempfile::tempdir().unwrap();
        let app = top.path().join("app");
        fs::create_dir_all(app.join("conf/.git")).unwrap();
        fs::write(top.path().join("outside"), "private").unwrap();
        fs::write(app.join("conf/.hidden"), "12345").unwrap();
        symlink("../../outside", app.join("conf/link")).unwrap();
        (top, app)
    }

    #[test]
    fn a_directory_keeps_hidden_files_and_links_but_not_git() {
        let (_top, app) = project();
        let archive = pack(&app, "'./conf:/etc/app'", true).unwrap();

        let below_entry =
            |entry: &Entry| entry.name.iter().skip(1).collect::<PathBuf>().display().to_string();
        assert_eq!(archive.entries.iter().map(below_entry).collect::<Vec<_>>(), ["", ".hidden", "link"]);
        assert_eq!(archive.total_bytes, 5, "the link is not followed");
    }

    #[test]
    fn an_excluded_directory_is_left_out() {
        let (_top, app) = project();
        let archive = pack(&app, "{ source = '.', path = '/app', exclude = ['./conf/'] }", true).unwrap();
        assert_eq!(archive.entries.len(), 1);
    }

    #[test]
    fn equal_content_gives_an_equal_archive() {
        let written = [project(), project()].map(|(_top, app)| {
            let mut bytes: Vec<u8> = Vec::new();
            pack(&app, "'./conf:/c', { content = 'x', path = '/x' }", true)
                .unwrap()
                .write(&mut bytes)
                .unwrap();
            bytes
        });
        assert_eq!(written[0], written[1]);
    }

    #[test]
    fn only_a_local_deploy_may_leave_its_directory() {
        let (top, app) = project();
        let absolute = format!("'{}:/x'", top.path().join("outside").display());
        for files in ["'../outside:/x'", "'conf/link:/x'", &absolute] {
            assert_eq!(pack(&app, files, false).unwrap().total_bytes, 7, "{files}");
            assert!(pack(&app, files, true).unwrap_err().contains("cannot leave"), "{files}");
        }
    }

    #[test]
    fn missing_and_oversized_sources_are_named() {
        let (_top, app) = project();
        File::create(app.join("big")).unwrap().set_len(BYTES_MAX + 1).unwrap();

        assert!(pack(&app, "'./none:/x'", false).unwrap_err().contains("./none:/x: No such file"));
        assert!(
            pack(&app, "'./big:/x'", false).unwrap_err().contains("./big:/x: a release may have 256 MiB")
        );
    }
}
