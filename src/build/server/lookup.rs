//! Chooses the file for a path: index pages, `.html` left out, route prefixes and the single-page fallback.

use super::compress;
use super::file::{Opened, open};
use super::path::RequestPath;
use super::retained::{self, Retained};
use http::HeaderMap;
use nodectl_model::manifest::site::{PREFIXES_VARIABLE, SPA_VARIABLE};
use nodectl_model::routes::assets::is_hashed;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

const INDEX: &str = "index.html";

/// A site's folder and settings.
pub(super) struct Site {
    pub root: File,
    /// Relative paths under which the root appears as well.
    prefixes: Vec<PathBuf>,
    is_spa: bool,
    retained: Option<Retained>,
    pub compressed: compress::Cache,
}

impl Site {
    pub fn from_environment(root: File) -> Self {
        let variable = |name| std::env::var(name).unwrap_or_default();
        let retained = Retained::beside(&root).filter(|_| variable(retained::VARIABLE) != "false");
        Self { retained, ..Self::new(root, &variable(PREFIXES_VARIABLE), variable(SPA_VARIABLE) == "true") }
    }

    fn new(root: File, prefixes: &str, is_spa: bool) -> Self {
        let prefixes = prefixes.split_whitespace().map(|prefix| PathBuf::from(prefix.trim_matches('/')));
        // A site that has a folder or file of the prefix's name is already laid out for it.
        let prefixes = prefixes.filter(|prefix| matches!(open(&root, prefix), Ok(Opened::Nothing))).collect();
        Self { root, prefixes, is_spa, retained: None, compressed: compress::Cache::default() }
    }

    /// Returns the file to send with its name, or `Folder` if the URL needs a trailing slash.
    pub fn locate(&self, wanted: &RequestPath, headers: &HeaderMap) -> io::Result<(PathBuf, Opened)> {
        let below_prefix = self.prefixes.iter().find_map(|prefix| wanted.path.strip_prefix(prefix).ok());
        let path = below_prefix.unwrap_or(&wanted.path);
        let file = |name: PathBuf| {
            open(&self.root, &name).map(|opened| matches!(opened, Opened::File(..)).then_some((name, opened)))
        };

        let found = if wanted.has_trailing_slash {
            file(path.join(INDEX))?
        } else {
            match open(&self.root, path)? {
                // Site generators put `blog.html` beside a folder `blog` that has no index.
                Opened::Folder if file(path.join(INDEX))?.is_none() => {
                    file(path.with_added_extension("html"))?.or(Some((path.into(), Opened::Folder)))
                }
                Opened::Nothing => file(path.with_added_extension("html"))?,
                opened => Some((path.into(), opened)),
            }
        };

        if found.is_none()
            && let Some(retained) = &self.retained
            && path.to_str().is_some_and(is_hashed)
            && let Some(opened) = retained.open(path, nodectl_base::clock::now().unix_ms / 1000)?
        {
            return Ok((path.into(), opened));
        }

        let found = match found {
            None if self.is_spa && is_navigation(path, headers) => file(INDEX.into())?,
            found => found,
        };
        Ok(found.unwrap_or((PathBuf::new(), Opened::Nothing)))
    }
}

/// A missing script or image must stay a 404, but `/users/j.doe` in the address bar is a page.
fn is_navigation(path: &Path, headers: &HeaderMap) -> bool {
    let accept = headers.get(http::header::ACCEPT).and_then(|value| value.to_str().ok());
    path.extension().is_none() || accept.is_some_and(|accept| accept.contains("text/html"))
}

#[cfg(test)]
mod tests {
    use super::super::{open_root, path::wanted};
    use super::*;

    #[test]
    fn lookup_strips_prefixes_and_falls_back_only_in_spa_mode() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("blog")).unwrap();
        for name in ["index.html", "about.html", "v1.2.html", "blog.html", "blog/first.html"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }

        for (is_spa, path, expected) in [
            (false, "/about", "about.html"),
            (false, "/v1.2", "v1.2.html"),
            (false, "/blog", "blog.html"),
            (false, "//blog//first", "blog/first.html"),
            (false, "/docs", "redirect"),
            (false, "/docs/", "index.html"),
            (false, "/docs/about", "about.html"),
            (false, "/docsabout", "404"),
            (false, "/about.html/", "404"),
            (false, "/cart/7", "404"),
            (true, "/cart/7", "index.html"),
            (true, "/docs/cart/", "index.html"),
            (true, "/missing.js", "404"),
        ] {
            let site = Site::new(open_root(dir.path()).unwrap(), "/docs /blog", is_spa);
            let found = match site.locate(&wanted(path).unwrap(), &HeaderMap::new()).unwrap() {
                (name, Opened::File(..)) => name.display().to_string(),
                (_, Opened::Folder) => "redirect".into(),
                (_, Opened::Nothing) => "404".into(),
            };
            assert_eq!(found, expected, "{path}");
        }
    }
}
