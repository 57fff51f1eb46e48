//! The member's durable record: its roles and settings, and the identity and condition of its data.

use crate::layout::sync_dir;
use crate::{Error, file_error, log};
use nodectl_model::database::parameters::Revision;
use nodectl_model::database::roles::Roles;
use rustix::fs::{CWD, RenameFlags};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

const FILE: &str = "member.json";
const SPARE_FILE: &str = "member.spare";
/// Both files are padded to this size, which is several times that of the longest roles.
const FILE_BYTES: usize = 32 * 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stored {
    /// See `Member::disk`.
    pub disk: u32,
    pub data: Data,
    pub system_id: Option<u64>,
    pub roles: Option<Roles>,
    #[serde(default)]
    pub parameters: Revision,
}

/// The condition of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Data {
    Absent,
    Intact,
    /// Copied from the primary. It is intact once Postgres has replayed enough to accept connections.
    Cloned,
    /// Like `Cloned`, but it must stream from a primary on `timeline` to get that far.
    Rewound {
        timeline: u32,
    },
    /// A rewind or a replacement has begun and not finished, so Postgres must not run on it.
    Damaged,
}

impl Stored {
    /// The record of a volume that has none.
    pub fn new(disk: u32) -> Self {
        Self { disk, data: Data::Absent, system_id: None, roles: None, parameters: Revision::default() }
    }

    /// Returns the corrected record if the data directory is not the recorded one. `found` is its system
    /// identifier, and `new_disk` a random number.
    pub fn reconcile(&self, found: Option<u64>, new_disk: u32) -> Option<Self> {
        let data = match self.data {
            _ if found == self.system_id => return None,
            _ if found.is_none() => Data::Absent,
            Data::Damaged => Data::Damaged,
            _ => Data::Intact,
        };

        // An empty member has confirmed no commits, so it keeps its id when data arrives.
        let disk = if self.data == Data::Absent { self.disk } else { new_disk };
        Some(Self { disk, data, system_id: found, ..self.clone() })
    }
}

/// Returns `None` if the record is missing or damaged.
pub(crate) fn read<T: DeserializeOwned>(volume: &Path) -> Result<Option<T>, Error> {
    let path = volume.join(FILE);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(file_error("read", &path))?,
    };

    let parsed = serde_json::from_slice::<T>(&bytes);
    Ok(parsed.inspect_err(|error| log(format!("{FILE} is damaged and is ignored: {error}"))).ok())
}

/// Overwrites the spare file in place and exchanges the two. That needs no free space, so a member with a
/// full disk can still be fenced.
pub(crate) fn write(record: &impl Serialize, volume: &Path) -> Result<(), Error> {
    let path = volume.join(FILE);
    let spare = volume.join(SPARE_FILE);
    let write = || -> io::Result<()> {
        let mut bytes = serde_json::to_vec(record)?;
        bytes.resize(bytes.len().max(FILE_BYTES), b' ');
        overwrite(&spare, &bytes)?;

        if path.exists() {
            return Ok(rustix::fs::renameat_with(CWD, &spare, CWD, &path, RenameFlags::EXCHANGE)?);
        }
        fs::rename(&spare, &path)?;
        overwrite(&spare, &bytes)
    };

    write().map_err(file_error("write", &path))?;
    sync_dir(volume)
}

fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(disk: u32, data: Data, system_id: Option<u64>) -> Stored {
        Stored { data, system_id, roles: Some(Roles::default()), ..Stored::new(disk) }
    }

    #[test]
    fn lost_or_exchanged_data_gets_a_new_disk_id() {
        let intact = stored(1, Data::Intact, Some(7));
        assert_eq!(intact.reconcile(Some(7), 2), None);
        assert_eq!(intact.reconcile(None, 2), Some(stored(2, Data::Absent, None)));
        assert_eq!(intact.reconcile(Some(8), 2), Some(stored(2, Data::Intact, Some(8))));

        let damaged = stored(1, Data::Damaged, Some(7));
        assert_eq!(damaged.reconcile(Some(7), 2), None);
        assert_eq!(damaged.reconcile(Some(8), 2), Some(stored(2, Data::Damaged, Some(8))));

        let empty = stored(1, Data::Absent, None);
        assert_eq!(empty.reconcile(None, 2), None);
        assert_eq!(empty.reconcile(Some(7), 2), Some(intact));
    }

    #[test]
    fn latest_record_is_read_back_and_a_damaged_one_is_ignored() {
        let volume = tempfile::tempdir().unwrap();
        assert_eq!(read::<Stored>(volume.path()).unwrap(), None);

        for disk in 1..=3 {
            let record = stored(disk, Data::Rewound { timeline: 4 }, Some(u64::MAX));
            write(&record, volume.path()).unwrap();
            assert_eq!(read::<Stored>(volume.path()).unwrap(), Some(record));
            assert_eq!(fs::metadata(volume.path().join(SPARE_FILE)).unwrap().len(), FILE_BYTES as u64);
        }

        fs::write(volume.path().join(FILE), "{").unwrap();
        assert_eq!(read::<Stored>(volume.path()).unwrap(), None);
    }
}
