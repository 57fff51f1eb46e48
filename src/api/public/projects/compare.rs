//! Applies a request's values to a record, and compares the resulting project with the one that runs.

use super::record::text_of;
use nodectl_model::app::Release;
use nodectl_model::app::edit::Edit;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::tenant::hosts::LOCALHOST;
use nodectl_model::{ClusterState, manifest};
use nodectl_project::compose::template::{self, Instance, Patch, Port, Request};
use nodectl_project::compose::{App, Deployed, KeyReport, Outcome, Project, Target};
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Each changed value costs several conversions.
const CHANGED_VALUES_MAX: usize = 200;

pub(super) struct Running {
    pub release: Arc<Release>,
    /// By variable.
    pub secrets: BTreeMap<String, SecretValue>,
    /// The variables of the app's config, which override the project's.
    pub own_variables: BTreeSet<String>,
}

pub(super) struct Comparison {
    pub message: v1::DeployProjectRequest,
    /// By service.
    pub running: BTreeMap<String, Running>,
    pub is_update: bool,
    pub state: ClusterState,
}

impl Comparison {
    /// Also returns the request with its new record.
    pub fn summarize(&self, mut request: Request) -> (v1::ProjectSummary, Request) {
        let mut summary = v1::ProjectSummary { project: request.project.clone(), ..Default::default() };
        if let Err(problem) = self.describe(&mut request, &mut summary) {
            summary.refusals.push(problem.to_string());
        }

        let is_local = |url: &String| url.contains(&format!(".{}", request.ingress.domain));
        let has_local_url = summary.services.iter().flat_map(|service| &service.urls).any(is_local);
        if request.ingress.domain.ends_with(LOCALHOST) && has_local_url {
            let advice = "give a --host, or set a cluster domain with `nodectl ingress set --domain`";
            summary.warnings.push(format!("a URL under localhost works only on a node: {advice}"));
        }
        (summary, request)
    }

    fn describe(&self, request: &mut Request, summary: &mut v1::ProjectSummary) -> Result<()> {
        self.keep_passwords(request);
        self.apply_values(request)?;
        let (instance, project) = convert(request)?;
        request.record.generated.clone_from(&instance.generated);
        let patches = request.patches(Target::Cluster(&Deployed::default()), tempfile::tempdir()?.path())?;
        if let Some(previous) = request.previous.clone().filter(|_| self.message.compose.is_empty()) {
            let template = text_of(&previous).unwrap_or_else(|| request.template.clone());
            // An update may be the remedy for a text that no longer converts.
            if let Ok(old) = convert(&Request { template, record: previous, ..request.clone() })
                && !self.running.is_empty()
            {
                self.compare(&old, &instance, &project, request.record.environment.is_some(), summary);
            }
            self.check_running(request, &project, &patches, summary);
        }
        for app in project.apps.iter().filter(|_| !self.running.is_empty()) {
            for change in self.changes_to_running(app, patches.get(&app.service))? {
                let line = format!("{}: {change}", app.service);
                if !summary.changes.contains(&line) {
                    summary.changes.push(line);
                }
            }
        }

        summary.warnings.extend(self.kept_values(request));
        summary.warnings.extend(self.empty_values(&project));
        summary.warnings.extend(instance.clear_passwords(&project));
        let Instance { inputs, mut urls, ports, .. } = instance;
        summary.variables.extend(inputs.into_iter().map(|input| v1::ProjectVariable {
            name: input.name,
            default_value: input.default,
            is_required: input.is_required,
            is_generated: input.is_generated,
        }));
        summary.services.extend(project.apps.iter().map(|app| {
            let keeps_image = patches.get(&app.service).is_some_and(|it| !it.takes_image);
            let running = self.running.get(&app.service.to_lowercase()).filter(|_| keeps_image);
            v1::ProjectService {
                name: app.service.clone(),
                image: running
                    .map(|it| it.release.image_name.as_str())
                    .or(app.image())
                    .unwrap_or_default()
                    .to_owned(),
                ports: app.ports(),
                volumes: app.volumes(),
                urls: urls.remove(&app.service).unwrap_or_default(),
                closed_ports: ports
                    .iter()
                    .filter(|it| it.service == app.service && !it.is_published)
                    .map(Port::argument)
                    .collect(),
            }
        }));
        for report in project.keys {
            let is_chosen_port = !ports.is_empty() && report.key.contains(".ports[");
            match report.outcome {
                Outcome::Unsupported(reason) if !is_chosen_port => {
                    summary.warnings.push(format!("{}: {reason}", report.key))
                }
                Outcome::Refused(reason) | Outcome::Unsupported(reason) => {
                    summary.refusals.push(format!("{}: {reason}", report.key))
                }
                Outcome::Kept | Outcome::Changed(_) => {}
            }
        }
        Ok(())
    }

    /// A secret that the record lacks takes the value that a service already has in its place. That covers records
    /// of version 0.4, and a template that renames a password.
    fn keep_passwords(&self, request: &mut Request) {
        if self.running.is_empty() {
            return;
        }
        // The conversion with the new values reports any error.
        let Ok((instance, project)) = convert(request) else { return };
        let mut pairs: Vec<(String, &str)> = Vec::new();
        for app in &project.apps {
            let Some(running) = self.running.get(&app.service.to_lowercase()) else { continue };
            for (name, new) in app.variables() {
                pairs.extend(
                    running.secrets.get(&name).and_then(SecretValue::as_variable).map(|old| (new, old)),
                );
            }
        }

        // A variable that holds only the password is the best evidence.
        pairs.sort_by_key(|(new, _)| new.len());
        for (place, value) in instance.generated {
            if let Some(old) = pairs.iter().find_map(|(new, old)| counterpart(&value, new, old)) {
                request.record.generated.entry(place).or_insert_with(|| old.to_owned());
            }
        }
    }

    /// Names the values that a new Compose text takes from the last deploy.
    fn kept_values(&self, request: &Request) -> Option<String> {
        let names =
            request.record.variables.keys().filter(|name| !self.message.variables.contains_key(*name));
        let names: Vec<&str> = names.map(String::as_str).collect();
        (!self.message.compose.is_empty() && !names.is_empty()).then(|| {
            format!("these are not set, so they keep the values of the last deploy: {}", names.join(", "))
        })
    }

    /// Names the variables that a new Compose text lacks. A template offers its own as optional.
    fn empty_values(&self, project: &Project) -> Option<String> {
        let names: Vec<&str> = project.keys.iter().filter_map(KeyReport::unset_variable).collect();
        (!self.message.compose.is_empty() && !names.is_empty())
            .then(|| format!("these are not set, so they are empty: {}", names.join(", ")))
    }

    fn apply_values(&self, request: &mut Request) -> Result<()> {
        let message = &self.message;
        let record = &mut request.record;
        if !message.compose.is_empty() {
            record.variables.retain(|name, _| refers_to(&message.compose, name));
            record.overridden.clear();
            record.is_copy = false;
        }
        let given =
            message.variables.iter().filter(|(_, value)| message.compose.is_empty() && !value.is_empty());
        let given: Vec<&String> = given.map(|(name, _)| name).collect();
        if given.len() > CHANGED_VALUES_MAX {
            return Err(format!("set at most {CHANGED_VALUES_MAX} variables at a time").into());
        }
        record.variables.extend(message.variables.clone());
        record.variables.retain(|name, value| !value.is_empty() || !message.variables.contains_key(name));
        record.overridden.retain(|name| record.variables.contains_key(name));

        if !message.host.is_empty() {
            record.host = template::host_of(message.host.trim()).to_lowercase();
            if instantiate(request)?.urls.is_empty() {
                return Err(
                    "the project has no URL that the host could replace: use `nodectl domain add`".into()
                );
            }
        }
        if !message.publish.is_empty() || !message.unpublish.is_empty() {
            let ports = instantiate(request)?.ports;
            for argument in &message.unpublish {
                request.record.published.remove(&Port::choose(&ports, argument)?.0);
            }
            for argument in &message.publish {
                let (key, public) = Port::choose(&ports, argument)?;
                request.record.published.insert(key, public);
            }
        }

        for name in given {
            if request.record.environment.is_some() || has_effect(request, name)? {
                continue;
            }
            request.record.overridden.insert(name.clone());
            // A misspelt password would silently be replaced by a generated one.
            if !has_effect(request, name)? {
                return Err(format!("the template has no variable {name} that reaches a service").into());
            }
        }
        Ok(())
    }

    fn compare(
        &self,
        (old_instance, old): &(Instance, Project),
        instance: &Instance,
        new: &Project,
        is_partial: bool,
        summary: &mut v1::ProjectSummary,
    ) {
        for app in old.apps.iter().filter(|app| find(new, &app.service).is_none()) {
            summary.changes.push(format!("{}: no longer in the template", app.service));
        }
        for (path, _) in
            instance.files.iter().filter(|(path, text)| old_instance.files.get(*path) != Some(*text))
        {
            summary.changes.push(format!("the file {} changes", path.display()));
        }

        for app in &new.apps {
            let service = &app.service;
            let Some(before) = find(old, service) else {
                summary.changes.push(format!("{service}: a new service"));
                continue;
            };
            summary
                .changes
                .extend(app.changed_keys(before).iter().map(|key| format!("{service}: {key} changes")));

            let old_variables = before.variables();
            let variables = app.variables();
            let names: BTreeSet<&String> = variables.keys().chain(old_variables.keys()).collect();
            for name in names.into_iter().filter(|name| variables.get(*name) != old_variables.get(*name)) {
                let running = self.running.get(&service.to_lowercase());
                let Some(command) = running.and_then(|it| self.command_to_unset(it, name)) else {
                    summary.changes.push(format!("{service}: variable {name} changes"));
                    continue;
                };
                let list = if is_partial || self.message.variables.contains_key(name) {
                    &mut summary.refusals
                } else {
                    &mut summary.warnings
                };
                list.push(format!("{service} keeps its own {name} until `{command}`"));
            }
        }
    }

    /// A rollback, a failed deploy or a hotfix leaves a service unlike the stored text, so this compares with its release.
    fn changes_to_running(&self, app: &App, patch: Option<&Patch>) -> Result<Vec<String>> {
        let Some(running) = self.running.get(&app.service.to_lowercase()) else {
            return Ok(vec!["a new service".into()]);
        };
        let spec = &running.release.spec;
        let variables = app.variables();
        let secrets = spec.manifest_secrets();
        let mut changes = Vec::new();
        for name in variables.keys().chain(spec.manifest_env().keys()).chain(secrets.keys()) {
            let new = variables.get(name).map(String::as_str);
            let secret = running.secrets.get(name).and_then(SecretValue::as_variable);
            // The text may name a secret of the tenant, whose value it does not have.
            let is_same = new == secret.or(spec.manifest_env().get(name).map(String::as_str))
                || (new == Some("") && secret.is_some());
            if !is_same
                && patch.is_none_or(|it| it.variables.contains(name))
                && self.command_to_unset(running, name).is_none()
            {
                changes.push(format!("variable {name} changes"));
            }
        }

        // An invalid manifest is among the refusals.
        if let Ok(new) = manifest::parse(&app.service, &app.text()?) {
            for difference in manifest::edit::patch::differences(&self.state, &running.release, &new.spec) {
                let key = match &difference.path[..] {
                    [table, _, key, ..] if table == "process" => key,
                    [key, ..] if key != "env" => key,
                    _ => continue,
                };
                let is_from_image = difference.value.is_none() && ["port", "volumes"].contains(&key.as_str());
                let is_deployed = patch.is_none_or(|it| it.keys.contains(key));
                changes.extend((is_deployed && !is_from_image).then(|| format!("{key} changes")));
            }
        }
        Ok(changes)
    }

    /// `None` unless the app's config or an edit overrides the variable.
    fn command_to_unset(&self, running: &Running, name: &str) -> Option<String> {
        let app = &running.release.app;
        if running.own_variables.contains(name) {
            return Some(format!("nodectl config unset {name} -a {app}"));
        }

        let end = ["env".to_owned(), name.to_owned()];
        let edit = running.release.spec.metadata.edits.iter().find(|edit| edit.path.ends_with(&end))?;
        if self.message.discard_edits {
            None
        } else if edit.original.is_none() {
            Some(format!("nodectl app unset {} -a {app}", edit.key()))
        } else {
            Some(format!("nodectl app set {}=VALUE -a {app}", edit.key()))
        }
    }

    /// Only an update may change an image, which may have migrated the data, and none may abandon a volume.
    fn check_running(
        &self,
        request: &Request,
        project: &Project,
        patches: &BTreeMap<String, Patch>,
        summary: &mut v1::ProjectSummary,
    ) {
        let update = format!("nodectl project update {}", request.project);
        for (service, Running { release, .. }) in &self.running {
            let metadata = &release.spec.metadata;
            let app = find(project, service);
            let old = metadata.source.as_ref().map_or("", |source| source.image.as_str());
            let patch = app.and_then(|app| patches.get(&app.service));
            let is_kept = patch.is_some_and(|it| !it.takes_image)
                || (metadata.edits.iter().any(Edit::is_image) && !self.message.discard_edits);
            if let Some(new) =
                app.and_then(App::image).filter(|new| !old.is_empty() && *new != old && !is_kept)
            {
                summary.changes.push(format!("{service}: image {old} becomes {new}"));
                let is_given = self.message.variables.keys().any(|name| sets_image(request, name, service));
                if !(self.is_update || is_given || self.message.discard_edits) {
                    let advice = if request.record.template.is_empty() {
                        "deploy its Compose file".to_owned()
                    } else {
                        format!("run `{update}`")
                    };
                    summary.refusals.push(format!(
                        "{service} runs {old}, but the project's text has {new}: {advice} first"
                    ));
                }
            }

            // An orphan of an earlier update has been checked then.
            if self.message.accepted().iter().any(|id| id == nodectl_model::finding::code::LEFT_VOLUME)
                || patch.is_some_and(|it| !it.keys.contains("volumes"))
                || (app.is_none() && !self.is_update)
            {
                continue;
            }
            for mount in release.spec.processes.values().flat_map(|process| &process.mounts) {
                let Some(name) = mount.volume_name() else { continue };
                let is_edit = metadata.edits.iter().any(|edit| edit.path.contains(&mount.path));
                if !is_edit && is_abandoned(project, app, name, &mount.path) {
                    summary.refusals.push(format!("{service} would lose the data of volume {name} at {}: see `{update} --help` for --leave-volumes", mount.path));
                }
            }
        }
    }
}

/// A volume may move to another path, or to a renamed service.
fn is_abandoned(project: &Project, app: Option<&App>, name: &str, path: &str) -> bool {
    let prefix = format!("{name}:");
    let mounts_it = |app: &App| app.volumes().iter().any(|volume| volume.starts_with(&prefix));
    let Some(app) = app else { return !project.apps.iter().any(mounts_it) };
    if name.starts_with("anon-") {
        // The image asks for it, so it stays unless another volume covers its path.
        let covers = |volume: &String| {
            volume.split_once(':').is_some_and(|(_, at)| std::path::Path::new(path).starts_with(at))
        };
        return !mounts_it(app) && app.volumes().iter().any(covers);
    }
    !mounts_it(app)
}

/// The part of `old` that stands where `new` has `value`.
fn counterpart<'a>(value: &str, new: &str, old: &'a str) -> Option<&'a str> {
    let (before, after) = new.split_once(value)?;
    old.strip_prefix(before)?.strip_suffix(after).filter(|part| !part.is_empty())
}

/// Whether the project would differ with another value, or with none.
fn has_effect(request: &Request, name: &str) -> Result<bool> {
    let instance = instantiate(request)?;
    let mut unset = request.clone();
    unset.record.variables.remove(name);
    Ok(![with_other_value(request, name), unset]
        .iter()
        .all(|other| instantiate(other).is_ok_and(|it| it.is_same(&instance))))
}

fn sets_image(request: &Request, name: &str, service: &str) -> bool {
    let image = |request: &Request| -> Option<String> {
        let (_, project) = convert(request).ok()?;
        find(&project, service)?.image().map(str::to_owned)
    };
    image(&with_other_value(request, name)).is_some_and(|other| Some(other) != image(request))
}

fn with_other_value(request: &Request, name: &str) -> Request {
    let mut other = request.clone();
    other.record.variables.entry(name.to_owned()).or_default().push('0');
    other
}

fn find<'a>(project: &'a Project, service: &str) -> Option<&'a App> {
    project.apps.iter().find(|app| app.service.eq_ignore_ascii_case(service))
}

fn instantiate(request: &Request) -> Result<Instance> {
    let dir = tempfile::tempdir()?;
    Ok(request.instantiate(dir.path())?)
}

fn convert(request: &Request) -> Result<(Instance, Project)> {
    let dir = tempfile::tempdir()?;
    let instance = request.instantiate(dir.path())?;
    let project = instance.source.translate(Target::Cluster(&Deployed::default()))?;
    Ok((instance, project))
}

/// Whether a Compose text has `$NAME` or `${NAME…}`, or passes the variable on by its bare name.
fn refers_to(text: &str, name: &str) -> bool {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').any(|word| word == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_password_is_found_inside_a_url() {
        assert_eq!(counterpart("new", "db://u:new@db", "db://u:older@db"), Some("older"));
        assert_eq!(counterpart("new", "db://u:new@db", "db://u:older@other"), None);
    }

    #[test]
    fn value_reaches_a_service_or_is_refused() {
        let set = |name: &str| {
            let mut request = Request { project: "shop".into(), ..Request::default() };
            request.record.template = "local/shop".into();
            request.template.compose = "services: { web: { image: a, environment: [SIGNUP=true] } }".into();
            let message = v1::DeployProjectRequest {
                variables: [(name.to_owned(), "false".to_owned())].into(),
                ..Default::default()
            };
            Comparison { message, running: BTreeMap::new(), is_update: false, state: ClusterState::default() }
                .summarize(request)
        };
        assert_eq!(convert(&set("SIGNUP").1).unwrap().1.apps[0].variables()["SIGNUP"], "false");
        assert_eq!(set("image").0.refusals, ["the template has no variable image that reaches a service"]);
    }

    #[test]
    fn new_compose_text_warns_of_a_variable_without_a_value_or_a_default() {
        let compose = "services:\n  web:\n    image: shop:1\n    environment: { A: '${SERVICE_PASSWORD_API}', B: '${B:-}' }";
        let mut request = Request { project: "shop".into(), ..Request::default() };
        request.template.compose = compose.into();
        let message = v1::DeployProjectRequest { compose: compose.into(), ..Default::default() };
        let comparison =
            Comparison { message, running: BTreeMap::new(), is_update: true, state: ClusterState::default() };

        let (summary, _) = comparison.summarize(request);
        assert_eq!(summary.warnings, ["these are not set, so they are empty: SERVICE_PASSWORD_API"]);
    }

    #[test]
    fn new_compose_text_keeps_the_values_that_it_still_uses() {
        let compose = "services:\n  web:\n    image: shop:1\n    environment: { A: '${DB_PASSWORD}', B: $HOST, C: $MODE }";
        let stored = [("DB_PASSWORD", "hunter2"), ("HOST", "old"), ("MODE", "fast"), ("UNUSED", "x")];
        let given = [("HOST", "new"), ("MODE", "")];
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());

        let mut request = Request { project: "shop".into(), ..Request::default() };
        request.template.compose = compose.into();
        request.record.variables = stored.map(owned).into();
        let message = v1::DeployProjectRequest {
            compose: compose.into(),
            variables: given.map(owned).into(),
            ..Default::default()
        };
        let comparison =
            Comparison { message, running: BTreeMap::new(), is_update: true, state: ClusterState::default() };
        let (summary, request) = comparison.summarize(request);

        assert_eq!(request.record.variables, [("DB_PASSWORD", "hunter2"), ("HOST", "new")].map(owned).into());
        let warning = "these are not set, so they keep the values of the last deploy: DB_PASSWORD".to_owned();
        assert!(summary.warnings.contains(&warning), "{summary:?}");
    }
}
