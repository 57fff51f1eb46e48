//! Applies the labels of an image built by nodectl to a release: its Procfile and its source revision.

use super::rollout::release;
use super::{PROCESS_OF_RELEASE, PROCESSES_MAX, Resolved};
use crate::app::{AppSpec, ProcessSpec};
use crate::ids::ProcessName;
use crate::project::main_process;
use std::collections::BTreeMap;

/// A JSON object of process names and their commands.
pub const PROCESSES_LABEL: &str = "nodectl.processes";
pub const REVISION_LABEL: &str = "nodectl.revision";
/// The hash of the source, the settings and the variables that an image was built from.
pub const INPUTS_LABEL: &str = "nodectl.inputs";
pub(crate) const REVISION_VARIABLE: &str = "NODECTL_REVISION";
/// Marks a process whose command came from the image, so that the next image replaces it, and so that
/// its stop signal goes to all of the container's processes.
pub const PROCFILE_VARIABLE: &str = "NODECTL_PROCFILE";

/// The source revision of a release; empty if unknown.
pub fn revision(spec: &AppSpec) -> &str {
    spec.processes.values().find_map(|process| process.env.get(REVISION_VARIABLE)).map_or("", String::as_str)
}

type Commands = BTreeMap<String, Vec<String>>;

impl Resolved {
    /// Adds the image's processes and revision. Commands in the manifest take precedence.
    pub fn with_labels(mut self, labels: &BTreeMap<String, String>) -> Result<Self, String> {
        let commands =
            labels.get(PROCESSES_LABEL).map(|json| serde_json::from_str::<Commands>(json)).transpose();
        let commands = commands.map_err(|error| format!("invalid image label {PROCESSES_LABEL}: {error}"))?;
        self.forget_previous_image(commands.as_ref());
        if let Some(commands) = commands {
            self.add_processes(commands)?;
        }

        if let Some(revision) = labels.get(REVISION_LABEL).filter(|revision| !revision.is_empty()) {
            let jobs = self.spec.jobs.iter_mut().map(|job| &mut job.process);
            for process in self.spec.processes.values_mut().chain(jobs) {
                process.env.insert(REVISION_VARIABLE.into(), revision.clone());
            }
        }

        if self.spec.processes.is_empty() && self.spec.jobs.is_empty() {
            return Err(
                "the new image has none of the app's processes; list them in a Procfile or in nodectl.toml"
                    .into(),
            );
        }

        Ok(self)
    }

    /// A deploy without a manifest starts from the current release, which has the old image's values.
    fn forget_previous_image(&mut self, commands: Option<&Commands>) {
        let AppSpec { processes, routes, tcp, jobs, .. } = &mut self.spec;
        for job in jobs {
            job.process.env.remove(REVISION_VARIABLE);
        }

        let is_only = processes.values().filter(|process| !process.once).count() == 1;
        processes.retain(|name, process| {
            process.env.remove(REVISION_VARIABLE);
            if process.env.remove(PROCFILE_VARIABLE).is_none() {
                return true;
            }
            process.command = None;
            let is_routed = routes.iter().any(|route| route.process == *name)
                || tcp.iter().any(|service| service.process == *name);
            let is_listed = commands.map_or(is_only, |commands| commands.contains_key(name.as_str()));
            !process.once && (is_listed || is_routed || name.as_str() == "web")
        });
    }

    fn add_processes(&mut self, mut commands: Commands) -> Result<(), String> {
        if commands.len() > PROCESSES_MAX {
            return Err(format!("the Procfile has more than {PROCESSES_MAX} processes"));
        }

        let parse = |name: &str| ProcessName::new(name).map_err(|error| error.to_string());
        let release_command = commands.remove(PROCESS_OF_RELEASE);
        let spec = &mut self.spec;
        for (name, command) in commands {
            let port = (name == "web").then_some(super::resolve::DEFAULT_PORT);
            let process = spec
                .processes
                .entry(parse(&name)?)
                .or_insert_with(|| ProcessSpec { port, ..ProcessSpec::default() });
            if !has_command(process) {
                process.command = Some(command);
                process.env.insert(PROCFILE_VARIABLE.into(), "1".into());
                // Procfile apps do not expect to be PID 1, which ignores SIGTERM by default.
                process.container.init = true;
                self.notes.push(format!("{name}: command from the Procfile or buildpack"));
            }
        }

        // An app without a manifest is assumed to have `web`, but its Procfile may list only workers.
        let web = parse("web")?;
        let is_routed = !spec.routes.is_empty() || !spec.tcp.is_empty();
        if spec.processes.len() > 1
            && !is_routed
            && spec.processes.get(&web).is_some_and(|web| !has_command(web))
        {
            spec.processes.remove(&web);
            self.notes.retain(|note| !note.starts_with("web: "));
        }

        if let Some((name, _)) = spec.processes.iter().find(|(_, process)| !has_command(process)) {
            return Err(format!(
                "process {name} has no command: add `{name}: COMMAND` to a file named Procfile"
            ));
        }

        let main = main_process(spec).or_else(|| spec.processes.keys().next());
        if let Some((main, command)) = main.zip(release_command).filter(|_| spec.release_command().is_none())
        {
            let mut process = release::of_main(&spec.processes[main], command);
            process.env.insert(PROCFILE_VARIABLE.into(), "1".into());
            spec.processes.entry(parse(PROCESS_OF_RELEASE)?).or_insert(process);
        }

        Ok(())
    }
}

fn has_command(process: &ProcessSpec) -> bool {
    process.command.is_some() || process.container.entrypoint.is_some()
}
