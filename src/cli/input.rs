//! Reads the files that users name, without ever holding more than a limit.
//!
//! A regular file's size is checked first. Pipes and devices have none, so reading stops at the limit.

use nodectl_model::manifest::{ManifestError, TEXT_BYTES_MAX};
use nodectl_model::syntax::text;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Far more than any token or key.
pub const CREDENTIAL_BYTES_MAX: usize = 64 << 10;

/// # Errors
/// `FileTooLarge` above the limit of a manifest, and `InvalidData` for a value that is not text.
pub fn read_manifest(path: &Path) -> io::Result<String> {
    let manifest = text::decode(&read(path, TEXT_BYTES_MAX)?);
    text::check_values(&manifest, |text| Some(text.parse::<toml::Table>().map_err(|_| text.to_owned())))
        .map_err(invalid_data)?;
    Ok(manifest)
}

/// An error of [`read_manifest`], with the line of a value that is not text.
pub fn manifest_error(path: &Path, error: &io::Error) -> ManifestError {
    let (line, message) = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(text::InvalidBytes { line }) => (*line, format!("it {}", text::InvalidBytes::PROBLEM)),
        None => (1, format!("could not read the file: {error}")),
    };
    ManifestError { file: path.display().to_string(), line, key: String::new(), message }
}

/// Reads a file, or standard input for `-`.
pub fn read_text(path: &Path, bytes_max: usize) -> io::Result<String> {
    let bytes =
        if path == Path::new("-") { read_stream(io::stdin(), bytes_max)? } else { read(path, bytes_max)? };
    text::decode_strictly(&bytes).map_err(invalid_data)
}

/// # Errors
/// `FileTooLarge` above `bytes_max`.
pub fn read(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_file() && metadata.len() > bytes_max as u64 {
        let message = format!("it is {} bytes long, and the limit is {bytes_max}", metadata.len());
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }

    read_stream(file, bytes_max)
}

/// At most the first `bytes` of a file, as text.
pub fn read_start(path: &Path, bytes: usize) -> io::Result<String> {
    let mut start = Vec::new();
    File::open(path)?.take(bytes as u64).read_to_end(&mut start)?;
    Ok(text::decode(&start))
}

fn read_stream(stream: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if stream.take(bytes_max as u64 + 1).read_to_end(&mut bytes)? > bytes_max {
        let message = format!("it is longer than the limit of {bytes_max} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }

    Ok(bytes)
}

fn invalid_data(error: text::InvalidBytes) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_devices_are_read_only_up_to_the_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), " ".repeat(TEXT_BYTES_MAX)).unwrap();
        assert_eq!(read_manifest(file.path()).unwrap().len(), TEXT_BYTES_MAX);

        file.as_file().set_len(2 << 30).unwrap();
        for (path, expected) in [
            (file.path(), "it is 2147483648 bytes long, and the limit is 524288"),
            (Path::new("/dev/zero"), "it is longer than the limit of 524288 bytes"),
        ] {
            assert_eq!(read_manifest(path).unwrap_err().to_string(), expected);
        }
    }
}
