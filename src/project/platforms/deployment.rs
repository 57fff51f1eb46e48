//! The result of reading a `fly.toml`, `render.yaml` or `app.json`: the manifests of its apps, and their databases.

use super::document::{Key, Node};
use super::keys;
use crate::compose::app_label;
use nodectl_model::app::secret::passwords::password_in;
use nodectl_model::database::Engine;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The ends of host names that lead to the old platform.
const PLATFORM_HOSTS: [&str; 5] =
    [".fly.dev", ".flycast", "fly-global-services", ".herokuapp.com", ".onrender.com"];

#[derive(Default)]
pub struct Deployment {
    /// In the order of the file, which is also that of a deploy.
    pub apps: Vec<App>,
    pub databases: Vec<Database>,
    pub keys: Vec<Key>,
    /// The platform writes the 32 bytes of a generated secret in Base64, and not in hexadecimal.
    pub generates_base64: bool,
}

#[derive(Default)]
pub struct App {
    pub name: String,
    /// The directory of the source in which the manifest lies. Empty for the top.
    pub directory: String,
    /// The variables whose values the user must set as secrets of the app.
    pub required: BTreeSet<String>,
    /// The names of the shared secrets that need a random value.
    pub generated: BTreeSet<String>,
    /// The job that runs once, after the first deploy.
    pub setup_job: Option<String>,
    /// The text of a Dockerfile that the source lacks, and that the manifest names.
    pub dockerfile: Option<String>,
    /// The ignore file of that Dockerfile.
    pub dockerignore: String,
    pub(super) manifest: Value,
    /// The key of the file that each dotted key of the manifest comes from.
    pub(super) origins: BTreeMap<String, Key>,
    /// The names of the variables that the file declares.
    pub(super) variables: BTreeSet<String>,
    pub(super) links: Vec<Link>,
}

/// A variable with the address of another app, whose port is not known yet.
pub(super) struct Link {
    pub variable: String,
    pub app: String,
    /// The text before the port. `None` if the value is only the host.
    pub before_port: Option<String>,
}

#[derive(Clone)]
pub struct Database {
    pub name: String,
    pub engine: Engine,
    pub image: Option<String>,
    pub memory_bytes: Option<u64>,
}

impl App {
    pub(super) fn new(name: &str, node: &Node<'_>) -> Self {
        let mut app = Self { name: name.to_owned(), ..Self::default() };
        app.set("app", name, node);
        app
    }

    /// Sets a dotted key of the manifest.
    pub(super) fn set(&mut self, key: &str, value: impl Into<Value>, node: &Node<'_>) {
        *self.slot(key) = value.into();
        self.origins.insert(key.to_owned(), node.place());
    }

    /// Sets a key, which may have dots itself, in a table of the manifest.
    pub(super) fn insert(&mut self, table: &str, key: &str, value: impl Into<Value>, node: &Node<'_>) {
        self.slot(table)[key] = value.into();
        self.origins.insert(format!("{table}.{key}"), node.place());
    }

    /// Adds to a list of the manifest, unless that has the value.
    pub(super) fn push(&mut self, key: &str, value: impl Into<Value>, node: &Node<'_>) {
        let value = value.into();
        let slot = self.slot(key);
        let mut list = if let Value::Array(list) = slot.take() { list } else { Vec::new() };
        let index = list.len();
        // A manifest has no list of more than 200 values, and a longer one is refused later.
        if !list.iter().take(200).any(|it| *it == value) {
            list.push(value);
        }
        *slot = list.into();

        self.origins.entry(key.to_owned()).or_insert_with(|| node.place());
        self.origins.insert(format!("{key}.{index}"), node.place());
    }

    pub(super) fn get(&self, key: &str) -> &Value {
        key.split('.').fold(&self.manifest, |table, name| &table[name])
    }

    fn slot(&mut self, key: &str) -> &mut Value {
        key.split('.').fold(&mut self.manifest, |table, name| &mut table[name])
    }

    /// Sets a variable to a value that the file has.
    pub(super) fn set_variable(&mut self, name: &str, value: &str, node: &Node<'_>) {
        report_old_host(value, node);
        if password_in(name, value).is_some_and(|password| password.parse::<u32>().is_err()) {
            node.change("it stays a plain variable; if it is a password, use `nodectl secret set`");
        }
        self.declare(name);
        self.insert("env", name, value, node);
    }

    pub(super) fn set_build_argument(&mut self, name: &str, node: &Node<'_>) {
        let value = node.text().unwrap_or_default();
        report_old_host(&value, node);
        self.insert("build.args", name, value, node);
    }

    /// The directory that is served, if the app is a static site.
    pub fn site_directory(&self) -> Option<&str> {
        self.get("build.static").as_str()
    }

    /// The ids of the build's secrets whose values the user must set, each with the name of its variable.
    pub fn required_build_secrets(&self) -> impl Iterator<Item = (&str, &str)> {
        let secrets = self.get("build.secrets").as_object().into_iter().flatten();
        let secrets = secrets.filter_map(|(id, name)| Some((id.as_str(), name.as_str()?)));
        secrets.filter(|(_, name)| self.required.contains(*name))
    }

    /// The variables that get the URL of a database.
    pub fn database_variables(&self) -> Vec<String> {
        keys(self.get("databases"))
    }

    /// Gives a variable a random value. Variables with the same `identity` share it.
    pub(super) fn generate_variable(&mut self, name: &str, identity: &str, node: &Node<'_>) {
        let secret = app_label(identity);
        self.declare(name);
        self.insert("env", name, json!({ "secret": secret }), node);
        self.generated.insert(secret);
    }

    pub(super) fn require_variable(&mut self, name: &str, node: &Node<'_>) {
        if let Err(problem) = nodectl_model::app::config::check_variable(name, "") {
            return node.refuse(problem);
        }
        self.declare(name);
        self.required.insert(name.to_owned());
    }

    /// Gives a variable the URL of a database.
    pub(super) fn attach(&mut self, name: &str, database: &str, node: &Node<'_>) {
        self.forget(name);
        self.insert("databases", name, database, node);
    }

    fn declare(&mut self, name: &str) {
        self.forget(name);
        self.variables.insert(name.to_owned());
    }

    /// A later definition of a variable replaces the earlier one, of whatever kind.
    pub(super) fn forget(&mut self, name: &str) {
        self.required.remove(name);
        self.variables.remove(name);
        self.links.retain(|link| link.variable != name);
        for table in ["env", "databases"] {
            if let Some(table) = self.manifest.get_mut(table).and_then(Value::as_object_mut) {
                table.remove(name);
            }
        }
    }

    /// Adds a job that runs once, after the first deploy.
    pub(super) fn add_setup(&mut self, node: &Node<'_>) {
        let Some(command) = node.string() else { return };
        self.push("job", json!({ "name": "setup", "command": command }), node);
        self.setup_job = Some("setup".to_owned());
        node.change(format!(
            "the first `deploy -f` runs it if it creates the databases; otherwise run `nodectl job run {}/setup` once",
            self.name
        ));
    }
}

impl Database {
    pub(super) fn new(name: &str, engine: Engine) -> Self {
        Self { name: name.to_owned(), engine, image: None, memory_bytes: None }
    }

    pub(super) fn set_postgres_version(&mut self, node: &Node<'_>) {
        let Some(version) = node.string() else { return };
        match version.split('.').next().and_then(|major| major.parse::<u32>().ok()) {
            Some(14) => {
                self.image = Some("postgres:14".to_owned());
                node.change("the image of this version gets no more updates; upgrade the database soon");
            }
            Some(major) if major > 14 => self.image = Some(format!("postgres:{major}")),
            Some(_) => node.change("this version is obsolete, so the database gets the current one"),
            None => node.refuse("must be a version, such as 17"),
        }
    }
}

fn report_old_host(value: &str, node: &Node<'_>) {
    if PLATFORM_HOSTS.iter().any(|host| value.contains(host)) {
        node.change("its value names a host of the old platform; check it");
    }
}
