//! Divides the files of a large source among layers, so that a small change replaces one small layer. Pure.
//!
//! A file's group follows from its path and the sizes in the tree, and never from an earlier release. Pictures and other
//! large files are kept apart from code, which changes more often.

use nodectl_project::file_list::ENTRY_BYTES;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::Path;

/// A smaller tree is one layer.
const DIVIDED_BYTES_MIN: u64 = 1 << 20;
/// The size that a group of code and a group of other files aim at.
const GROUP_BYTES: [u64; 2] = [128 << 10, 2 << 20];
/// The most groups of either kind. The first row that the image has room for applies.
const COUNTS_MAX: [[u64; 2]; 2] = [[32, 16], [8, 4]];
/// Half of the 127 layers that an image may have, which leaves room for later steps and for images on top of it.
const LAYERS_MAX: usize = 64;

/// The indexes of the entries in each group, in order, with the directories above them. `None` for a tree that stays whole.
///
/// `entries` has each path with its size, sorted, parents first. `layers` is the number below the new ones.
pub(crate) fn divide(entries: &[(&Path, u64)], layers: usize) -> Option<Vec<Vec<usize>>> {
    let counts_max =
        COUNTS_MAX.iter().find(|[code, other]| layers + (code + other) as usize <= LAYERS_MAX)?;
    let parents = parents(entries);
    let is_leaf = |index: &usize| parents.get(index + 1) != Some(&Some(*index));
    // The top of a site is not among its entries.
    let directory = |index: usize| parents[index].unwrap_or(entries.len());

    let mut leaves = Vec::new();
    let mut thresholds = BTreeMap::new();
    let mut kind_bytes = [0; 2];
    let mut directory_bytes = vec![[0; 2]; entries.len() + 1];
    for index in (0..entries.len()).filter(is_leaf) {
        let (path, size_bytes) = entries[index];
        let threshold = *thresholds.entry(path.extension()).or_insert_with_key(|it| code_bytes_limit(*it));
        let kind = usize::from(size_bytes >= threshold);
        kind_bytes[kind] += size_bytes + ENTRY_BYTES;
        directory_bytes[directory(index)][kind] += size_bytes + ENTRY_BYTES;
        leaves.push((index, kind));
    }
    if kind_bytes[0] + kind_bytes[1] < DIVIDED_BYTES_MIN {
        return None;
    }

    let mut groups = counts_max.map(|count| vec![Vec::new(); count as usize]);
    for (index, kind) in leaves {
        // Powers of two, so that the groups stay the same while the tree grows a little.
        let count = (kind_bytes[kind] / GROUP_BYTES[kind]).next_power_of_two().min(counts_max[kind]);
        let share_bytes = (kind_bytes[kind] / count).next_power_of_two() / 4;
        // A small directory stays together, because each layer that has a part of it slows its lookups.
        let is_small = directory_bytes[directory(index)][kind] <= share_bytes;
        let unit = entries.get(if is_small { directory(index) } else { index });
        let unit = unit.map_or(&[][..], |(path, _)| path.as_os_str().as_encoded_bytes());
        let number = u64::from(blake3::hash(unit).as_bytes()[0]) % count;
        add_with_parents(&mut groups[kind][number as usize], index, &parents);
    }
    Some(groups.into_iter().flatten().filter(|group| !group.is_empty()).collect())
}

/// The index of the nearest directory above each entry.
fn parents(entries: &[(&Path, u64)]) -> Vec<Option<usize>> {
    let bytes = |index: usize| entries[index].0.as_os_str().as_encoded_bytes();
    let contains = |directory: &[u8], path: &[u8]| {
        directory.is_empty() || (path.get(directory.len()) == Some(&b'/') && path.starts_with(directory))
    };

    let mut parents: Vec<Option<usize>> = Vec::with_capacity(entries.len());
    for index in 0..entries.len() {
        let mut parent = index.checked_sub(1);
        while let Some(other) = parent.filter(|other| !contains(bytes(*other), bytes(index))) {
            parent = parents[other];
        }
        parents.push(parent);
    }
    parents
}

/// A directory that comes before the group's last entry is above that entry too, so the group has it already.
fn add_with_parents(group: &mut Vec<usize>, index: usize, parents: &[Option<usize>]) {
    if let Some(parent) = parents[index].filter(|parent| group.last().is_none_or(|last| last < parent)) {
        add_with_parents(group, parent, parents);
    }
    group.push(index);
}

/// A file with this extension counts as code if it is smaller than the result.
fn code_bytes_limit(extension: Option<&OsStr>) -> u64 {
    let extension = extension.and_then(OsStr::to_str).unwrap_or_default();
    let media_type = mime_guess::from_ext(extension).first_raw().unwrap_or_default();
    let is_media = ["image/", "video/", "audio/", "font/"].iter().any(|start| media_type.starts_with(start));
    let is_text = media_type.starts_with("text/") || media_type.ends_with("script");
    // The type of TypeScript's extension is that of a video.
    if is_media && !matches!(extension, "ts" | "mts") {
        0
    } else if is_text {
        1 << 20
    } else {
        64 << 10
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::PathBuf;

    fn groups_of(files: &BTreeMap<PathBuf, u64>, layers: usize) -> Option<BTreeSet<Vec<(PathBuf, u64)>>> {
        let entries: Vec<(&Path, u64)> = files.iter().map(|(path, size)| (path.as_path(), *size)).collect();
        let names =
            |group: Vec<usize>| group.iter().map(|&at| (entries[at].0.into(), entries[at].1)).collect();
        Some(divide(&entries, layers)?.into_iter().map(names).collect())
    }

    #[test]
    fn a_page_is_apart_from_the_pictures() {
        let mut files = BTreeMap::from([("empty".into(), 0), ("img".into(), 0), ("index.html".into(), 900)]);
        assert_eq!(groups_of(&files, 0), None);

        files.extend((0..300).map(|number| (format!("img/{number}.jpg").into(), 50_000)));
        let groups = groups_of(&files, 0).unwrap();
        assert!(groups.contains(&vec![("empty".into(), 0), ("index.html".into(), 900)]));
        assert_eq!(groups.iter().filter(|group| group[0].0 == Path::new("img")).count(), 8);
        assert_eq!(groups_of(&files, 60), None);
    }

    #[test]
    fn a_change_replaces_one_group() {
        let mut files: BTreeMap<PathBuf, u64> =
            (0..300).map(|number| (format!("d{number}").into(), 0)).collect();
        files.extend((0..30_000).map(|number| (format!("d{}/{number}.js", number % 300).into(), 5000)));
        let before = groups_of(&files, 5).unwrap();
        assert_eq!(before.len(), 32);
        assert_eq!(BTreeMap::from_iter(before.iter().flatten().cloned()), files);

        files.insert("d7/7.js".into(), 5100);
        files.remove(Path::new("d7/307.js"));
        assert_eq!(groups_of(&files, 5).unwrap().difference(&before).count(), 1);
    }
}
