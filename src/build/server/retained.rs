//! Serves the hashed files of earlier releases, which `crate::retained` put beside the site, until they expire.

use super::file::{Opened, open};
use rustix::fs::{Dir, Mode, OFlags};
use std::fs::File;
use std::io;
use std::path::Path;

/// `false` stops serving them at once.
pub(super) const VARIABLE: &str = "STATIC_SITE_KEEP_ASSETS";

pub(super) struct Retained {
    directory: File,
    /// The names of its subdirectories.
    expiries_s: Vec<u64>,
}

impl Retained {
    /// `None` if the image has no such files.
    pub fn beside(site: &File) -> Option<Self> {
        let path = Path::new("..").join(crate::retained::DIRECTORY);
        let directory =
            rustix::fs::openat(site, path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok()?;
        let entries = Dir::read_from(&directory).ok()?.flatten();
        let expiries_s = entries.filter_map(|entry| entry.file_name().to_str().ok()?.parse().ok()).collect();
        Some(Self { directory: directory.into(), expiries_s })
    }

    pub fn open(&self, path: &Path, now_s: u64) -> io::Result<Option<Opened>> {
        for expiry_s in self.expiries_s.iter().filter(|expiry_s| **expiry_s > now_s) {
            if let file @ Opened::File(..) =
                open(&self.directory, &Path::new(&expiry_s.to_string()).join(path))?
            {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_served_until_it_expires() {
        let image = tempfile::tempdir().unwrap();
        std::fs::create_dir(image.path().join("site")).unwrap();
        std::fs::create_dir_all(image.path().join("retained/100")).unwrap();
        std::fs::write(image.path().join("retained/100/a.js"), "").unwrap();

        let retained = Retained::beside(&File::open(image.path().join("site")).unwrap()).unwrap();
        assert_eq!(
            [99, 100].map(|now_s| retained.open(Path::new("a.js"), now_s).unwrap().is_some()),
            [true, false]
        );
    }
}
