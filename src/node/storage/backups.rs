//! Automatic backups: each server writes an encrypted backup to its data directory twice a day and
//! keeps the last few.

use nodectl_api::write_backup;
use nodectl_base::{clock, durable};
use nodectl_model::time::Timestamp;
use nodectl_pki::SharedKeys;
use nodectl_proto::backup::{SUFFIX, Sealed};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The backup directory, relative to the data directory.
pub const FOLDER: &str = "backups";
const EVERY: Duration = Duration::from_secs(12 * 3600);
const KEPT: usize = 5;
/// Poll interval. A full disk or a missing recovery key may be resolved by the next poll.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// Whether a backup is due, and the timestamps (ms) of those to delete.
#[derive(Debug, PartialEq, Eq)]
struct BackupPlan {
    make: bool,
    /// Oldest first.
    delete: Vec<u64>,
}

/// A backup is due if the newest is too old or, per `is_current`, from before a change of keys. Backups beyond
/// `KEPT` are deleted, starting with those dated in the future by a clock that was ahead.
fn due(mut made: Vec<u64>, now: Timestamp, is_current: impl Fn(u64) -> bool) -> BackupPlan {
    made.sort_unstable();
    let every = u64::try_from(EVERY.as_millis()).unwrap_or(u64::MAX);
    let (past, future): (Vec<u64>, Vec<u64>) = made.iter().partition(|at| **at <= now.unix_ms);
    let fresh = |newest: &u64| now.unix_ms - newest < every && is_current(*newest);
    let make = !past.last().is_some_and(fresh);
    let surplus = (made.len() + usize::from(make)).saturating_sub(KEPT);
    BackupPlan { make, delete: future.into_iter().chain(past).take(surplus).collect() }
}

/// Maintains the backups in `dir` until the future is dropped.
pub async fn keep(
    dir: PathBuf,
    raft: nodectl_raft::Handle,
    keys: SharedKeys,
    node: String,
) -> anyhow::Result<()> {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let (dir, view, keys, node) = (dir.clone(), raft.view(), keys.get(), node.clone());
        let kept = tokio::task::spawn_blocking(move || {
            let Some(to) = view.state.recovery_key else { return Ok(()) };
            let rotated_at_ms = view.state.key_rotation().map_or(0, |rotation| rotation.finished_at_ms);
            // A rotation dated in the future would otherwise make every backup outdated.
            let rotated_at_ms = if rotated_at_ms <= clock::now().unix_ms { rotated_at_ms } else { 0 };
            let sealed_to = |path: &Path| {
                let sealed = Sealed::read(File::open(path).ok()?).ok()?;
                Some(sealed.header.recovery_key[..] == to && sealed.header.made_at_ms >= rotated_at_ms)
            };
            keep_once(
                &dir,
                clock::now(),
                |path| sealed_to(path).unwrap_or(false),
                |out| write_backup(out, &view, &keys, to, &node, clock::now()).map(drop),
            )
        });

        if let Err(error) = kept.await? {
            tracing::warn!(%error, "could not save a backup in the data directory");
        }
    }
}

fn keep_once(
    dir: &Path,
    now: Timestamp,
    is_current: impl Fn(&Path) -> bool,
    write: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut made = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let Some(name) = name.to_str() else { continue };
        if let Some(at) = name.strip_suffix(SUFFIX) {
            made.extend(at.parse::<u64>().ok());
        } else if name.ends_with(".new") {
            fs::remove_file(dir.join(name))?;
        }
    }

    let due = due(made, now, |at| is_current(&dir.join(file_name(at))));
    if due.make {
        let path = dir.join(file_name(now.unix_ms));
        let temporary = path.with_extension("new");
        let written = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&temporary);
        let written = written.and_then(|file| {
            let mut out = BufWriter::new(file);
            write(&mut out)?;
            out.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
            durable::rename(&temporary, &path)
        });
        if let Err(error) = written {
            // On a full disk, the partial file is using the remaining space.
            let _ = fs::remove_file(&temporary);
            return Err(error);
        }
    }

    // Delete last, so that the old backups survive while a new one cannot be written.
    due.delete.iter().try_for_each(|at| fs::remove_file(dir.join(file_name(*at))))
}

fn file_name(unix_ms: u64) -> String {
    format!("{unix_ms}{SUFFIX}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    const HOUR: u64 = 3_600_000;

    fn at(hours: u64) -> Timestamp {
        Timestamp::from_unix_ms(hours * HOUR)
    }

    #[test]
    fn backups_run_twice_a_day_and_five_are_retained() {
        let dir = tempfile::tempdir().expect("a folder");
        let names = || {
            let mut names: Vec<u64> = fs::read_dir(dir.path())
                .expect("it is there")
                .map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8"))
                .map(|name| {
                    name.strip_suffix(SUFFIX).expect("a backup").parse::<u64>().expect("a time") / HOUR
                })
                .collect();
            names.sort_unstable();
            names
        };

        for hour in 1000..1100 {
            keep_once(dir.path(), at(hour), |_| true, |out| out.write_all(b"x")).expect("it is kept");
        }
        assert_eq!(names(), [1048, 1060, 1072, 1084, 1096]);

        // A failed write deletes no existing backup.
        let failed = keep_once(dir.path(), at(1200), |_| true, |_| Err(io::Error::from_raw_os_error(28)));
        assert_eq!(failed.expect_err("it failed").raw_os_error(), Some(28));
        assert_eq!(names(), [1048, 1060, 1072, 1084, 1096]);
    }

    #[test]
    fn clock_rollback_does_not_stop_backups() {
        let ahead = at(2000).unix_ms;
        assert_eq!(due(vec![ahead], at(1000), |_| true), BackupPlan { make: true, delete: vec![] });

        let made: Vec<u64> = [960, 972, 984, 996].map(|hour| at(hour).unix_ms).into();
        assert_eq!(
            due([&made[..], &[ahead]].concat(), at(1000), |_| true),
            BackupPlan { make: false, delete: vec![] }
        );

        // The backup dated in the future is deleted first; the others are unaffected.
        let due_then = due([&made[..], &[ahead]].concat(), at(1008), |_| true);
        assert_eq!(due_then, BackupPlan { make: true, delete: vec![ahead] });
    }

    #[test]
    fn new_recovery_key_triggers_an_immediate_backup() {
        let made = vec![at(999).unix_ms];
        assert_eq!(due(made.clone(), at(1000), |_| true), BackupPlan { make: false, delete: vec![] });
        assert_eq!(due(made, at(1000), |_| false), BackupPlan { make: true, delete: vec![] });
    }
}
