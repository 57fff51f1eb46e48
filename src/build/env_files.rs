//! Finds the env files that Git ignores in the layers of a built image, and records them in a label.
//!
//! A file is recognized by its content, since a step may rename it. One that a later step deletes is still in its layer.

use crate::dockerfile::Image;
use crate::executor::Result;
use crate::layer::Tree;
use nodectl_images::Store;
use nodectl_model::ids::Digest;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// [`EnvFiles`] as JSON.
pub const LABEL: &str = "nodectl.env-files";
/// Bounds the label, and the search.
const FILES_MAX: usize = 100;
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The path in the image of each file, by its path in the source.
pub type EnvFiles = BTreeMap<String, String>;

/// Gives `image` the label, if it has one of the `ignored` files of `context`.
pub fn label(image: &mut Image, context: &Path, ignored: &[String]) -> Result<()> {
    let found = find(&image.added_directories().collect::<Vec<_>>(), context, ignored)?;
    if !found.is_empty() {
        image.config.insert("Labels", LABEL, serde_json::json!(found).to_string());
    }
    Ok(())
}

/// The files that an image with these labels has. Any image can have any label, so an invalid one lists none.
pub fn of_labels(labels: &BTreeMap<String, String>) -> EnvFiles {
    labels.get(LABEL).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
}

/// Those of `files` whose paths exist in a stored image, which may have been built before there was a label.
pub fn present_in(store: &Store, image: &Digest, files: EnvFiles) -> Result<EnvFiles> {
    let _pin = store.pin(image)?;
    let tree = Tree::open(store.unpack(image)?)?;
    let mut present = EnvFiles::new();
    for (name, path) in files {
        if tree.get(&path)?.is_some() {
            present.insert(name, path);
        }
    }
    Ok(present)
}

fn find(layers: &[PathBuf], context: &Path, ignored: &[String]) -> Result<EnvFiles> {
    let mut found = EnvFiles::new();
    if ignored.is_empty() {
        return Ok(found);
    }

    let source = Tree::open(vec![context.to_owned()])?;
    let mut wanted = Vec::new();
    for name in ignored.iter().take(FILES_MAX) {
        let file = source.get(name)?.filter(|file| file.metadata.is_file());
        if let Some(file) = file.filter(|file| (1..=FILE_BYTES_MAX).contains(&file.metadata.len())) {
            wanted.push((name, fs::read(&file.path)?));
        }
    }

    for layer in layers {
        for (path, file) in Tree::open(vec![layer.clone()])?.root.walk()? {
            let has_size =
                |content: &[u8]| file.metadata.is_file() && file.metadata.len() == content.len() as u64;
            for (name, content) in wanted.iter().filter(|(_, content)| has_size(content)) {
                // An unchanged copy of a committed `.env.example` is no reason to name that.
                let sibling = Path::new(name.as_str()).with_file_name(path.file_name().unwrap_or_default());
                let is_other_file =
                    !ignored.iter().any(|it| sibling == Path::new(it)) && source.get(&sibling)?.is_some();
                if !is_other_file && fs::read(&file.path)? == *content {
                    found.entry((*name).clone()).or_insert_with(|| format!("/{}", path.display()));
                }
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_file_is_found_under_any_name_but_not_as_its_committed_sample() {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in [
            ("source/.env.production", "KEY=1"),
            ("source/.env.local", "KEY=2"),
            ("source/.env", "KEY="),
            ("source/.env.example", "KEY="),
            ("layer/app/settings", "KEY=1"),
            ("layer/app/bundle", "key=2"),
            ("layer/app/.env.example", "KEY="),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        let ignored = [".env.production", ".env.local", ".env", "../layer/app/bundle"].map(str::to_owned);
        let found = find(&[root.path().join("layer")], &root.path().join("source"), &ignored).unwrap();
        assert_eq!(found, [(".env.production".to_owned(), "/app/settings".to_owned())].into());
    }
}
