//! Masks: SQL that removes private values from a copy of a database. Since level 9.
//!
//! ```text
//! original ── fork ──► temporary copy: run the mask, load its dump into new files ── those files ──► masked database
//! ```
//! The masked database has no volume until the last step, so it never holds an original value. The leader takes the
//! steps in `controller::archive::mask`.

use super::Database;
use super::origin::Purpose;
use crate::apply::Effects;
use crate::cluster::features::LEVEL_9;
use crate::command::{Rejection, Reply};
use crate::ids::{AppKey, AppName};
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};

/// A mask is a part of its database's record, which every server keeps in memory.
pub const BYTES_MAX: usize = 64 * 1024;
/// The data directory with the loaded dump, in the volume of the temporary copy.
pub const MASKED_DIR: &str = "masked";

/// A script for psql.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Mask(String);

/// The masks of a database. They stay with its name when its data is replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Masks {
    /// For the data of another database that replaces this one's.
    pub refreshes: Option<Mask>,
    /// For the copies of this database that previews get.
    pub previews: Option<Mask>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MaskUse {
    Refreshes,
    Previews,
}

impl Mask {
    /// Removes a byte order mark, and turns CRLF into LF.
    ///
    /// # Errors
    /// The text is empty, too long, or not text.
    pub fn new(text: &str) -> Result<Self, Rejection> {
        let sql = text.strip_prefix('\u{feff}').unwrap_or(text).replace("\r\n", "\n");
        let is_blank = |line: &str| line.trim().is_empty() || line.trim().starts_with("--");
        let problem = if sql.len() > BYTES_MAX {
            "is longer than 64 KiB"
        } else if sql.contains(['\0', '\r']) {
            "has NUL characters or bare carriage returns: save it as UTF-8, with LF or CRLF"
        } else if sql.lines().all(is_blank) {
            "has no statement, so it would hide nothing"
        } else if sql.lines().any(connects_after_other_text) {
            "must have each \\connect at the start of a line"
        } else {
            return Ok(Self(sql));
        };
        Err(Rejection::Invalid(format!("the mask {problem}")))
    }

    pub fn sql(&self) -> &str {
        &self.0
    }
}

/// psql drops an open transaction at `\connect`, and the check for that is put at the start of the line.
fn connects_after_other_text(line: &str) -> bool {
    let code = line.split("--").next().unwrap_or_default().trim_start();
    code.match_indices('\\')
        .any(|(at, _)| at > 0 && matches!(code[at + 1..].split_whitespace().next(), Some("c" | "connect")))
}

impl Masks {
    pub fn is_empty(&self) -> bool {
        self.refreshes.is_none() && self.previews.is_none()
    }
}

impl Database {
    /// The name of the temporary copy in which this database's first data is masked.
    pub fn masking_copy(&self) -> AppKey {
        let id = self.id.get(..12).unwrap_or(&self.id);
        let app = AppName::new(&format!("mask-{id}")).expect("an id has only hex digits");
        AppKey { tenant: self.key.tenant.clone(), app }
    }

    /// Whether it holds the original values for a masked database, and so must never reach the trash.
    pub fn is_masking_copy(&self) -> bool {
        self.source().is_some_and(|source| source.purpose == Purpose::Masking)
    }
}

impl ClusterState {
    /// # Errors
    /// Some nodes would ignore a mask.
    pub fn check_masks_are_supported(&self) -> Result<(), Rejection> {
        self.require_level(LEVEL_9, "a mask")
    }

    /// Whether a database still waits for the data of this temporary copy.
    pub(super) fn is_masking_copy_awaited(&self, copy: &Database) -> bool {
        self.databases_of(&copy.key.tenant).any(|database| {
            database.pending_source().is_some_and(|source| source.mask.is_some())
                && self.app(&database.key).is_some_and(|app| !app.removing)
                && database.masking_copy() == copy.key
        })
    }

    pub(super) fn set_mask(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        used_for: MaskUse,
        mask: Option<&Mask>,
    ) -> Result<Reply, Rejection> {
        self.check_masks_are_supported()?;
        let mut database = self.cloned_database(key)?;
        let stored = match used_for {
            MaskUse::Refreshes => &mut database.masks.refreshes,
            MaskUse::Previews => &mut database.masks.previews,
        };
        if stored.as_ref() == mask {
            return Ok(Reply::Unchanged);
        }

        *stored = mask.cloned();
        self.put_database(fx, database);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mask_from_windows_is_the_same_and_an_unusable_one_is_refused() {
        assert_eq!(
            Mask::new("\u{feff}TRUNCATE a;\r\nTRUNCATE b;\r\n").unwrap().sql(),
            "TRUNCATE a;\nTRUNCATE b;\n"
        );

        for (text, cause) in [
            ("", "no statement"),
            ("-- later\n\n", "no statement"),
            ("BEGIN; TRUNCATE a;\\c blog", "start of a line"),
            ("T\0R\0", "UTF-8"),
            ("-- users\rTRUNCATE users;\r", "carriage returns"),
            (&"TRUNCATE a;".repeat(6000), "64 KiB"),
        ] {
            assert!(Mask::new(text).unwrap_err().to_string().contains(cause), "{cause}");
        }
    }
}
