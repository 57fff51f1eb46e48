//! Finds the projects in a source's subdirectories that may be servers.

use crate::languages::{self, PYTHON};
use crate::languages::{package, python};
use crate::listing::{Listing, split};

/// Directories whose projects support the app's development.
const AUXILIARY: [&str; 18] = [
    "__tests__",
    "bench",
    "benchmarks",
    "cypress",
    "dist",
    "doc",
    "docs",
    "e2e",
    "example",
    "examples",
    "fixtures",
    "samples",
    "scripts",
    "target",
    "test",
    "testdata",
    "tests",
    "tools",
];

pub(crate) fn is_auxiliary(directory_name: &str) -> bool {
    AUXILIARY.contains(&directory_name) || directory_name.ends_with("-examples")
}

/// One project file for each such directory. The modules and plugins of another project do not count.
pub(crate) fn find<'a>(source: &'a Listing<'_>) -> Vec<&'a str> {
    let mut top: Vec<&str> = languages::detect(source).into_iter().map(|(name, _)| name).collect();
    top.extend(languages::OTHER_LANGUAGES.iter().filter(|(file, _)| source.has(file)).map(|(_, name)| *name));

    let mut paths: Vec<&str> =
        source.paths().filter(|path| path.contains('/') && !path.split('/').any(is_auxiliary)).collect();
    paths.sort_by_key(|path| path.matches('/').count());

    let mut found: Vec<&str> = Vec::new();
    for path in paths {
        let (directory, name) = split(path);
        let Some(language) = languages::of_file(name) else { continue };
        if found.iter().any(|outer| directory.starts_with(split(outer).0)) {
            continue;
        }

        let is_server = if name == package::FILE {
            let package = source.package(directory);
            package.starts_own_code()
                || (package.uses_server_framework()
                    && package.script("start").or(package.script("dev")).is_some())
                || (package.has_server() && package.depends_on("next"))
        } else if top.contains(&language) {
            language == PYTHON && !matches!(python::start(&source.below(directory)), Ok(None))
        } else {
            !languages::is_hugo_site(&source.below(directory))
        };
        found.extend(is_server.then_some(path));
    }
    found
}
