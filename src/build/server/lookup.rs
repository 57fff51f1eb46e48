//! Chooses the file for a path: index pages, `.html` left out, route prefixes and the single-page fallback.

use super::file::{Opened, open};
use super::path::RequestPath;
use super::retained::{self, Retained};
use http::HeaderMap;
use nodectl_model::ids::TenantName;
use nodectl_model::manifest::site::{PREFIXES_VARIABLE, SPA_VARIABLE};
use nodectl_model::routes::assets::is_hashed;
use nodectl_model::routes::cache::site_mark;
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
    /// See [`site_mark`].
    pub mark: String,
}

/// The answer to a path.
pub(super) struct Located {
    pub name: PathBuf,
    pub opened: Opened,
    /// It is the single-page fallback, or an earlier release's file, which expires.
    pub is_substitute: bool,
}

impl Site {
    pub fn from_environment(root: File) -> Self {
        let variable = |name| std::env::var(name).unwrap_or_default();
        let retained = Retained::beside(&root).filter(|_| variable(retained::VARIABLE) != "false");
        let tenant =
            std::env::var("NODECTL_TENANT").unwrap_or_else(|_| TenantName::default_tenant().to_string());
        let mark = site_mark(&tenant, &variable("NODECTL_APP"), &variable("NODECTL_PROCESS"));
        Self {
            retained,
            mark,
            ..Self::new(root, &variable(PREFIXES_VARIABLE), variable(SPA_VARIABLE) == "true")
        }
    }

    fn new(root: File, prefixes: &str, is_spa: bool) -> Self {
        let prefixes = prefixes.split_whitespace().map(|prefix| PathBuf::from(prefix.trim_matches('/')));
        // A site that has a folder or file of the prefix's name is already laid out for it.
        let prefixes = prefixes.filter(|prefix| matches!(open(&root, prefix), Ok(Opened::Nothing))).collect();
        Self { root, prefixes, is_spa, retained: None, mark: String::new() }
    }

    /// Returns the file to send with its name, or `Folder` if the URL needs a trailing slash.
    pub fn locate(&self, wanted: &RequestPath, headers: &HeaderMap) -> io::Result<Located> {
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

        if let Some((name, opened)) = found {
            return Ok(Located { name, opened, is_substitute: false });
        }

        if let Some(retained) = &self.retained
            && path.to_str().is_some_and(is_hashed)
            && let Some(opened) = retained.open(path, nodectl_base::clock::now().unix_ms / 1000)?
        {
            return Ok(Located { name: path.into(), opened, is_substitute: true });
        }

        let fallback = if self.is_spa && is_navigation(path, headers) { file(INDEX.into())? } else { None };
        let (name, opened) = fallback.unwrap_or((PathBuf::new(), Opened::Nothing));
        Ok(Located { name, opened, is_substitute: true })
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
            (true, "/cart/7", "fallback index.html"),
            (true, "/docs/cart/", "fallback index.html"),
            (true, "/missing.js", "404"),
        ] {
            let site = Site::new(open_root(dir.path()).unwrap(), "/docs /blog", is_spa);
            let located = site.locate(&wanted(path).unwrap(), &HeaderMap::new()).unwrap();
            let found = match located.opened {
                Opened::File(..) if located.is_substitute => format!("fallback {}", located.name.display()),
                Opened::File(..) => located.name.display().to_string(),
                Opened::Folder => "redirect".into(),
                Opened::Nothing => "404".into(),
            };
            assert_eq!(found, expected, "{path}");
        }
    }
}
