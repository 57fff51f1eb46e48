//! Finds the part of a repository that a deploy of one directory reads. Pure.

use nodectl_project::source::normalize;
use std::path::Path;

/// The directory that holds both `directory` and every build context of its manifest. Empty for the repository's root.
pub(super) fn of(directory: &str, manifest: &[u8]) -> String {
    let manifest = nodectl_model::syntax::text::decode(manifest);
    // The deploy reports an invalid manifest.
    let Ok(top) = manifest.parse::<toml::Table>().map(toml::Value::Table) else {
        return directory.to_owned();
    };
    let environments = top.get("environment").and_then(toml::Value::as_table);
    let tables = std::iter::once(&top).chain(environments.into_iter().flat_map(toml::Table::values));

    let mut scope = Path::new(directory);
    for context in tables.filter_map(|table| table.get("build")?.get("context")?.as_str()) {
        let context = normalize(&Path::new(directory).join(context));
        scope = scope.ancestors().find(|it| context.starts_with(it)).unwrap_or(Path::new(""));
    }
    scope.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_context_above_the_directory_widens_the_scope() {
        for (manifest, expected) in [
            ("", "apps/api"),
            ("build.context = 'src'", "apps/api"),
            ("build.context = '../web'", "apps"),
            ("build.context = '../..'", ""),
            ("environment.staging.build.context = '..'", "apps"),
        ] {
            assert_eq!(super::of("apps/api", manifest.as_bytes()), expected, "{manifest}");
        }
    }

    #[test]
    fn a_manifest_in_utf_16_widens_the_scope() {
        let units = "\u{feff}build.context = '../web'".encode_utf16();
        let manifest: Vec<u8> = units.flat_map(u16::to_le_bytes).collect();
        assert_eq!(super::of("apps/api", &manifest), "apps");
    }
}
