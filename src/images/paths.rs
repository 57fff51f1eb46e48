//! Validates entry paths, link targets and whiteouts in a layer. Pure.
//!
//! Whiteouts: OCI image-spec, layer.md#whiteouts.

use super::error::{Fault, refuse, shown};
use super::limits::Limits;

const WHITEOUT: &[u8] = b".wh.";
const RESERVED: &[u8] = b".wh..wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";

/// Where an entry goes. Paths are relative to the layer's root, components joined by
/// single slashes, without `.` and `..`; the root itself is the empty path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum EntryTarget {
    Root,
    /// AUFS bookkeeping (`.wh..wh.plnk`), or an entry below a deleted directory.
    Ignored,
    At {
        parent: Vec<u8>,
        name: Vec<u8>,
    },
    /// Lower layers' `parent/name` is hidden.
    Whiteout {
        parent: Vec<u8>,
        name: Vec<u8>,
    },
    /// Hides the lower layers' content of the directory `dir`.
    Opaque {
        dir: Vec<u8>,
    },
}

/// Checks and classifies an entry's path. An absolute one counts from the layer's root.
pub fn place(raw: &[u8], limits: &Limits) -> Result<EntryTarget, Fault> {
    let mut components = components(raw, limits)?;
    let Some(name) = components.pop() else { return Ok(EntryTarget::Root) };
    if components.iter().any(|c| c.starts_with(WHITEOUT)) {
        return Ok(EntryTarget::Ignored);
    }

    let parent = components.join(&b'/');
    if name == OPAQUE {
        return Ok(EntryTarget::Opaque { dir: parent });
    }
    if name.starts_with(RESERVED) {
        return Ok(EntryTarget::Ignored);
    }

    match name.strip_prefix(WHITEOUT) {
        None => Ok(EntryTarget::At { parent, name: name.to_vec() }),
        Some(b"" | b"." | b"..") => refuse!("{} is a whiteout of no name", shown(raw)),
        Some(hidden) => Ok(EntryTarget::Whiteout { parent, name: hidden.to_vec() }),
    }
}

/// Checks the target of a hard link: the path of an earlier entry, as (parent, name).
pub(crate) fn hard_link_target(raw: &[u8], limits: &Limits) -> Result<(Vec<u8>, Vec<u8>), Fault> {
    match place(raw, limits).map_err(|fault| fault.within("hard link target"))? {
        EntryTarget::At { parent, name } => Ok((parent, name)),
        EntryTarget::Root => refuse!("hard link target {} is the root", shown(raw)),
        EntryTarget::Whiteout { .. } | EntryTarget::Opaque { .. } | EntryTarget::Ignored => {
            refuse!("hard link target {} is a whiteout", shown(raw))
        }
    }
}

/// Checks that the kernel can store a symbolic link's target. It may point anywhere: the
/// container resolves it inside its own root.
pub(crate) fn check_symlink_target(target: &[u8], limits: &Limits) -> Result<(), Fault> {
    if target.is_empty() {
        refuse!("a symbolic link has no target");
    }
    if target.contains(&0) {
        refuse!("symbolic link target {} has a NUL byte", shown(target));
    }
    if target.len() > limits.max_path_bytes {
        refuse!("a symbolic link target has {} bytes; the limit is {}", target.len(), limits.max_path_bytes);
    }

    Ok(())
}

/// The components of a path, with `.`, `..` and a leading slash resolved lexically.
pub(crate) fn components<'a>(raw: &'a [u8], limits: &Limits) -> Result<Vec<&'a [u8]>, Fault> {
    if raw.contains(&0) {
        refuse!("the name {} has a NUL byte", shown(raw));
    }
    if raw.len() > limits.max_path_bytes {
        refuse!("a name has {} bytes; the limit is {}", raw.len(), limits.max_path_bytes);
    }

    let mut kept = Vec::new();
    for component in raw.split(|b| *b == b'/') {
        match component {
            b"" | b"." => continue,
            b".." if kept.is_empty() => refuse!("the name {} has a `..` that leaves the root", shown(raw)),
            b".." => drop(kept.pop()),
            long if long.len() > limits.max_name_bytes => {
                refuse!("{} has a component of {} bytes", shown(raw), long.len())
            }
            plain => kept.push(plain),
        }
    }

    if kept.len() > limits.max_path_depth {
        refuse!("{} is {} directories deep", shown(raw), kept.len());
    }

    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(result: Result<impl std::fmt::Debug, Fault>) -> String {
        match result {
            Err(Fault::Refused(reason)) => reason,
            other => panic!("not refused: {other:?}"),
        }
    }

    fn at(parent: &str, name: &str) -> EntryTarget {
        EntryTarget::At { parent: parent.into(), name: name.into() }
    }

    #[test]
    fn paths_are_classified() {
        let limits = Limits::default();
        for (raw, expected) in [
            ("./", EntryTarget::Root),
            (".", EntryTarget::Root),
            ("a", at("", "a")),
            ("./a//b/./c/", at("a/b", "c")),
            ("a/.wh.b", EntryTarget::Whiteout { parent: "a".into(), name: "b".into() }),
            ("a/.wh..b", EntryTarget::Whiteout { parent: "a".into(), name: ".b".into() }),
            (".wh..wh..opq", EntryTarget::Opaque { dir: "".into() }),
            ("a/b/.wh..wh..opq", EntryTarget::Opaque { dir: "a/b".into() }),
            (".who", at("", ".who")),
            ("..a", at("", "..a")),
            ("/etc/passwd", at("etc", "passwd")),
            ("a/../b", at("", "b")),
            ("/", EntryTarget::Root),
            (".wh..wh.plnk", EntryTarget::Ignored),
            (".wh.a/b", EntryTarget::Ignored),
        ] {
            assert_eq!(place(raw.as_bytes(), &limits).unwrap(), expected, "{raw}");
        }
    }

    #[test]
    fn odd_paths_are_refused() {
        let limits = Limits::default();
        let long = "x".repeat(256);
        let deep = "d/".repeat(300);
        for (raw, expected) in [
            ("../x", "`..`"),
            ("a\0b", "NUL"),
            (long.as_str(), "256 bytes"),
            (deep.as_str(), "300 directories deep"),
            (".wh.", "no name"),
            (".wh..", "no name"),
            (".wh...", "no name"),
        ] {
            let text = reason(place(raw.as_bytes(), &limits));
            assert!(text.contains(expected), "{raw}: {text}");
        }
    }
}
