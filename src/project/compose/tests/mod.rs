//! Compose projects on disk, checked by reading the result with the real manifest parser.

mod loading;
mod mounts;
mod services;
mod stored;
mod templates;
mod values;

use super::*;
use nodectl_model::app::{AppSpec, ProcessSpec};
use serde_json::Value;

/// A project named `shop`. The first file is the one that is loaded.
struct Fixture {
    _root: tempfile::TempDir,
    options: Options,
}

impl Fixture {
    /// A name that ends with a slash is an empty directory.
    fn new(files: &[(&str, &str)]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("shop");
        for (name, text) in files {
            let path = dir.join(name);
            if name.ends_with('/') {
                std::fs::create_dir_all(path).unwrap();
            } else {
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, text).unwrap();
            }
        }

        let options = Options { files: vec![dir.join(files[0].0)], dir, ..Options::default() };
        Self { _root: root, options }
    }

    fn of(text: &str) -> Self {
        Self::new(&[("compose.yaml", text)])
    }

    fn service(&self, name: &str) -> Value {
        self.options.load().unwrap().service(name).clone()
    }

    fn import(&self) -> Project {
        self.options.load().unwrap().translate(Target::Import).unwrap()
    }

    fn deploy_over(&self, deployed: &Deployed) -> Project {
        self.options.load().unwrap().translate(Target::Cluster(deployed)).unwrap()
    }

    fn deploy(&self) -> Project {
        self.deploy_over(&Deployed::default())
    }

    fn error(&self) -> String {
        let result = self.options.load().and_then(|source| source.translate(Target::Import));
        result.err().expect("an error").to_string()
    }
}

impl Project {
    fn app(&self, service: &str) -> &App {
        self.apps.iter().find(|app| app.service == service).unwrap()
    }

    fn spec(&self, service: &str) -> AppSpec {
        let text = self.app(service).text().unwrap();
        nodectl_model::manifest::parse(service, &text)
            .unwrap_or_else(|errors| panic!("{text}{errors:?}"))
            .spec
    }

    fn process(&self, service: &str) -> ProcessSpec {
        self.spec(service).processes.into_values().next().unwrap()
    }

    /// The process as it is written in the manifest, which is valid.
    fn table(&self, service: &str) -> &Value {
        self.spec(service);
        let app = self.app(service);
        &app.manifest["process"][app.process_name]
    }

    /// The keys that are unsupported or refused.
    fn losses(&self) -> Vec<&str> {
        let is_lost =
            |report: &&KeyReport| matches!(report.outcome, Outcome::Unsupported(_) | Outcome::Refused(_));
        let mut keys: Vec<&str> = self
            .keys
            .iter()
            .filter(is_lost)
            .map(|report| report.key.trim_start_matches("services."))
            .collect();
        keys.sort_unstable();
        keys
    }
}
