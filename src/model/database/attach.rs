//! Gives apps the URLs of databases. An app names a database in its manifest's `databases`, or
//! `db attach` names the app in the database's record. Each release stores the union of both.

use super::Database;
use super::own::OwnName;
use crate::app::AppSpec;
use crate::app::config::{Merged, Origin, check_variable};
use crate::app::network::Dependency;
use crate::app::secret::named;
use crate::apply::Effects;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{AppKey, AppName, SecretName};
use crate::state::ClusterState;
use crate::syntax::suggest::nearest;
use std::collections::BTreeMap;
use std::fmt;

/// Every server keeps the record in memory, and a snapshot record is limited in size.
const ATTACHMENTS_MAX: usize = 1000;

/// An entry of a manifest's `databases`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DatabaseUse {
    pub database: AppName,
    /// `None` is the engine's usual variable.
    pub variable: Option<String>,
    /// The `blog` of `main/blog`; `None` is the server's shared database.
    pub own: Option<OwnName>,
}

/// The database whose URL a variable gets.
#[derive(Clone, Copy, Debug)]
pub struct ResolvedDatabase<'a> {
    pub server: &'a Database,
    pub own: Option<&'a OwnName>,
}

impl ResolvedDatabase<'_> {
    pub fn url_secret(&self) -> SecretName {
        self.server.url_secret(self.own)
    }
}

/// `main` or `main/blog`.
impl fmt::Display for ResolvedDatabase<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&OwnName::join(&self.server.key.app, self.own))
    }
}

impl ClusterState {
    /// The databases that a release of `app` gets, by variable.
    ///
    /// # Errors
    /// The cause and the fix, if a database is missing or two claim one variable.
    pub fn resolve_databases(
        &self,
        app: &AppKey,
        spec: &AppSpec,
    ) -> Result<BTreeMap<String, ResolvedDatabase<'_>>, String> {
        let mut uses: Vec<(String, ResolvedDatabase<'_>)> = self.attachments_of(app).collect();
        for DatabaseUse { database, variable, own } in &spec.network.databases {
            let server =
                self.usable_database(&AppKey { tenant: app.tenant.clone(), app: database.clone() })?;
            let variable = variable.clone().unwrap_or_else(|| server.engine.variable().to_owned());
            let known = own.as_ref().and_then(|own| server.own.databases.get_key_value(own));
            if let (Some(own), None) = (own, known) {
                return Err(format!(
                    "there is no database {database}/{own}: a deploy of the manifest creates it"
                ));
            }
            uses.push((variable, ResolvedDatabase { server, own: known.map(|(name, _)| name) }));
        }

        let mut resolved = BTreeMap::new();
        for (variable, database) in uses {
            let Some(other) = resolved.insert(variable.clone(), database) else { continue };
            if other.server.key != database.server.key || other.own != database.own {
                return Err(format!(
                    "the databases {other} and {database} would both set {variable}: name the variables, as in \
                     databases = {{ OTHER_URL = \"{database}\" }}, or detach one"
                ));
            }
        }

        Ok(resolved)
    }

    /// The apps that get the database's URL now or with their next deploy, each with a variable.
    pub fn users_of_database(&self, database: &Database) -> BTreeMap<AppName, String> {
        let mut users = database.attachments.clone();
        for app in self.apps_of(&database.key.tenant).filter(|app| !app.removing) {
            let attached = self.current_releases(app).flat_map(|release| &release.spec.network.attached);
            for (variable, _) in attached.filter(|(_, name)| **name == database.key.app) {
                users.entry(app.key.app.clone()).or_insert_with(|| variable.clone());
            }
        }
        users
    }

    /// Adds the URLs to `merged`, and returns the database of each variable.
    pub(crate) fn inject_databases(
        &self,
        app: &AppKey,
        spec: &AppSpec,
        merged: &mut Merged,
    ) -> BTreeMap<String, AppName> {
        // A deploy checks the databases separately, and is refused with the cause.
        let resolved = self.resolve_databases(app, spec).unwrap_or_default();
        for (variable, database) in &resolved {
            let origin = Origin::Dependency(Dependency::local(database.server.key.app.clone()));
            merged.lay_secrets(&origin, &BTreeMap::from([(variable.clone(), database.url_secret())]));
        }

        resolved.into_iter().map(|(variable, database)| (variable, database.server.key.app.clone())).collect()
    }

    pub(super) fn attach_database(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        name: &AppName,
        variable: &str,
        own: Option<&OwnName>,
    ) -> Result<Reply, Rejection> {
        let mut database = self.cloned_database(key)?;
        self.living_app(key)?;
        let app = AppKey { tenant: key.tenant.clone(), app: name.clone() };
        check_variable(variable, "").map_err(Rejection::Invalid)?;
        if self.databases.contains_key(&app) {
            return Err(Rejection::Invalid(format!("{app} is a database, not an app")));
        }
        let full_name = OwnName::join(&key.app, own);
        if own.is_some_and(|own| !database.own.databases.contains_key(own)) {
            return Err(Rejection::NotFound(format!("there is no database {full_name}")));
        }
        let present = database.own.attached.get(name);
        if database.attachments.contains_key(name) && present != own {
            return Err(Rejection::Conflict(format!(
                "app {app} is attached to {}, whose data it would leave behind: add --replace, or name both in its \
                 manifest's `databases`",
                OwnName::join(&key.app, present)
            )));
        }
        if database.attachments.get(name).is_some_and(|known| known == variable) {
            return Ok(Reply::Unchanged);
        }
        if let Some(source) = self.other_source_of(&app, variable, key, own) {
            return Err(Rejection::Conflict(format!(
                "app {app} already gets {variable} from {source}: remove that first, or choose another variable \
                 with --as"
            )));
        }
        if database.attachments.len() >= ATTACHMENTS_MAX {
            return Err(Rejection::Conflict(format!(
                "database {key} has {ATTACHMENTS_MAX} attachments already"
            )));
        }

        database.attachments.insert(name.clone(), variable.to_owned());
        database.own.attached.extend(own.map(|own| (name.clone(), own.clone())));
        self.put_database(fx, database);
        let message = format!("database {full_name} attached as {variable}");
        fx.event(EventKind::ConfigChanged, Some(&app), app.to_string(), message);
        Ok(Reply::Done)
    }

    pub(super) fn detach_database(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        name: &AppName,
    ) -> Result<Reply, Rejection> {
        let mut database = self.cloned_database(key)?;
        let app = AppKey { tenant: key.tenant.clone(), app: name.clone() };
        if database.attachments.remove(name).is_some() {
            database.own.attached.remove(name);
            self.put_database(fx, database);
            fx.event(
                EventKind::ConfigChanged,
                Some(&app),
                app.to_string(),
                format!("database {key} detached"),
            );
            return Ok(Reply::Done);
        }

        let release = self.app(&app).and_then(|app| self.base_release(app));
        if release.is_some_and(|it| it.spec.network.databases.iter().any(|entry| entry.database == key.app)) {
            return Err(Rejection::Conflict(format!(
                "the manifest of app {app} names database {key}: take it out of `databases`, and deploy"
            )));
        }
        Ok(Reply::Unchanged)
    }

    pub(super) fn check_unattached(&self, database: &Database) -> Result<(), Rejection> {
        let key = &database.key;
        let users = self.users_of_database(database).into_keys();
        let users: Vec<AppKey> = users
            .map(|app| AppKey { tenant: key.tenant.clone(), app })
            .filter(|user| self.app(user).is_some_and(|app| !app.removing))
            .collect();

        let Some(first) = users.first() else { return Ok(()) };
        Err(Rejection::Conflict(format!(
            "database {key} is attached to {}: remove the app, or roll it out after `nodectl db detach {key} -a \
             {first}` or without {key} in its `databases`",
            named(&users)
        )))
    }

    fn attachments_of<'a>(
        &'a self,
        app: &AppKey,
    ) -> impl Iterator<Item = (String, ResolvedDatabase<'a>)> + use<'a> {
        let name = app.app.clone();
        let living = self
            .databases_of(&app.tenant)
            .filter(move |it| self.app(&it.key).is_some_and(|app| !app.removing));
        living.filter_map(move |server| {
            let variable = server.attachments.get(&name)?.clone();
            Some((variable, ResolvedDatabase { server, own: server.own.attached.get(&name) }))
        })
    }

    fn usable_database(&self, key: &AppKey) -> Result<&Database, String> {
        let is_removing = self.app(key).is_some_and(|app| app.removing);
        match self.database(key) {
            Some(_) if is_removing => Err(format!("database {key} is being removed")),
            Some(database) => Ok(&**database),
            None if self.app(key).is_some() => {
                Err(format!("{key} is an app, not a managed database: list it in depends_on instead"))
            }
            None => {
                let names = self.databases_of(&key.tenant).map(|database| database.key.app.as_str());
                Err(match nearest(key.app.as_str(), names) {
                    Some(suggestion) => format!("there is no database {key}: did you mean {suggestion}?"),
                    None => {
                        format!("there is no database {key}: create it with `nodectl db add postgres {key}`")
                    }
                })
            }
        }
    }

    /// Describes the source of the app's variable that would hide, or compete with, the URL of `database`.
    fn other_source_of(
        &self,
        app: &AppKey,
        variable: &str,
        database: &AppKey,
        own: Option<&OwnName>,
    ) -> Option<String> {
        let release = self.app(app).and_then(|app| self.base_release(app));
        let spec = release.map(|release| release.spec.clone()).unwrap_or_default();

        let resolved = self.resolve_databases(app, &spec).unwrap_or_default();
        if let Some(other) =
            resolved.get(variable).filter(|other| other.server.key != *database || other.own != own)
        {
            return Some(format!("database {other}"));
        }

        let mut processes = spec.processes.iter();
        let process =
            processes.find(|(_, it)| it.env.contains_key(variable) || it.secrets.contains_key(variable));
        if let Some((name, _)) = process {
            return Some(format!("the env of process {name}"));
        }

        let next = self.configure(app, &spec).ok()?.spec;
        let is_set = next.env.contains_key(variable) || next.secrets.contains_key(variable);
        match next.origin(variable) {
            Origin::Dependency(_) => None,
            Origin::App if is_set => Some(format!("its config (`nodectl config unset {variable} -a {app}`)")),
            origin => is_set.then(|| origin.to_string()),
        }
    }
}
