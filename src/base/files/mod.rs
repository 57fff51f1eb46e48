//! Copies a file or a directory as a tar stream, by the rules of `cp -r`. Both ends of `nodectl app cp` use it.
//!
//! The archive holds the source under its own name, or under `.` if only a directory's contents are meant.

mod content;
mod pack;
#[cfg(test)]
mod tests;
mod unpack;

pub use content::ContentWriter;
pub use pack::pack;
pub use unpack::Unpacker;

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Receives a message about each file that is left out.
pub type Warn<'a> = &'a mut dyn FnMut(String);

/// The name of `source` in its archive; `None` for `DIR/.`, which stands for the contents.
pub fn name_in_archive(source: &Path) -> Option<&OsStr> {
    source.file_name().filter(|_| !source.as_os_str().as_bytes().ends_with(b"/."))
}

/// Names the operation and the path in an error. The path is escaped, since it may come from a container.
fn failed<'a>(operation: &'a str, path: &'a Path) -> impl Fn(io::Error) -> io::Error + 'a {
    move |error| io::Error::new(error.kind(), format!("could not {operation} {}: {error}", shown(path)))
}

fn shown(path: &Path) -> String {
    path.to_string_lossy().escape_debug().to_string()
}
