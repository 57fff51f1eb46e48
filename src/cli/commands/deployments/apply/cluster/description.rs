//! The tables and keys of the cluster file. A test holds `docs/schemas/nodectl-cluster.json` to them.

use super::values::{Cpu, Joined, Period, Size, Text};
use nodectl_model::backup::Store;
use nodectl_model::database::Engine;
use nodectl_proto::v1;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The key of `[ingress]` that names the variable with the key of an external ACME account.
pub const EAB_KEY_VARIABLE: &str = "acme_eab_key_env";

pub type Variables = BTreeMap<String, Text>;

/// The options of `ingress set`, with underscores.
pub type Ingress = BTreeMap<String, Joined>;

/// A cluster file, or the same facts about a running cluster.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Description {
    pub backups: Option<Backups>,
    pub ingress: Option<Ingress>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tenant: BTreeMap<String, Quota>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub receiver: BTreeMap<String, Receiver>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub outside: BTreeMap<String, Outside>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub config: BTreeMap<String, Variables>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub database: BTreeMap<String, Database>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub project: BTreeMap<String, Project>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub app: BTreeMap<String, App>,
    /// The overrides of each environment, as they are written.
    #[serde(default, skip_serializing)]
    pub environment: BTreeMap<String, toml::Table>,
    /// The environment that owns the tables above on a cluster with several environments.
    #[serde(skip_serializing)]
    pub production: Option<String>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Backups {
    pub store: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub endpoint: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub region: String,
    pub path_style: Option<bool>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub ca: String,
    pub schedule: Option<String>,
    pub retention: Option<Period>,
}

impl Backups {
    /// Whether these are the settings of a cluster that has set none, which a file need not name.
    pub fn is_implied(&self) -> bool {
        let implied = Store::built_in(String::new());
        self.store == implied.url
            && self.schedule.as_ref() == Some(&implied.schedule)
            && self.retention.is_some_and(|retention| retention.0 == implied.retention_ms)
    }
}

/// `None` is no limit.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Quota {
    pub cpu: Option<Cpu>,
    pub memory: Option<Size>,
    pub instances: Option<u64>,
    pub builds: Option<u64>,
    pub images: Option<Size>,
    pub volumes: Option<u64>,
    pub volume_size: Option<Size>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Receiver {
    pub kind: String,
    /// The name of the variable that has the URL.
    pub url_env: String,
    pub password_env: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub teams: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub critical_only: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub deploys: bool,
    pub interval: Option<Period>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub from: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub to: Vec<String>,
    pub tls: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub ca: String,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Outside {
    #[serde(default, skip_serializing_if = "is_default")]
    pub addresses: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tcp_port: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub node: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tls: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tls_name: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub ca: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub host_header: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub health: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub app: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub app_percent: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub route: Vec<toml::Table>,
}

/// The text in which the API has the routes of an outside service.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Routes {
    #[serde(default, skip_serializing_if = "is_default")]
    pub route: Vec<toml::Table>,
}

/// `None` keeps the value of an existing database.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Database {
    pub engine: Engine,
    pub image: Option<String>,
    pub members: Option<u32>,
    pub memory: Option<Size>,
    pub cpu: Option<Cpu>,
    pub settings: Option<Variables>,
    /// The variable of each app, as for `db attach`. `VARIABLE=NAME` gives the app its own database of that name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub attach: BTreeMap<String, String>,
}

/// A Compose project. Its paths start at the cluster file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct Project {
    /// Replaces the name of the table, so that an environment can have a project of its own.
    pub name: Option<String>,
    pub files: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub profiles: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub env_files: Vec<String>,
}

/// The settings of an app that are not in its manifest.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct App {
    /// The variables of `secret set -a`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub secrets: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub config: Variables,
    /// In a running cluster: the variables of `config` whose values no cluster file has stated.
    #[serde(skip)]
    pub private: Vec<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub scale: BTreeMap<String, u32>,
}

impl Description {
    /// Each table with a name, such as `("database", "main")`.
    pub fn named_tables(&self) -> Vec<(&'static str, &str)> {
        let tables: [(&str, Vec<&String>); 7] = [
            ("tenant", self.tenant.keys().collect()),
            ("receiver", self.receiver.keys().collect()),
            ("outside", self.outside.keys().collect()),
            ("config", self.config.keys().collect()),
            ("database", self.database.keys().collect()),
            ("project", self.project.keys().collect()),
            ("app", self.app.keys().collect()),
        ];
        let entries = tables.into_iter();
        entries.flat_map(|(table, names)| names.into_iter().map(move |name| (table, name.as_str()))).collect()
    }

    /// Removes the tables whose paths `keeps` rejects, and returns their headers, such as `[database.main]`.
    pub fn retain(&mut self, keeps: impl Fn(&[&str]) -> bool) -> Vec<String> {
        let mut removed = Vec::new();
        let mut is_kept = |path: &[&str]| {
            let is_kept = keeps(path);
            removed.extend((!is_kept).then(|| format!("[{}]", path.join("."))));
            is_kept
        };

        self.backups.take_if(|_| !is_kept(&["backups"]));
        self.ingress.take_if(|_| !is_kept(&["ingress"]));
        self.tenant.retain(|name, _| is_kept(&["tenant", name]));
        self.receiver.retain(|name, _| is_kept(&["receiver", name]));
        self.outside.retain(|name, _| is_kept(&["outside", name]));
        self.config.retain(|name, _| is_kept(&["config", name]));
        self.database.retain(|name, _| is_kept(&["database", name]));
        self.project.retain(|name, _| is_kept(&["project", name]));
        self.app.retain(|name, _| is_kept(&["app", name]));
        removed
    }

    /// The name in the cluster of the project in the table `key`.
    pub fn project_name<'a>(&'a self, key: &'a str) -> &'a str {
        self.project.get(key).and_then(|project| project.name.as_deref()).unwrap_or(key)
    }
}

impl Quota {
    pub fn from_wire(quota: v1::Quota) -> Self {
        Self {
            cpu: quota.cpu_milli.map(Cpu),
            memory: quota.memory_bytes.map(Size),
            instances: quota.instances,
            builds: quota.builds,
            images: quota.image_bytes.map(Size),
            volumes: quota.volumes,
            volume_size: quota.volume_bytes.map(Size),
        }
    }

    pub fn to_wire(&self) -> v1::Quota {
        v1::Quota {
            cpu_milli: self.cpu.map(|cpu| cpu.0),
            memory_bytes: self.memory.map(|size| size.0),
            instances: self.instances,
            builds: self.builds,
            image_bytes: self.images.map(|size| size.0),
            volumes: self.volumes,
            volume_bytes: self.volume_size.map(|size| size.0),
        }
    }
}

impl Outside {
    pub fn from_wire(spec: v1::OutsideSpec) -> Result<Self, toml::de::Error> {
        Ok(Self {
            route: toml::from_str::<Routes>(&spec.routes)?.route,
            addresses: spec.addresses,
            tcp_port: spec.tcp_port,
            node: spec.node,
            tls: spec.tls,
            tls_name: spec.tls_name,
            ca: spec.tls_ca,
            host_header: spec.host_header,
            health: spec.health_path,
            app: spec.app,
            app_percent: spec.app_percent,
        })
    }

    pub fn to_wire(&self) -> v1::OutsideSpec {
        v1::OutsideSpec {
            routes: toml::to_string(&Routes { route: self.route.clone() }).expect("tables are TOML"),
            addresses: self.addresses.clone(),
            tcp_port: self.tcp_port,
            node: self.node.clone(),
            tls: self.tls,
            tls_name: self.tls_name.clone(),
            tls_ca: self.ca.clone(),
            host_header: self.host_header.clone(),
            health_path: self.health.clone(),
            app: self.app.clone(),
            app_percent: self.app_percent,
        }
    }
}

pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
