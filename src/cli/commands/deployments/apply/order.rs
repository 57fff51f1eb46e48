//! Reads a set of manifests and orders it by `depends_on`.

use crate::input;
use nodectl_model::manifest::{self, Environments, Manifest, ManifestError};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A valid manifest and its file.
#[derive(Clone, Debug)]
pub(crate) struct ManifestFile {
    pub path: PathBuf,
    pub text: Arc<str>,
    /// The environment whose overrides were applied.
    pub environment: Option<String>,
    /// The apps of that environment that it depends on, by their top-level names.
    pub renamed_apps: BTreeMap<String, String>,
    variants: Arc<Environments>,
}

impl ManifestFile {
    pub fn read(path: &Path) -> Result<Self, Vec<ManifestError>> {
        let text = input::read_manifest(path).map_err(|error| vec![input::manifest_error(path, &error)])?;
        Self::parse(path, &text)
    }

    /// The manifest in `environment`. One that does not define the environment is the same in all.
    pub fn in_environment(&self, environment: Option<&str>) -> Self {
        let environment = environment.filter(|name| self.variants.named.contains_key(*name));
        Self { environment: environment.map(str::to_owned), ..self.clone() }
    }

    pub fn environments(&self) -> Vec<String> {
        self.variants.named.keys().cloned().collect()
    }

    pub fn manifest(&self) -> &Manifest {
        self.variants.get(self.environment.as_deref())
    }

    pub fn app(&self) -> &str {
        self.manifest().app.as_str()
    }

    pub fn app_in(&self, environment: Option<&str>) -> &str {
        self.variants.get(environment).app.as_str()
    }

    /// The app's names, without overrides and in each environment.
    pub fn all_apps(&self) -> Vec<String> {
        self.variants
            .named
            .values()
            .chain([&self.variants.base])
            .map(|manifest| manifest.app.to_string())
            .collect()
    }

    /// The dependencies in the app's own tenant, which is `tenant` if that is known.
    pub fn local_dependencies(&self, tenant: Option<&str>) -> Vec<&str> {
        let all = self.manifest().spec.network.depends_on.iter();
        let local =
            all.filter(|entry| entry.tenant.as_ref().is_none_or(|name| Some(name.as_str()) == tenant));
        local.map(|entry| entry.app.as_str()).collect()
    }

    fn parse(path: &Path, text: &str) -> Result<Self, Vec<ManifestError>> {
        let variants = manifest::parse_environments(&path.display().to_string(), text)?;
        Ok(Self {
            path: path.to_owned(),
            text: text.into(),
            environment: None,
            renamed_apps: BTreeMap::new(),
            variants: Arc::new(variants),
        })
    }
}

/// Separates the valid files from the errors of the others.
pub(crate) fn partition(
    results: impl Iterator<Item = Result<ManifestFile, Vec<ManifestError>>>,
) -> (Vec<ManifestFile>, Vec<ManifestError>) {
    let (mut files, mut errors) = (Vec::new(), Vec::new());
    for result in results {
        match result {
            Ok(file) => files.push(file),
            Err(more) => errors.extend(more),
        }
    }
    (files, errors)
}

/// Orders `files` so that each follows its dependencies, and otherwise keeps their order.
/// Dependencies outside the set are left for the cluster to resolve.
///
/// # Errors
/// Every app that has two manifests, or else one cycle.
pub(crate) fn by_dependencies(
    mut files: Vec<ManifestFile>,
    tenant: Option<&str>,
) -> Result<Vec<ManifestFile>, Vec<ManifestError>> {
    check_unique(&files)?;
    follow_renamed(&mut files);

    let (mut waiting, mut ordered) = (files, Vec::new());
    while !waiting.is_empty() {
        match waiting.iter().position(|file| first_dependency(file, &waiting, tenant).is_none()) {
            Some(index) => ordered.push(waiting.remove(index)),
            None => return Err(vec![describe_cycle(&waiting, tenant)]),
        }
    }

    Ok(ordered)
}

fn check_unique(files: &[ManifestFile]) -> Result<(), Vec<ManifestError>> {
    let (mut paths, mut errors) = (BTreeMap::new(), Vec::new());
    for file in files {
        let first: &PathBuf = paths.entry(file.app()).or_insert(&file.path);
        if *first != file.path {
            let message = format!("app {} is also defined in {}: keep one", file.app(), first.display());
            errors.push(file_error(&file.path, "app", message));
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// If staging renames `search`, the staging apps that inherit that dependency get the renamed one.
fn follow_renamed(files: &mut [ManifestFile]) {
    let renamed = files.iter().filter(|file| file.app() != file.app_in(None));
    let renamed: BTreeMap<String, String> =
        renamed.map(|file| (file.app_in(None).to_owned(), file.app().to_owned())).collect();

    for file in files {
        let Some(name) = file.environment.clone() else { continue };
        let dependencies = file.local_dependencies(None).into_iter();
        let own = dependencies.filter_map(|app| Some((app.to_owned(), renamed.get(app)?.clone()))).collect();
        file.renamed_apps = own;
        if let Some(manifest) = Arc::make_mut(&mut file.variants).named.get_mut(&name) {
            manifest.follow_renamed(&file.renamed_apps);
        }
    }
}

fn first_dependency<'a>(
    file: &ManifestFile,
    among: &'a [ManifestFile],
    tenant: Option<&str>,
) -> Option<&'a ManifestFile> {
    file.local_dependencies(tenant).into_iter().find_map(|app| among.iter().find(|other| other.app() == app))
}

/// Every file in `waiting` depends on another in it, so following the dependencies reaches a cycle.
fn describe_cycle(waiting: &[ManifestFile], tenant: Option<&str>) -> ManifestError {
    let next = |file: &ManifestFile| first_dependency(file, waiting, tenant).expect("every file is blocked");
    let mut path = vec![&waiting[0]];
    let cycle = loop {
        let file = next(path[path.len() - 1]);
        match path.iter().position(|visited| visited.app() == file.app()) {
            Some(start) => break path.split_off(start),
            None => path.push(file),
        }
    };

    let steps: Vec<String> =
        cycle.iter().map(|file| format!("{} ({})", file.app(), file.path.display())).collect();
    let (first, second) = (cycle[0], next(cycle[0]));
    let message = format!("dependency cycle: {} -> {}; remove one entry", steps.join(" -> "), first.app());
    let mut entries = first.manifest().spec.network.depends_on.iter();
    let entry = entries.find(|entry| entry.app == second.manifest().app).expect("the cycle follows an entry");
    first.manifest().dependency_error(entry, message)
}

fn file_error(path: &Path, key: &str, message: String) -> ManifestError {
    ManifestError { file: path.display().to_string(), line: 1, key: key.to_owned(), message }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Orders files named after their position, given as an app and its `depends_on`.
    fn order(apps: &[(&str, &[&str])]) -> Result<String, String> {
        let files = apps.iter().enumerate().map(|(index, (app, depends_on))| {
            let text = format!("app = {app:?}\ndepends_on = {depends_on:?}");
            ManifestFile::parse(Path::new(&format!("{index}.toml")), &text).unwrap()
        });
        let ordered =
            by_dependencies(files.collect(), Some("shop")).map_err(|errors| errors[0].to_string())?;
        Ok(ordered.iter().map(ManifestFile::app).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn dependencies_in_the_set_come_first() {
        let ordered =
            order(&[("web", &["api", "other"]), ("api", &["shop/db"]), ("db", &["billing/web"]), ("z", &[])]);
        assert_eq!(ordered.unwrap(), "db api web z");
    }

    #[test]
    fn a_cycle_is_reported_with_only_its_own_files() {
        let error = order(&[("web", &["a"]), ("a", &["b"]), ("b", &["a"])]).unwrap_err();
        assert_eq!(error, "1.toml:2: dependency cycle: a (1.toml) -> b (2.toml) -> a; remove one entry");
    }

    #[test]
    fn inherited_dependency_follows_the_app_that_its_environment_renames() {
        let dependencies = |web: &str| {
            let files = [web, "app = 'db'\nenvironment.test.app = 'db-test'"].map(|text| {
                let file = ManifestFile::parse(Path::new(&text[7..9]), text).unwrap();
                file.in_environment(Some("test"))
            });
            let ordered = by_dependencies(files.into(), None).unwrap();
            let first = ordered[0].app().to_owned();
            let entries = ordered.iter().flat_map(|file| &file.manifest().spec.network.depends_on);
            format!("{first}: {}", entries.map(ToString::to_string).collect::<String>())
        };
        let web = "app = 'web'\ndepends_on = ['db']\n";
        assert_eq!(dependencies(web), "web: db");

        let web = format!("{web}[environment.test]\napp = 'web-test'\n");
        assert_eq!(dependencies(&web), "db-test: db-test as db");
        assert_eq!(dependencies(&format!("{web}depends_on = ['db-test']")), "db-test: db-test");
        assert_eq!(dependencies(&format!("{web}depends_on = ['db']")), "web-test: db");
    }

    #[test]
    fn two_manifests_for_one_app_are_refused() {
        let error = order(&[("web", &[]), ("web", &[])]).unwrap_err();
        assert_eq!(error, "1.toml:1: app web is also defined in 0.toml: keep one");
    }
}
