//! Keeps the default `SECRET_KEY_BASE` of a Rails app from one image to the next.
//!
//! The Ruby buildpack writes a random default into the image, and remembers it only in its cache. A build after an
//! eviction, or on another server, would end every session and invalidate every signed link.

use crate::executor::Result;
use crate::layer::Tree;
use crate::retained;
use nodectl_images::{Imported, Store};
use nodectl_model::ids::Digest;
use std::io::Write;

/// `launch.sh` loads this file first, so its default wins.
const KEPT: &str = "etc/nodectl-profile.sh";
const GENERATED: &str = "app/.profile.d/ruby.sh";
const PREFIX: &str = "export SECRET_KEY_BASE=${SECRET_KEY_BASE:-";

/// The default of a buildpack image.
pub fn read(store: &Store, image: &Digest) -> Result<Option<String>> {
    if retained::entrypoint(&store.image(image)?) != ["/usr/local/bin/nodectl-launch"] {
        return Ok(None);
    }
    let files = Tree::open(store.unpack(image)?)?;
    let text = files.read_text(KEPT)? + &files.read_text(GENERATED)?;
    let key = text.lines().find_map(|line| line.strip_prefix(PREFIX)?.strip_suffix('}'));
    Ok(key.filter(|key| key.bytes().all(|byte| byte.is_ascii_hexdigit())).map(str::to_owned))
}

/// Returns `image` with the default of `previous`, or `None` if there is nothing to change.
pub fn keep(store: &Store, image: &Digest, previous: &Digest) -> Result<Option<Imported>> {
    let generated = read(store, image)?;
    let Some(key) = read(store, previous)?.filter(|key| Some(key) != generated.as_ref()) else {
        return Ok(None);
    };

    let script = format!("{PREFIX}{key}}}\n");
    let write = |output: &mut dyn Write| crate::archive::write_text(output, KEPT, &script);
    retained::extend(store, image, "SECRET_KEY_BASE of the previous release", &write).map(Some)
}
