//! Finds out whether a volume has been written to, from the times of its files.

use super::transfer::{locate_volume, open_volume};
use nodectl_api::HostError;
use nodectl_base::tree::Walk;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::time::Timestamp;
use nodectl_runtime::volumes::Volumes;
use std::fs::File;
use std::sync::Arc;

const NANOS_PER_MS: i128 = 1_000_000;

/// Whether a file in the volume has been created, modified or removed since that time. Blocks.
pub(crate) fn is_written(
    volumes: &Volumes,
    record: &VolumeRecord,
    since: Timestamp,
) -> Result<bool, HostError> {
    if locate_volume(volumes, record)?.is_none() {
        return Ok(false);
    }
    has_newer_entry(open_volume(volumes, record)?, since)
        .map_err(|error| HostError::Failed(format!("could not read volume {}: {error}", record.key)))
}

fn has_newer_entry(root: File, since: Timestamp) -> Result<bool, nodectl_base::tree::Error> {
    let since_ns = i128::from(since.unix_ms) * NANOS_PER_MS;
    for found in Walk::new(&Arc::new(root)) {
        // An entrypoint's `chown -R` sets only the second time, and an app can set the first to the future.
        let stamp = found?.entry.stamp;
        if stamp.modified >= since_ns && stamp.changed >= since_ns {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn changes_of_content_and_names_are_writes_but_reads_and_modes_are_not() {
        type Change = fn(&Path);
        let changes: [(Change, bool); 5] = [
            (|db| drop(fs::read(db).unwrap()), false),
            (|db| fs::set_permissions(db, fs::Permissions::from_mode(0o600)).unwrap(), false),
            (|db| fs::write(db, "2").unwrap(), true),
            (|db| fs::write(db.with_extension("new"), "").unwrap(), true),
            (|db| fs::remove_file(db).unwrap(), true),
        ];
        for (index, (change, expected)) in changes.into_iter().enumerate() {
            let root = tempfile::tempdir().unwrap();
            let db = root.path().join("sub/db");
            fs::create_dir(root.path().join("sub")).unwrap();
            fs::write(&db, "1").unwrap();
            for path in db.ancestors().take(3) {
                File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(1)).unwrap();
            }

            change(&db);
            let is_written = has_newer_entry(File::open(root.path()).unwrap(), Timestamp::from_unix_ms(2000));
            assert_eq!(is_written.unwrap(), expected, "change {index}");
        }
    }
}
