//! Creates the databases and config that an app needs, with the code of `apply`.
//!
//! A cluster file describes production. Only the tables that are copied here apply, so a new kind of table stays
//! out until it is known to be local.

use crate::client::Client;
use crate::commands::deployments::apply::cluster::compare;
use crate::commands::deployments::apply::cluster::file::{ClusterFile, FILE_NAME};
use crate::commands::deployments::apply::cluster::observe::Observed;
use crate::commands::deployments::apply::directory::is_cluster_file;
use crate::failure::Failure;
use crate::output::Out;
use nodectl_model::app::AppSpec;
use nodectl_model::database::Engine;
use nodectl_project::dotenv::Variables;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The local part of a cluster file, for one app.
pub(super) struct Resources {
    file: ClusterFile,
    app: String,
    /// The variable of each database that the app gets.
    variables: BTreeSet<String>,
    /// The databases that only the manifest names, so that their engine is a guess.
    undeclared: BTreeSet<String>,
}

/// The databases and config sets that a manifest names, and that do not exist.
pub(super) struct Missing {
    databases: BTreeSet<String>,
    config_sets: BTreeSet<String>,
}

impl Missing {
    /// `None` if nothing is missing.
    pub async fn find(spec: &AppSpec, client: &Client) -> anyhow::Result<Option<Self>> {
        let mut databases: BTreeSet<String> =
            spec.network.databases.iter().map(|named| named.database.to_string()).collect();
        let mut config_sets: BTreeSet<String> = spec.config_sets().iter().map(ToString::to_string).collect();
        if databases.is_empty() && config_sets.is_empty() {
            return Ok(None);
        }

        let actual = Box::pin(Observed::read(client)).await?.actual;
        databases.retain(|name| !actual.database.contains_key(name));
        config_sets.retain(|name| !actual.config.contains_key(name));
        let is_complete = databases.is_empty() && config_sets.is_empty();
        Ok((!is_complete).then_some(Self { databases, config_sets }))
    }
}

/// The file in `dir`, or else the nearest one above it in the same Git repository.
pub(super) fn find_cluster_file(dir: &Path) -> Option<PathBuf> {
    find_cluster_file_of(dir, dir.metadata().ok()?.uid())
}

/// A file above `dir` must belong to `owner`. Anyone can make `/tmp` a repository, and variables can run code.
fn find_cluster_file_of(dir: &Path, owner: u32) -> Option<PathBuf> {
    let dir = dir.canonicalize().ok()?;
    let is_trusted =
        |path: &Path| path.starts_with(&dir) || path.symlink_metadata().is_ok_and(|file| file.uid() == owner);
    let depth = dir.ancestors().position(|parent| parent.join(".git").exists()).unwrap_or(0);
    let mut files = dir.ancestors().take(depth + 1).map(|parent| parent.join(FILE_NAME));
    files.find(|path| path.is_file() && is_trusted(path) && is_cluster_file(path))
}

impl Resources {
    pub fn read(dir: &Path, app: &str, spec: &AppSpec) -> anyhow::Result<Self> {
        let file = find_cluster_file(dir).map(|path| ClusterFile::read(&path)).transpose();
        let mut file = file.map_err(Failure::of_manifest)?.unwrap_or_default();
        let mut all = std::mem::take(&mut file.wanted);
        let local = &mut file.wanted;

        for set in spec.config_sets() {
            local.config.extend(all.config.remove_entry(set.as_str()));
        }
        if let Some((name, mut settings)) = all.app.remove_entry(app) {
            settings.scale.clear();
            local.app.insert(name, settings);
        }

        let mut variables = BTreeSet::new();
        let mut undeclared = BTreeSet::new();
        // Trial mode has no databases.
        if !nodectl_base::trial::is_enabled() {
            for named in &spec.network.databases {
                let name = named.database.to_string();
                if !all.database.contains_key(&name) {
                    let engine = guess_engine(&name, named.variable.as_deref());
                    all.database.insert(name.clone(), toml::from_str(&format!("engine = '{engine}'"))?);
                    undeclared.insert(name.clone());
                }
                let database = &all.database[&name];
                variables
                    .insert(named.variable.clone().unwrap_or_else(|| database.engine.variable().to_owned()));
                local.database.insert(name, database.clone());
            }
            local.database.extend(all.database.into_iter().filter(|(_, it)| it.attach.contains_key(app)));
        }

        for database in local.database.values_mut() {
            database.attach.retain(|name, _| name == app);
            variables.extend(database.attach.values().cloned());
            // Production's size may not fit this machine, and its settings depend on that size.
            database.members = None;
            database.memory = None;
            database.cpu = None;
            database.settings = None;
        }
        Ok(Self { file, app: app.to_owned(), variables, undeclared })
    }

    pub fn database_variables(&self) -> BTreeSet<String> {
        self.variables.clone()
    }

    /// Lets the variables of `.env` override the app's config.
    pub fn yield_to(&mut self, variables: &Variables) {
        if let Some(settings) = self.file.wanted.app.get_mut(&self.app) {
            settings.config.retain(|name, _| !variables.contains_key(name));
            settings.secrets.retain(|name| !variables.contains_key(name));
        }
    }

    /// Limits the changes to the creation of `missing`.
    pub fn keep_only(&mut self, missing: &Missing) {
        let wanted = &mut self.file.wanted;
        wanted.app.clear();
        wanted.config.retain(|name, _| missing.config_sets.contains(name));
        wanted.database.retain(|name, _| missing.databases.contains(name));
    }

    /// Returns when the databases are ready.
    pub async fn apply(mut self, client: &Client, out: &Out) -> anyhow::Result<()> {
        if self.file.wanted.named_tables().is_empty() {
            return Ok(());
        }

        let observed = Box::pin(Observed::read_for(&self.file.wanted, false, client)).await?;
        for (name, database) in &mut self.file.wanted.database {
            if let Some(existing) =
                observed.actual.database.get(name).filter(|_| self.undeclared.contains(name))
            {
                database.engine = existing.engine;
            }
        }

        for change in
            compare::changes(&self.file, &observed, &BTreeMap::new(), false).map_err(Failure::of_manifest)?
        {
            change.show(out)?;
            // The status tells only of Ctrl-C, which `dev` handles itself.
            let _ = Box::pin(change.perform(client, out)).await?;
        }
        Ok(())
    }
}

fn guess_engine(name: &str, variable: Option<&str>) -> Engine {
    let words = format!("{name} {}", variable.unwrap_or_default()).to_ascii_lowercase();
    if ["redis", "valkey", "cache"].iter().any(|word| words.contains(word)) {
        Engine::Valkey
    } else {
        Engine::Postgres
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRODUCTION: &str = "
        ingress.domain = 'apps.example.com'
        backups.store = 's3://acme/prod'
        receiver.ops = { kind = 'slack', url_env = 'SLACK_URL' }
        outside.legacy.addresses = ['legacy.example.com:80']
        tenant.other = {}
        config = { common = { A = '1' }, unused = { B = '2' } }
        database.main = { engine = 'postgres', image = 'postgres:17', members = 3, memory = '64GB' }
        database.jobs = { engine = 'valkey', attach = { shop = 'JOBS_URL', blog = 'JOBS_URL' } }
        database.staging.engine = 'postgres'
        app.shop = { config = { C = '3' }, scale = { web = 40 } }
        app.blog.config = { D = '4' }";

    #[test]
    fn file_above_the_directory_counts_only_in_a_repository_and_with_the_same_owner() {
        let temporary = tempfile::tempdir().unwrap();
        let top = temporary.path().canonicalize().unwrap();
        let app = top.join("app");
        std::fs::create_dir(&app).unwrap();
        std::fs::write(top.join(FILE_NAME), PRODUCTION).unwrap();
        assert_eq!(find_cluster_file(&app), None);

        std::fs::create_dir(top.join(".git")).unwrap();
        assert_eq!(find_cluster_file(&app), Some(top.join(FILE_NAME)));
        assert_eq!(find_cluster_file_of(&app, app.metadata().unwrap().uid() + 1), None);
    }

    #[test]
    fn only_the_local_tables_of_the_app_are_taken() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE_NAME), PRODUCTION).unwrap();
        let manifest = "app = 'shop'\nconfig = ['common']\ndatabases = ['main', 'redis']";
        let spec = nodectl_model::manifest::parse("nodectl.toml", manifest).unwrap().spec;

        let resources = Resources::read(dir.path(), "shop", &spec).unwrap();
        let expected = "
            config.common.A = '1'
            database.main = { engine = 'postgres', image = 'postgres:17' }
            database.jobs = { engine = 'valkey', attach = { shop = 'JOBS_URL' } }
            database.redis.engine = 'valkey'
            app.shop.config.C = '3'";
        assert_eq!(
            toml::Table::try_from(&resources.file.wanted).unwrap(),
            toml::from_str::<toml::Table>(expected).unwrap()
        );
        assert_eq!(Vec::from_iter(resources.variables), ["DATABASE_URL", "JOBS_URL", "REDIS_URL"]);
    }
}
