//! `volumes = ["NAME:PATH", { name, path, size, read_only, shared, backup }, { tmpfs, path }, { host, path }]`.

use crate::app::backup::BackupSpec;
use crate::app::volume::{Mount, Source};
use crate::ids::ProcessName;
use crate::manifest::parser::process::Process;
use crate::manifest::parser::reader::{Field, Keys, Section};
use crate::syntax::quantity::parse_bytes;
use std::collections::BTreeMap;
use std::path::Path;

pub(crate) const VOLUME_KEYS: Keys = Keys {
    known: &["name", "path", "size", "read_only", "shared", "backup", "tmpfs", "host"],
    later: &["owner"],
    elsewhere: &[],
};
pub(crate) const VOLUMES_MAX: usize = 32;
const TMPFS_BYTES_MIN: u64 = 4096;

/// Returns the mounts, and the backup settings by volume name.
pub(in crate::manifest::parser) fn read(field: &Field<'_>) -> (Vec<Mount>, BTreeMap<String, BackupSpec>) {
    let elements = field.elements();
    if elements.len() > VOLUMES_MAX {
        field.fail(format_args!("has {} entries; the limit is {VOLUMES_MAX}", elements.len()));
        return Default::default();
    }

    let example = "{ name = \"data\", path = \"/data\" }, or \"data:/data\"";
    let (mut mounts, mut backups) = (Vec::new(), BTreeMap::new());
    for element in &elements {
        if let Some(text) = element.scalar_text() {
            if let Err(problem) = parse_short(&text).and_then(|mount| add(&mut mounts, mount)) {
                element.fail(format_args!("has the invalid entry {text:?}: {problem}"));
            }
        } else if let Some(section) = element.section(field.inside(), example)
            && let Some(mount) = one(&section)
        {
            backups.extend(super::backup::read(&section, &mount));
            if let Err(problem) = add(&mut mounts, mount) {
                section.fail(problem);
            }
        }
    }

    (mounts, backups)
}

/// Adds a mount unless it collides with another. One may be inside another.
pub(crate) fn add(mounts: &mut Vec<Mount>, mount: Mount) -> Result<(), String> {
    if mounts.iter().any(|other| other.path == mount.path) {
        return Err(format!("there are two volumes at {}", mount.path));
    }
    if let Some(name) = mount.volume()
        && mounts.iter().any(|other| other.volume() == Some(name))
    {
        return Err(format!("the volume {name:?} is mounted twice"));
    }

    mounts.push(mount);
    Ok(())
}

/// Whether one path is, or contains, the other.
pub(crate) fn overlap(a: &str, b: &str) -> bool {
    Path::new(a).starts_with(b) || Path::new(b).starts_with(a)
}

/// Docker's `NAME:PATH[:ro]` and `/HOST/PATH:PATH[:ro]`.
pub(crate) fn parse_short(text: &str) -> Result<Mount, String> {
    let (source, path, read_only) = match text.split(':').collect::<Vec<_>>()[..] {
        [source, path] | [source, path, "rw"] => (source, path, false),
        [source, path, "ro"] => (source, path, true),
        _ => return Err("write NAME:PATH or NAME:PATH:ro, such as data:/data".into()),
    };
    check_path(path).map_err(|problem| format!("the path {problem}"))?;

    let source = if source.starts_with(['/', '.', '~']) {
        host_path(source).map_err(|problem| format!("the host path {problem}"))?
    } else {
        check_name(source).map_err(|problem| format!("the volume {problem}"))?;
        Source::Volume { name: source.to_owned(), size_bytes: None, is_separate: false }
    };
    Ok(Mount { path: path.trim_end_matches('/').to_owned(), read_only, source })
}

fn host_path(path: &str) -> Result<Source, String> {
    if !path.starts_with('/') || path.contains('\0') || path.split('/').any(|part| part == "..") {
        return Err(format!("must be an absolute path on the node, without \"..\"; it is {path:?}"));
    }
    Ok(Source::Host { path: path.to_owned() })
}

fn host(section: &Section<'_>, field: &Field<'_>) -> Option<Source> {
    for other in ["name", "tmpfs", "size"].into_iter().filter_map(|key| section.get(key)) {
        other.fail("cannot be combined with \"host\"");
    }
    host_path(field.string("a path", "\"/srv/media\"")?).map_err(|problem| field.fail(problem)).ok()
}

/// The name becomes a directory name on the node.
fn check_name(name: &str) -> Result<(), String> {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if name.is_empty() || name.len() > 40 || !name.chars().all(plain) || name.starts_with('-') {
        return Err(format!("must be at most 40 characters of a-z, 0-9 and hyphens; it is {name:?}"));
    }
    Ok(())
}

fn one(section: &Section<'_>) -> Option<Mount> {
    section.check_keys(&VOLUME_KEYS);
    let (name, tmpfs) = (section.get("name"), section.get("tmpfs"));
    if let Some(field) = section.get("shared").filter(|_| name.is_none()) {
        field.fail("needs a named volume");
    }
    let source = match (&name, &tmpfs, section.get("host")) {
        (_, _, Some(field)) => host(section, &field),
        (Some(field), None, _) => volume(section, field),
        (None, Some(field), _) => {
            if let Some(size) = section.get("size") {
                size.fail("cannot be combined with \"tmpfs\", which already sets the size: remove it");
            }
            size_of(field).map(|size_bytes| Source::Tmpfs { size_bytes })
        }
        (Some(_), Some(field), _) => {
            field.fail(
                "cannot be combined with \"name\": a volume is either kept on disk, with a name, or a tmpfs",
            );
            None
        }
        (None, None, _) => {
            section.fail("a volume needs a name, such as \"data\", or tmpfs = \"64MB\"".into());
            None
        }
    };

    let Some(field) = section.get("path") else {
        section.fail("a volume needs a path, such as \"/data\"".into());
        return None;
    };

    let path = field.string("a path", "\"/data\"")?;
    if let Err(problem) = check_path(path) {
        field.fail(problem);
        return None;
    }

    let read_only = section.get("read_only").and_then(|field| field.boolean()).unwrap_or(false);
    Some(Mount { path: path.trim_end_matches('/').to_owned(), read_only, source: source? })
}

fn volume(section: &Section<'_>, field: &Field<'_>) -> Option<Source> {
    let name = field.string("a name", "\"data\"")?;
    check_name(name).map_err(|problem| field.fail(problem)).ok()?;
    let shared = section.get("shared").and_then(|field| field.boolean());
    if shared == Some(true) {
        if let Some(size) = section.get("size") {
            size.fail(
                "cannot be combined with \"shared\", since it is reserved for each instance: remove it",
            );
        }
        return Some(Source::Shared { name: name.to_owned(), owner: None });
    }

    let size_bytes = match section.get("size") {
        Some(field) => Some(size_of(&field)?),
        None => None,
    };
    Some(Source::Volume { name: name.to_owned(), size_bytes, is_separate: shared == Some(false) })
}

pub(in crate::manifest::parser) fn size_of(field: &Field<'_>) -> Option<u64> {
    let bytes = field.quantity("a size with its unit", "\"64MB\"", parse_bytes)?;
    if bytes < TMPFS_BYTES_MIN {
        field.fail("must be at least \"4KiB\"");
        return None;
    }
    Some(bytes)
}

/// Validates a mount path, rejecting those that the runtime manages.
pub(crate) fn check_path(path: &str) -> Result<(), String> {
    if !path.starts_with('/') || path.contains('\0') || path.len() > 1024 {
        return Err(format!("must be an absolute path, such as \"/data\"; it is {path:?}"));
    }

    let trimmed = path.trim_end_matches('/');
    if trimmed.is_empty() {
        return Err("cannot be \"/\": it would hide the image".into());
    }
    if trimmed.split('/').skip(1).any(|part| matches!(part, "" | "." | "..")) {
        return Err(format!("has an empty part, \".\" or \"..\"; it is {path:?}"));
    }
    if trimmed == "/etc" {
        return Err("cannot be \"/etc\", which holds files managed by the node: use a subdirectory".into());
    }
    if trimmed == "/dev/shm" {
        return Err("cannot be \"/dev/shm\": set shm_size instead".into());
    }

    for own in ["/proc", "/sys", "/dev"] {
        if trimmed == own || trimmed.starts_with(&format!("{own}/")) {
            return Err(format!("cannot be under {own}, which is reserved for the kernel; it is {path:?}"));
        }
    }

    Ok(())
}

/// Refuses a volume that several processes mount, unless each of them shares it.
pub(in crate::manifest::parser) fn check_owners(
    top: &Section<'_>,
    processes: &BTreeMap<ProcessName, Process>,
) {
    let mut owners: BTreeMap<&str, &ProcessName> = BTreeMap::new();
    for (name, process) in processes {
        for volume in process.spec.volumes() {
            if let Some(owner) = owners.insert(volume, name) {
                let key = format!("process.{name}.volumes");
                top.reader.error(process.line, &key, || {
                    format!(
                        "the volume {volume:?} of process {name} is already used by {owner}: a \
                     volume belongs to one process, unless each sets shared = true"
                    )
                });
            }
        }
    }

    for (name, process) in processes {
        let shared = process.spec.mounts.iter().filter(|mount| mount.is_shared());
        for (volume, owner) in shared.filter_map(|mount| owners.get_key_value(mount.volume_name()?)) {
            top.reader.error(process.line, &format!("process.{name}.volumes"), || {
                format!("process {name} shares the volume {volume:?}, but {owner} does not: add shared = true there")
            });
        }
    }
}
