//! The files that identify the language of an app, and so its buildpack.

use super::package::Package;
use super::source::find_dockerfile;
use std::path::Path;

/// Files that suggest an official buildpack, in order of precedence. Its `bin/detect` decides.
pub const LANGUAGES: [(&str, &[&str]); 9] = [
    ("heroku/ruby", &["Gemfile"]),
    ("heroku/nodejs", &["package.json"]),
    ("heroku/clojure", &["project.clj"]),
    ("heroku/python", &["requirements.txt", "pyproject.toml", "Pipfile", "setup.py"]),
    ("heroku/java", &["pom.xml"]),
    ("heroku/gradle", &["gradlew", "build.gradle", "build.gradle.kts"]),
    ("heroku/scala", &["build.sbt"]),
    ("heroku/php", &["composer.json", "index.php"]),
    ("heroku/go", &["go.mod"]),
];

/// Whether a directory looks like the source of an app for a buildpack.
pub fn recognizes(directory: &Path) -> bool {
    let markers = LANGUAGES.iter().flat_map(|(_, files)| *files);
    markers.chain(&["Procfile", ".buildpacks"]).any(|file| directory.join(file).is_file())
}

/// Whether a directory says how it is built or started. An `index.html` in it is then source code.
pub fn declares_build(directory: &Path) -> bool {
    let package = Package::read(directory);
    find_dockerfile(directory).is_some()
        || ["Procfile", ".buildpacks"].iter().any(|file| directory.join(file).is_file())
        || package.has_build()
        || package.starts_own_code()
}
