//! The differences that `apply` leaves alone, each with the command that removes it. Pure.

use super::description::{App, Database, Description};
use super::observe::Observed;
use super::undeclared::{self, Setting};
use crate::commands::projects::manage::project_of;
use nodectl_proto::v1;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The start of a plan's note about an edit that outlasts the deploy.
const KEPT_EDIT: &str = "keeping the edit ";

#[derive(Serialize)]
pub struct Leftover {
    pub description: String,
    pub command: String,
    /// False for a state that no directory can describe.
    pub drift: bool,
}

/// The cluster, and the directory that is compared with it.
pub struct Inputs<'a> {
    /// Only the planned apps are compared.
    pub is_selection: bool,
    pub wanted: &'a Description,
    pub observed: &'a Observed,
    pub volumes: &'a [v1::VolumeView],
    /// Of the manifests and of the projects' services.
    pub plans: Vec<&'a v1::PlanReply>,
    /// The manifests' apps in all their environments.
    pub known_apps: BTreeSet<String>,
    /// The tables of the cluster file in all its environments.
    pub variants: Vec<&'a Description>,
}

pub fn list(inputs: &Inputs<'_>) -> Vec<Leftover> {
    let Inputs { wanted, observed, .. } = *inputs;
    let actual = &observed.actual;
    let described = inputs.variants.iter().flat_map(|tables| tables.named_tables()).collect();
    let mut list = List { described, found: Vec::new() };
    let has_project =
        |tables: &Description, name: &str| tables.project.keys().any(|key| tables.project_name(key) == name);
    let is_of_other_environment = |project: &str| {
        !has_project(wanted, project) && inputs.variants.iter().any(|it| has_project(it, project))
    };

    for (name, status) in &observed.apps {
        match inputs.plans.iter().find(|plan| plan.app == *name) {
            Some(plan) => list.edits(plan, status, inputs),
            None if inputs.is_selection
                || inputs.known_apps.contains(name)
                || project_of(status).is_some_and(is_of_other_environment) => {}
            None => {
                let project =
                    project_of(status).map_or_else(String::new, |project| format!(" of project {project}"));
                list.add(format!("app {name}{project} is not in the directory"), format!("app rm {name}"));
            }
        }
    }
    if inputs.is_selection {
        return list.found;
    }

    for (name, database) in &actual.database {
        wanted.database.get(name).into_iter().for_each(|wanted| list.database(name, database, wanted));
    }

    for (name, variables) in &wanted.config {
        let private = observed.private_in_sets.get(name).into_iter().flatten();
        for variable in private.filter(|variable| !variables.contains_key(*variable)) {
            list.add(
                format!("config set {name} has the variable {variable}, which no cluster file gave it"),
                format!("config unset {variable} --set {name}"),
            );
        }
    }

    list.unlisted("database", "database", &actual.database, "db rm ");
    list.unlisted("config", "config set", &actual.config, "config rm ");
    list.unlisted("outside", "outside service", &actual.outside, "ingress outside rm ");
    let remove_receiver = format!("alert receiver rm {}", observed.receiver_prefix());
    list.unlisted("receiver", "receiver", &actual.receiver, &remove_receiver);
    if observed.is_whole_cluster() {
        let mut tenants = actual.tenant.clone();
        tenants.remove("default");
        list.unlisted("tenant", "tenant", &tenants, "tenant rm ");
        list.add_all(undeclared::of_cluster(actual, &inputs.variants));
    }

    for record in inputs.volumes.iter().filter(|view| view.path.is_empty()).flat_map(|view| &view.record) {
        let app = record.app.as_ref().map_or("", |key| key.app.as_str());
        if !may_get_mounts(app, inputs) {
            let volume = format!("{app}/{}.{}", record.name, record.slot);
            list.push(format!("volume {volume} is not mounted"), format!("volume rm {volume}"), false);
        }
    }
    list.found
}

/// Whether the directory has a release of the app that does not run yet. The cluster's mounts then say nothing about
/// the volumes that the directory needs.
fn may_get_mounts(app: &str, inputs: &Inputs<'_>) -> bool {
    match inputs.plans.iter().find(|plan| plan.app == app) {
        Some(plan) => plan.compared_with != Some(plan.release),
        None => inputs.known_apps.contains(app) && !inputs.observed.apps.contains_key(app),
    }
}

struct List<'a> {
    /// The tables of all environments.
    described: BTreeSet<(&'a str, &'a str)>,
    found: Vec<Leftover>,
}

impl List<'_> {
    fn edits(&mut self, plan: &v1::PlanReply, status: &v1::AppStatus, inputs: &Inputs<'_>) {
        let name = &plan.app;
        let empty = App::default();
        let wanted = inputs.wanted.app.get(name).unwrap_or(&empty);
        let actual = inputs.observed.actual.app.get(name).unwrap_or(&empty);

        for edit in plan.notes.iter().filter_map(|note| note.strip_prefix(KEPT_EDIT)) {
            self.add(format!("app {name} has the edit {edit}"), "apply DIR --discard-edits".to_owned());
        }
        let is_declared = |name: &String| wanted.config.contains_key(name) || wanted.secrets.contains(name);
        for variable in actual.config.keys().filter(|name| !is_declared(name)) {
            self.add(
                format!("app {name} has the variable {variable}"),
                format!("config unset {variable} -a {name}"),
            );
        }
        for (process, count) in &actual.scale {
            if !wanted.scale.contains_key(process) {
                self.add(
                    format!("app {name} is scaled to {process}={count}"),
                    "apply DIR --reset-scale".to_owned(),
                );
            }
        }
        self.add_all(undeclared::secrets(name, actual, wanted));
        self.add_all(undeclared::paused_jobs(name, &inputs.observed.paused_jobs));
        self.add_all(status.app.as_ref().and_then(|app| undeclared::traffic(plan, app)));
        if status.app.as_ref().is_some_and(|app| app.stopped) {
            self.push(format!("app {name} is stopped"), format!("app start {name}"), false);
        }
    }

    fn database(&mut self, name: &str, actual: &Database, wanted: &Database) {
        if let Some((running, image)) = actual.image.as_ref().zip(wanted.image.as_ref())
            && short_name(running) != short_name(image)
        {
            self.add(format!("database {name} runs {running}"), format!("db upgrade {name} --image {image}"));
        }
        if let Some((running, members)) = actual.members.zip(wanted.members)
            && running > members
        {
            self.add(
                format!("database {name} has {running} members"),
                format!("db resize {name} --members {members}"),
            );
        }
        for app in actual.attach.keys().filter(|app| !wanted.attach.contains_key(*app)) {
            self.add(format!("database {name} is attached to {app}"), format!("db detach {name} -a {app}"));
        }
        for key in actual.settings.iter().filter(|_| wanted.settings.is_none()).flat_map(|it| it.keys()) {
            self.add(
                format!("database {name} has the setting {key}"),
                format!("db set {name} --unset {key}"),
            );
        }
    }

    fn unlisted<T>(&mut self, table: &str, kind: &str, actual: &BTreeMap<String, T>, command: &str) {
        for name in actual.keys() {
            if !self.described.contains(&(table, name.as_str())) {
                self.add(format!("{kind} {name} is not in the directory"), format!("{command}{name}"));
            }
        }
    }

    fn add_all(&mut self, settings: impl IntoIterator<Item = Setting>) {
        for Setting { description, command } in settings {
            self.add(description, command);
        }
    }

    fn add(&mut self, description: String, command: String) {
        self.push(description, command, true);
    }

    fn push(&mut self, description: String, command: String, drift: bool) {
        let command = format!("nodectl {command}");
        self.found.push(Leftover { description, command, drift });
    }
}

/// An image's name without the parts that are implied.
pub fn short_name(image: &str) -> &str {
    image.trim_start_matches("docker.io/").trim_start_matches("library/").trim_end_matches(":latest")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The commands for an unmounted volume of `files`, whose plan has release 2.
    fn advice(compared_with: Option<u64>, is_planned: bool) -> Vec<String> {
        let app = Some(v1::AppKey { tenant: "default".into(), app: "files".into() });
        let record = v1::VolumeRecord { app, name: "data".into(), slot: 1, ..Default::default() };
        let plan = v1::PlanReply { app: "files".into(), release: 2, compared_with, ..Default::default() };
        let leftovers = list(&Inputs {
            is_selection: false,
            wanted: &Description::default(),
            observed: &Observed::default(),
            volumes: &[v1::VolumeView { record: Some(record), ..Default::default() }],
            plans: if is_planned { vec![&plan] } else { Vec::new() },
            known_apps: BTreeSet::new(),
            variants: Vec::new(),
        });
        leftovers.into_iter().map(|leftover| leftover.command).collect()
    }

    #[test]
    fn volume_is_no_leftover_while_its_app_waits_for_a_deploy() {
        assert_eq!(advice(None, true), [""; 0]);
        assert_eq!(advice(Some(1), true), [""; 0]);
        assert_eq!(advice(Some(2), true), ["nodectl volume rm files/data.1"]);
        assert_eq!(advice(None, false), ["nodectl volume rm files/data.1"]);
    }
}
