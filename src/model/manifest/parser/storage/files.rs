//! `files = ["SOURCE:PATH[:ro]", { source, path, read_only, mode, exclude, sync }, { content, path }]` and `stored_files`.

use super::volumes::check_path;
use crate::app::files::{FileMount, FileSource};
use crate::app::secret::SECRETS_DIR;
use crate::app::{AppSpec, ProcessSpec};
use crate::ids::Digest;
use crate::manifest::parser::reader::{Field, Keys, Section};
use std::path::Path;

const FILE_KEYS: Keys = Keys {
    known: &["source", "content", "path", "read_only", "mode", "exclude", "sync"],
    later: &[],
    elsewhere: &[],
};
const FILES_MAX: usize = 64;
/// Inline content is part of the release, and so of the replicated state.
const CONTENT_BYTES_MAX: usize = 64 << 10;
const SOURCE_BYTES_MAX: usize = 1024;

pub(crate) fn read(field: &Field<'_>) -> Option<Vec<FileMount>> {
    let elements = field.elements();
    if elements.len() > FILES_MAX {
        field.fail(format_args!("has {} entries; the limit is {FILES_MAX}", elements.len()));
        return None;
    }

    let mut files: Vec<FileMount> = Vec::new();
    for element in &elements {
        let file = match element.scalar_text() {
            Some(text) => parse_short(&text)
                .map_err(|problem| element.fail(format_args!("has the invalid entry {text:?}: {problem}")))
                .ok(),
            None => element
                .section(field.inside(), "{ source = \"./app.conf\", path = \"/etc/app.conf\" }")
                .and_then(|section| read_table(&section)),
        };
        let Some(file) = file else { continue };

        if files.iter().any(|other| other.path == file.path) {
            element.fail(format_args!("has two entries at {}", file.path));
        }
        files.push(file);
    }

    Some(files)
}

/// Refuses files that collide with the process's other mounts. Those at the path of a named volume seed it.
pub(crate) fn check_against_mounts(section: &Section<'_>, spec: &ProcessSpec) {
    let Some(field) = section.get("files") else { return };
    for FileMount { path, source, sync, .. } in &spec.container.files {
        let mount = spec.mounts.iter().find(|mount| mount.path == *path);
        let is_text = matches!(source, FileSource::Content(_));
        if *sync && mount.is_none() {
            field
                .fail(format_args!("has sync = true at {path}, which needs a named volume at the same path"));
        } else if mount.is_some_and(|mount| mount.volume_name().is_none() || (is_text && !sync)) {
            field.fail(format_args!(
                "has an entry at {path}, where volumes has one too: only a directory can seed a volume, and \
                 only a named one"
            ));
        }
        if !spec.secret_files.is_empty() && (path == "/run" || Path::new(path).starts_with(SECRETS_DIR)) {
            field.fail(format_args!("has an entry at {path}, which overlaps the secrets in {SECRETS_DIR}"));
        }
    }
}

/// Reads `stored_files`, which means nothing without `files`. Call after the processes and jobs are read.
pub(crate) fn read_stored(top: &Section<'_>, spec: &AppSpec) -> Option<Digest> {
    let field = top.get("stored_files")?;
    let text = field.string("a digest", "\"sha256:…\"")?;
    let digest = Digest::new(text).ok();
    if digest.is_none() {
        field.fail(
            "must be a digest from `nodectl app export`; remove it to upload the files from their sources",
        );
    }
    digest.filter(|_| spec.file_mounts().next().is_some())
}

fn parse_short(text: &str) -> Result<FileMount, String> {
    let (source, path, read_only) = match text.split(':').collect::<Vec<_>>()[..] {
        [source, path] | [source, path, "rw"] => (source, path, false),
        [source, path, "ro"] => (source, path, true),
        _ => return Err("write SOURCE:PATH or SOURCE:PATH:ro, such as ./app.conf:/etc/app.conf:ro".into()),
    };
    check_source(source).map_err(|problem| format!("the source {problem}"))?;
    check_path(path).map_err(|problem| format!("the path {problem}"))?;

    let source = FileSource::Path(source.to_owned());
    Ok(FileMount {
        source,
        path: path.trim_end_matches('/').to_owned(),
        read_only,
        mode: None,
        exclude: Vec::new(),
        sync: false,
    })
}

fn read_table(section: &Section<'_>) -> Option<FileMount> {
    section.check_keys(&FILE_KEYS);
    let source = read_source(section);
    let read_only = section.get("read_only").and_then(|field| field.boolean()).unwrap_or(false);
    let sync = section.get("sync").and_then(|field| field.boolean()).unwrap_or(false);
    let mode = section.get("mode").and_then(|field| crate::manifest::parser::secrets::mode(&field));
    let exclude = section.get("exclude").and_then(|field| read_exclude(&field)).unwrap_or_default();

    let Some(field) = section.get("path") else {
        section.fail("an entry of files needs a path, such as \"/etc/app.conf\"".into());
        return None;
    };
    let path = field.string("a path", "\"/etc/app.conf\"")?;
    check_path(path).map_err(|problem| field.fail(problem)).ok()?;

    Some(FileMount {
        source: source?,
        path: path.trim_end_matches('/').to_owned(),
        read_only,
        mode,
        exclude,
        sync,
    })
}

fn read_exclude(field: &Field<'_>) -> Option<Vec<String>> {
    let paths = field.strings("paths", "[\"node_modules\"]")?;
    if paths.len() > FILES_MAX {
        field.fail(format_args!("has {} entries; the limit is {FILES_MAX}", paths.len()));
        return None;
    }

    let normalize = |path: &String| {
        let plain = path.trim_start_matches("./").trim_end_matches('/');
        let is_below = plain.split('/').all(|part| !matches!(part, "" | "." | ".."));
        if !is_below || check_source(plain).is_err() || plain.contains('*') {
            field.fail(format_args!("has {path:?}: write a path below the source, without patterns"));
        }
        plain.to_owned()
    };
    Some(paths.iter().map(normalize).collect())
}

fn read_source(section: &Section<'_>) -> Option<FileSource> {
    match (section.get("source"), section.get("content")) {
        (Some(field), None) => {
            let source = field.string("a path", "\"./app.conf\"")?;
            check_source(source).map_err(|problem| field.fail(problem)).ok()?;
            Some(FileSource::Path(source.to_owned()))
        }
        (None, Some(field)) => {
            let text = field.string("text", "\"debug = false\"")?;
            if text.len() > CONTENT_BYTES_MAX {
                field.fail(format_args!(
                    "has {} bytes, and the limit is {CONTENT_BYTES_MAX}: use source",
                    text.len()
                ));
            }
            Some(FileSource::Content(text.to_owned()))
        }
        _ => {
            section
                .fail("an entry of files needs either a source, such as \"./app.conf\", or content".into());
            None
        }
    }
}

fn check_source(source: &str) -> Result<(), String> {
    if source.is_empty() || source.len() > SOURCE_BYTES_MAX || source.contains(char::is_control) {
        return Err(format!(
            "must be the path of a file or directory, such as \"./app.conf\"; it is {source:?}"
        ));
    }
    Ok(())
}
