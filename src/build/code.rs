//! Tells whether a directory of an image holds code, which a volume there would hide from later releases.

use crate::executor::Result;
use crate::layer::Tree;
use nodectl_images::Store;
use nodectl_model::ids::Digest;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

#[rustfmt::skip]
const EXTENSIONS: &[&str] = &[
    "beam", "cjs", "class", "css", "dll", "erb", "ex", "exs", "htm", "html", "jar", "js", "jsp", "jsx", "lua", "mjs",
    "php", "pl", "py", "pyc", "rb", "sh", "so", "ts", "tsx", "war", "wasm",
];

/// Whether the image has a program, a source file or a web page in `directory`, or below it. Sample data and
/// placeholders such as `.keep` are no code.
pub fn is_in(store: &Store, image: &Digest, directory: &str) -> Result<bool> {
    let _pin = store.pin(image)?;
    is_in_tree(&Tree::open(store.unpack(image)?)?, directory)
}

fn is_in_tree(tree: &Tree, directory: &str) -> Result<bool> {
    let Some(root) = tree.get(directory)? else { return Ok(false) };
    let entries = root.walk_pruned(is_hidden)?;
    Ok(entries.iter().filter(|(_, node)| node.metadata.is_file() && node.metadata.len() > 0).any(
        |(path, node)| {
            // `chmod -R 777` makes data executable too, but that usually has an extension.
            match path.extension() {
                Some(extension) => EXTENSIONS.iter().any(|known| extension == *known),
                None => node.metadata.permissions().mode() & 0o111 != 0,
            }
        },
    ))
}

fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn programs_and_sources_are_code_and_samples_and_placeholders_are_not() {
        for (script, expected) in [
            ("mkdir -p app/shop; echo code >app/shop/views.py", true),
            ("mkdir app; echo code >app/server; chmod +x app/server", true),
            ("mkdir real; echo code >real/index.php; ln -s /real app", true),
            (
                "mkdir app; echo a >app/seed.csv; echo a >app/.keep; : >app/index.html; chmod -R 777 app",
                false,
            ),
            ("echo code >main.py", false),
        ] {
            let layer = tempfile::tempdir().unwrap();
            assert!(Command::new("sh").args(["-ec", script]).current_dir(&layer).status().unwrap().success());
            let tree = Tree::open(vec![layer.path().to_owned()]).unwrap();
            assert_eq!(is_in_tree(&tree, "/app").unwrap(), expected, "{script}");
        }
    }
}
