//! Reads Postgres's control file.

use crate::layout::Layout;
use crate::{Error, file_error, program};
use std::fs::File;
use std::io::{ErrorKind, Read};
use tokio::process::Command;

/// The settings that a standby needs at least as high as its primary had them, with pg_controldata's labels.
const LIMITS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting"),
    ("max_worker_processes", "max_worker_processes setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Control {
    /// That of the latest checkpoint. The WAL may continue on a later one.
    pub timeline: u32,
    /// The primary's values of [`LIMITS`].
    pub limits: Vec<(&'static str, u32)>,
}

impl Control {
    pub async fn read(layout: &Layout) -> Result<Self, Error> {
        let mut command = Command::new("pg_controldata");
        command.arg(&layout.data).env("LC_ALL", "C");

        let text = program::run(command).await?;
        Self::parse(&text).ok_or_else(|| Error::Other("pg_controldata's output is incomplete".into()))
    }

    fn parse(text: &str) -> Option<Self> {
        let number = |label: &str| -> Option<u32> {
            text.lines().find_map(|line| line.strip_prefix(label)?.strip_prefix(':')?.trim().parse().ok())
        };

        let limits = LIMITS.iter().map(|&(name, label)| Some((name, number(label)?)));
        let limits = limits.collect::<Option<Vec<_>>>()?;
        Some(Self { timeline: number("Latest checkpoint's TimeLineID")?, limits })
    }
}

/// The system identifier, which is the first field in every version. `None` if there is no data.
pub(crate) fn system_id(layout: &Layout) -> Result<Option<u64>, Error> {
    let path = layout.data.join("global/pg_control");
    let mut bytes = [0; 8];

    match File::open(&path).and_then(|mut file| file.read_exact(&mut bytes)) {
        Ok(()) => Ok(Some(u64::from_ne_bytes(bytes))),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => Ok(None),
        Err(error) => Err(file_error("read", &path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_get_the_names_of_their_settings() {
        let text = "Latest checkpoint's TimeLineID:       3\nLatest checkpoint's PrevTimeLineID:   1\n\
                    max_connections setting:              200\nmax_worker_processes setting:         8\n\
                    max_wal_senders setting:              10\nmax_prepared_xacts setting:           0\n\
                    max_locks_per_xact setting:           64\n";

        let control = Control::parse(text).unwrap();
        assert_eq!(control.timeline, 3);
        assert_eq!(control.limits[0], ("max_connections", 200));
        assert_eq!(control.limits[4], ("max_locks_per_transaction", 64));
        assert_eq!(Control::parse("max_connections setting: 200"), None);
    }
}
