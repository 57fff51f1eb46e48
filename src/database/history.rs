//! The timeline history files in `pg_wal`.
//!
//! Postgres promotes to the first number above its timeline that has no history file. The leader assigns the
//! numbers, so the skipped ones get empty files. Those stay, because a standby fetches every number in between.

use crate::layout::{remove, replace_file, sync_dir};
use crate::{Error, file_error};
use nodectl_model::database::protocol::{Fork, Lsn};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Keeps a report small. The roles record fewer.
const FORKS_MAX: usize = 200;

/// The timelines that lead to `timeline`, oldest first.
pub(crate) fn read(wal: &Path, timeline: u32) -> Result<Vec<Fork>, Error> {
    let mut forks = parse(&text(wal, timeline)?, timeline);
    Ok(forks.split_off(forks.len().saturating_sub(FORKS_MAX)))
}

/// The highest timeline that has a file; 1 if there is none.
pub(crate) fn newest(wal: &Path) -> Result<u32, Error> {
    Ok(list(wal)?.last().copied().unwrap_or(1))
}

/// Makes the next promotion from `current` choose `wanted`, and lets standbys follow from any earlier timeline.
pub(crate) fn prepare_promotion(wal: &Path, current: u32, wanted: u32) -> Result<(), Error> {
    let own = text(wal, current)?;
    let lines: Vec<(u32, &str)> = own.lines().filter_map(|line| Some((entry(line)?.0, line))).collect();

    // A clone has only the file of its own timeline. That of an ancestor is a prefix of it.
    for timeline in (2..wanted).filter(|&timeline| !path(wal, timeline).exists()) {
        let ancestry = lines.iter().position(|&(parent, _)| parent == timeline).unwrap_or(0);
        let content = lines[..ancestry].iter().fold(String::new(), |text, &(_, line)| text + line + "\n");
        replace_file(&path(wal, timeline), &content)?;
    }

    sync_dir(wal)
}

/// Removes the files of timelines that the WAL never reached.
pub(crate) fn remove_above(wal: &Path, timeline: u32) -> Result<(), Error> {
    list(wal)?
        .into_iter()
        .rev()
        .filter(|&other| other > timeline)
        .try_for_each(|other| remove(&path(wal, other)))
}

/// Removes the empty files that an interrupted promotion or fetch left last. Postgres would take the last for
/// the latest timeline, and refuse to start.
pub(crate) fn remove_trailing_placeholders(wal: &Path) -> Result<(), Error> {
    for timeline in list(wal)?.into_iter().rev() {
        if !text(wal, timeline)?.is_empty() {
            break;
        }
        remove(&path(wal, timeline))?;
    }

    Ok(())
}

fn parse(text: &str, timeline: u32) -> Vec<Fork> {
    let mut forks = Vec::new();
    let mut start = Lsn(0);
    for (parent, end) in text.lines().filter_map(entry) {
        forks.push(Fork { timeline: parent, start });
        start = end;
    }

    forks.push(Fork { timeline, start });
    forks
}

/// Parses a line: an earlier timeline, the position at which it was left, and a reason.
fn entry(line: &str) -> Option<(u32, Lsn)> {
    let mut words = line.split_whitespace();
    Some((words.next()?.parse().ok()?, Lsn::parse(words.next()?)?))
}

fn text(wal: &Path, timeline: u32) -> Result<String, Error> {
    let path = path(wal, timeline);
    match fs::read(&path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(file_error("read", &path)(error)),
    }
}

fn list(wal: &Path) -> Result<Vec<u32>, Error> {
    let entries = fs::read_dir(wal).map_err(file_error("read", wal))?;
    let number = |entry: fs::DirEntry| {
        u32::from_str_radix(entry.file_name().to_str()?.strip_suffix(".history")?, 16).ok()
    };

    let mut timelines: Vec<u32> = entries.flatten().filter_map(number).collect();
    timelines.sort_unstable();
    Ok(timelines)
}

fn path(wal: &Path, timeline: u32) -> PathBuf {
    wal.join(format!("{timeline:08X}.history"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OF_TIMELINE_5: &str =
        "1\t0/100\tno recovery target specified\n\n3\t1/0\tno recovery target specified\n";

    fn pairs(wal: &Path, timeline: u32) -> Vec<(u32, u64)> {
        read(wal, timeline).unwrap().iter().map(|fork| (fork.timeline, fork.start.0)).collect()
    }

    #[test]
    fn promotion_fills_in_ancestors_and_skipped_numbers() {
        let dir = tempfile::tempdir().unwrap();
        let wal = dir.path();
        assert_eq!(pairs(wal, 1), [(1, 0)]);
        fs::write(path(wal, 5), OF_TIMELINE_5).unwrap();

        prepare_promotion(wal, 5, 12).unwrap();
        assert_eq!(list(wal).unwrap(), Vec::from_iter(2..12_u32));
        assert_eq!(pairs(wal, 5), [(1, 0), (3, 0x100), (5, 1 << 32)]);
        assert_eq!(pairs(wal, 3), [(1, 0), (3, 0x100)]);
        assert_eq!(text(wal, 4).unwrap(), "");

        remove_trailing_placeholders(wal).unwrap();
        assert_eq!(list(wal).unwrap(), [2, 3, 4, 5]);
        remove_above(wal, 3).unwrap();
        assert_eq!(newest(wal).unwrap(), 3);
    }
}
