//! Recognizes an image whose app depends on a server of Socket.IO.

use crate::executor::Result;
use crate::layer::Tree;
use nodectl_images::Store;
use nodectl_model::ids::Digest;

/// Each file that lists dependencies, with a name of the server in it.
const SIGNS: [(&str, &str); 5] = [
    ("package.json", "\"socket.io\""),
    ("package.json", "/platform-socket.io\""),
    ("requirements.txt", "-socketio"),
    ("pyproject.toml", "-socketio"),
    ("Pipfile", "-socketio"),
];

/// `directory` is the image's working directory.
pub fn is_used(store: &Store, image: &Digest, directory: &str) -> Result<bool> {
    let _pin = store.pin(image)?;
    let tree = Tree::open(store.unpack(image)?)?;
    let has = |(file, name): (&str, &str)| {
        tree.read_text(&format!("{directory}/{file}")).is_ok_and(|text| text.to_lowercase().contains(name))
    };
    Ok(SIGNS.into_iter().any(has))
}
