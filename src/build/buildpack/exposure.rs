//! Finds the document root that a deployed PHP image should serve instead of its whole project.

use crate::executor::Result;
use crate::layer::Tree;
use nodectl_images::Store;
use nodectl_model::ids::Digest;
use nodectl_project::languages::php;

/// `None` if the project in the image's `directory` is meant to be served whole.
pub fn document_root(store: &Store, image: &Digest, directory: &str) -> Result<Option<String>> {
    let _pin = store.pin(image)?;
    let Some(root) = Tree::open(store.unpack(image)?)?.get(directory)? else { return Ok(None) };
    let project = Tree { root };
    let source = super::list(&project)?;
    Ok(php::document_roots(&source).first().map(|root| (*root).to_owned()))
}
