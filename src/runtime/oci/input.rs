//! Reads the JSON documents that the caller names, up to a limit. They may be pipes or devices.

use super::Error;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Several times the arguments and environment that Linux lets a process have.
const BYTES_MAX: u64 = 32 << 20;

pub(super) fn read(path: &Path) -> Result<Vec<u8>, Error> {
    File::open(path)
        .and_then(read_stream)
        .map_err(|error| Error::io(format!("read {}", path.display()), error))
}

pub(super) fn read_stdin() -> Result<Vec<u8>, Error> {
    read_stream(io::stdin()).map_err(|error| Error::io("read standard input", error))
}

fn read_stream(stream: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if stream.take(BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > BYTES_MAX {
        return Err(io::Error::other(format!("it is longer than the limit of {BYTES_MAX} bytes")));
    }

    Ok(bytes)
}
