//! The pointer files that stand for content in Git LFS.

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

/// Both are from the Git LFS specification.
const POINTER_START: &str = "version https://git-lfs.github.com/spec/";
const POINTER_BYTES_MAX: u64 = 1024;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pointer {
    /// The content's SHA-256 checksum: 64 hexadecimal digits.
    pub oid: String,
    pub size_bytes: u64,
}

impl Pointer {
    /// `None` for any other file, and for a pointer that needs an extension.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut lines = str::from_utf8(bytes).ok()?.strip_prefix(POINTER_START)?.lines().skip(1);
        let oid = lines.next()?.strip_prefix("oid sha256:")?;
        let size_bytes = lines.next()?.strip_prefix("size ")?.parse().ok()?;
        let is_checksum = oid.len() == 64 && oid.bytes().all(|digit| digit.is_ascii_hexdigit());
        is_checksum.then(|| Self { oid: oid.to_owned(), size_bytes })
    }

    /// Whether a file has the content that this points to.
    pub fn matches(&self, file: &Path) -> io::Result<bool> {
        let mut reader = BufReader::new(fs::File::open(file)?);
        let mut hasher = Sha256::new();
        while !reader.fill_buf()?.is_empty() {
            hasher.update(reader.buffer());
            reader.consume(reader.buffer().len());
        }
        Ok(HEXLOWER.encode(&hasher.finalize()) == self.oid)
    }
}

/// The pointer files below `root`, sorted. Follows no links.
pub fn pointer_files(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut pointers = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                pending.push(path);
            } else if metadata.is_file()
                && metadata.len() < POINTER_BYTES_MAX
                && fs::read(entry.path())?.starts_with(POINTER_START.as_bytes())
            {
                pointers.push(path);
            }
        }
    }

    pointers.sort();
    Ok(pointers)
}

/// Names the pointer files below `root`, if there are any. `remedy` is the cause or the next step.
pub fn warning(root: &Path, remedy: &str) -> io::Result<Option<String>> {
    let names: Vec<String> = pointer_files(root)?.iter().map(|path| path.display().to_string()).collect();
    let shown = crate::label::some_of(&names);
    Ok((!names.is_empty()).then(|| {
        format!("Git LFS content is missing, so the app gets only a pointer in place of {shown}; {remedy}")
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pointer_has_a_checksum_that_only_its_content_matches() {
        let parse =
            |oid: &str| Pointer::parse(format!("{POINTER_START}v1\noid sha256:{oid}\nsize 3\n").as_bytes());
        assert_eq!(parse("../logo"), None);

        let pointer = parse("ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad").unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        for (content, expected) in [("abc", true), ("abd", false)] {
            fs::write(file.path(), content).unwrap();
            assert_eq!(pointer.matches(file.path()).unwrap(), expected);
        }
    }
}
