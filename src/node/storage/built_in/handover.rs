//! Copies the files of a leaving holder to their keeper, and deletes them there in the end. `model::backup::handover`
//! has the records. Everything here blocks.

use nodectl_backup::{Error, Files, TEMPORARY};
use nodectl_model::backup::handover::DIRECTORY;
use std::collections::BTreeSet;

/// A prune may change the source during a pass. Later passes copy only the difference.
const PASSES_MAX: usize = 10;

/// Makes the keeper's directory for `holder` equal to the holder's store. The directories of the `former_holders` that
/// it keeps go beside it. Any other is a leftover, and must not replace the real one. A copy that does not fit is
/// deleted again.
pub(crate) fn copy(
    source: &dyn Files,
    keeper: &dyn Files,
    holder: &str,
    former_holders: &[String],
) -> Result<(), Error> {
    let mut parts = vec![(String::new(), format!("{DIRECTORY}/{holder}"))];
    for former in former_holders {
        let directory = format!("{DIRECTORY}/{former}");
        parts.push((directory.clone(), directory));
    }

    let copied = parts.iter().try_for_each(|(from, to)| mirror(source, from, keeper, to));
    if let Err(Error::Full { .. }) = copied {
        parts.iter().try_for_each(|(_, to)| delete_directory(keeper, to))?;
    }
    copied
}

/// Deletes the files of all former holders but those in `kept`.
pub(in crate::storage) fn sweep(keeper: &dyn Files, kept: &[String]) -> Result<(), Error> {
    for holder in keeper.children(DIRECTORY)?.1.iter().filter(|holder| !kept.contains(holder)) {
        delete_directory(keeper, &format!("{DIRECTORY}/{holder}"))?;
    }
    Ok(())
}

/// A file never changes once it has its name, so the names tell the difference.
fn mirror(source: &dyn Files, from: &str, keeper: &dyn Files, to: &str) -> Result<(), Error> {
    for _ in 0..PASSES_MAX {
        let mut wanted = files_below(source, from)?;
        wanted.retain(|path| !is_left_out(path));
        let present = files_below(keeper, to)?;
        if wanted == present {
            return Ok(());
        }

        for path in present.difference(&wanted) {
            keeper.delete(&join(to, path))?;
        }
        for path in wanted.difference(&present) {
            let Some(content) = source.get(&join(from, path), None)? else { continue };
            let target = join(to, path);
            let content = [content];
            keeper.put(&target, &content)?;
            if !keeper.holds(&target, &content)? {
                keeper.delete(&target)?;
                return Err(Error::Failed(format!("the copy of {path} differs from its original")));
            }
        }
    }
    Err(Error::Failed("the backups keep changing during their copy".into()))
}

/// A repository's path has four names, so a fifth is never that of an app or a volume.
fn is_left_out(path: &str) -> bool {
    let names: Vec<&str> = path.split('/').collect();
    let is_upload = names.last().is_some_and(|name| name.contains(TEMPORARY));
    is_upload || names.first() == Some(&DIRECTORY) || names.get(4) == Some(&"locks")
}

fn delete_directory(files: &dyn Files, directory: &str) -> Result<(), Error> {
    files_below(files, directory)?.iter().try_for_each(|path| files.delete(&join(directory, path)))
}

/// The paths of the files at any depth, relative to `root`.
fn files_below(files: &dyn Files, root: &str) -> Result<BTreeSet<String>, Error> {
    let mut paths = BTreeSet::new();
    let mut pending = vec![String::new()];
    while let Some(directory) = pending.pop() {
        let (names, directories) = files.children(&join(root, &directory))?;
        paths.extend(names.iter().map(|name| join(&directory, name)));
        pending.extend(directories.iter().map(|name| join(&directory, name)));
    }
    Ok(paths)
}

/// Either part may be empty.
fn join(directory: &str, path: &str) -> String {
    format!("{directory}/{path}").trim_matches('/').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_backup::Directory;
    use std::path::Path;
    use std::process::Command;

    fn find_files(root: &Path) -> String {
        let output =
            Command::new("sh").args(["-c", "find . -type f | sort"]).current_dir(root).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn keeper_gets_the_files_of_a_holder_and_of_its_predecessors_until_they_are_swept() {
        let source_root = tempfile::tempdir().unwrap();
        let keeper_root = tempfile::tempdir().unwrap();
        let source = Directory::new(source_root.path());
        let keeper = Directory::new(keeper_root.path());
        for path in [
            "volumes/default/locks/data.1/config",
            "volumes/default/locks/data.1/locks/01",
            "volumes/default/locks/data.1/index/02.tmp-0f",
            "former/a/volumes/default/wiki/data.1/config",
        ] {
            source.put(path, &["content".into()]).unwrap();
        }
        keeper.put("former/b/left-by-an-earlier-attempt", &["old".into()]).unwrap();
        keeper.put("volumes/own", &["own".into()]).unwrap();

        copy(&source, &keeper, "b", &["a".to_owned()]).unwrap();
        assert_eq!(
            find_files(keeper_root.path()),
            "./former/a/volumes/default/wiki/data.1/config\n./former/b/volumes/default/locks/data.1/config\n./volumes/own\n"
        );

        sweep(&keeper, &["b".to_owned()]).unwrap();
        assert_eq!(
            find_files(keeper_root.path()),
            "./former/b/volumes/default/locks/data.1/config\n./volumes/own\n"
        );
    }

    #[test]
    fn leftover_of_a_failed_copy_does_not_replace_the_real_one() {
        let source_root = tempfile::tempdir().unwrap();
        let keeper_root = tempfile::tempdir().unwrap();
        let source = Directory::new(source_root.path());
        let keeper = Directory::new(keeper_root.path());
        source.put("former/a/partial", &["part".into()]).unwrap();
        keeper.put("former/a/whole", &["content".into()]).unwrap();

        copy(&source, &keeper, "b", &[]).unwrap();
        assert_eq!(find_files(keeper_root.path()), "./former/a/whole\n");
    }
}
