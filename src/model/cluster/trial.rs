//! The rules of trial mode, in which nodes need no privileges and run no containers. They run static sites and,
//! with `dev --no-isolation`, the commands of one directory as *host processes*.
//!
//! Every new release passes [`ClusterState::check_trial_release`] in `apply`. A request that needs a container
//! without making a release calls [`ClusterState::refuse_in_trial`].

use super::features::LEVEL_7;
use super::settings::SettingChange;
use crate::app::{AppSpec, Check, ProcessSpec};
use crate::command::{Action, Rejection};
use crate::state::ClusterState;

pub const NOTICE: &str = "Trial mode: static sites only, without isolation or limits.";
pub const HOST_NOTICE: &str =
    "Nothing is isolated: the app runs as the node's user, with that user's files and network.";
pub const REMEDY: &str = "to run containers, start a new node with sudo (in Docker, with --privileged)";
const HOST_REMEDY: &str =
    "to run an app with this machine's own runtimes, use `nodectl dev --no-isolation DIR`";

/// The default port of a site. Any listener on 0.0.0.0:8080 would take that port on every loopback address.
pub const SITE_PORT: u16 = 28080;
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Present only in trial mode, which no version before feature level 6 has. Its value is the directory of host
/// processes, or empty.
const KEY: &str = "cluster/trial";

/// A feature that trial mode lacks, in the plural.
#[derive(Debug, thiserror::Error)]
#[error("trial mode runs no containers, and does not support {0}: {remedy}", remedy = REMEDY)]
pub struct Unsupported(pub &'static str);

impl ClusterState {
    pub fn is_trial(&self) -> bool {
        self.settings.contains_key(KEY)
    }

    /// The directory in which host processes may run.
    pub fn host_directory(&self) -> Option<&str> {
        let directory = self.setting(KEY).map(|setting| setting.value.as_str());
        directory.filter(|directory| !directory.is_empty() && self.feature_level >= LEVEL_7)
    }

    /// The action that records the servers' mode; `None` if it is recorded.
    pub fn plan_trial_record(&self, is_trial: bool, host_directory: Option<&str>) -> Option<Action> {
        let wanted = is_trial.then(|| host_directory.unwrap_or_default());
        let recorded = self.setting(KEY).map(|setting| setting.value.as_str());
        let change =
            wanted.map_or_else(|| SettingChange::remove(KEY), |value| SettingChange::set(KEY, value));
        (recorded != wanted).then(|| Action::ChangeSettings(vec![change]))
    }

    /// # Errors
    /// The cluster is in trial mode.
    pub fn refuse_in_trial(&self, feature: &'static str) -> Result<(), Rejection> {
        if self.is_trial() { Err(Rejection::Conflict(Unsupported(feature).to_string())) } else { Ok(()) }
    }

    /// As [`Self::refuse_in_trial`], for a feature that host processes can replace.
    pub fn refuse_commands_in_trial(&self, feature: &'static str) -> Result<(), Rejection> {
        let refusal = Unsupported(feature);
        match self.host_directory() {
            _ if !self.is_trial() => Ok(()),
            Some(directory) => {
                Err(Rejection::Conflict(format!("{refusal}; this node runs only the app in {directory}")))
            }
            None => Err(Rejection::Conflict(format!("{refusal}; {HOST_REMEDY}"))),
        }
    }

    /// # Errors
    /// The cluster is in trial mode, and the spec needs a container.
    pub fn check_trial_release(&self, spec: &AppSpec) -> Result<(), Rejection> {
        let needs_container = |process: &ProcessSpec| {
            process.container.entrypoint.is_some()
                || (process.command.is_some() && !self.is_host_process(process))
        };
        if spec.processes.values().any(needs_container) {
            self.refuse_commands_in_trial("commands")?;
        }
        container_feature(spec).map_or(Ok(()), |feature| self.refuse_in_trial(feature))
    }

    /// Whether the process runs in the directory of `dev --no-isolation`, instead of its image.
    pub(crate) fn is_host_process(&self, process: &ProcessSpec) -> bool {
        let working_dir = process.container.working_dir.as_deref();
        working_dir.is_some() && working_dir == self.host_directory()
    }

    /// As [`Self::check_trial_release`], for a caller that has read the image.
    pub fn check_trial_deploy(&self, spec: &AppSpec, is_static_site: bool) -> Result<(), Rejection> {
        if is_static_site { self.check_trial_release(spec) } else { self.refuse_in_trial("container images") }
    }
}

/// The first feature of the spec that needs a container.
fn container_feature(spec: &AppSpec) -> Option<&'static str> {
    let network = &spec.network;
    let has_policy = network.declared_callers_only || network.is_isolated || network.egress.is_some();
    let of_app = first_used(&[
        (!network.databases.is_empty(), "databases"),
        (!spec.jobs.is_empty(), "jobs"),
        (network.project.is_some(), "projects"),
        (has_policy, "network policies"),
    ]);
    of_app.or_else(|| spec.processes.values().find_map(process_feature))
}

fn process_feature(process: &ProcessSpec) -> Option<&'static str> {
    let container = &process.container;
    let mut checks = process.liveness.iter().chain([&process.health]);
    first_used(&[
        (!process.mounts.is_empty(), "volumes and mounts"),
        (!container.files.is_empty() || !process.secret_files.is_empty(), "mounted files"),
        (checks.any(|health| matches!(health.check, Check::Command { .. })), "health commands"),
        (process.stop.pre_stop.is_some(), "pre_stop commands"),
        (process.autoscale.as_ref().is_some_and(|policy| policy.command.is_some()), "autoscaling commands"),
        (process.uptests.is_some(), "uptests"),
        (!process.sidecars.is_empty(), "sidecars"),
        (!container.public_udp.is_empty(), "UDP ports"),
        // A host process gets a port of its own.
        (
            process.command.is_none() && process.port.is_some_and(|port| port < FIRST_UNPRIVILEGED_PORT),
            "ports below 1024",
        ),
    ])
}

fn first_used(features: &[(bool, &'static str)]) -> Option<&'static str> {
    features.iter().find(|(is_used, _)| *is_used).map(|(_, name)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(keys: &str) -> AppSpec {
        crate::manifest::parse("nodectl.toml", &format!("app = 'site'\n{keys}")).unwrap().spec
    }

    #[test]
    fn only_trial_mode_refuses_features_that_need_a_container() {
        let mut trial = ClusterState::default();
        trial.change_settings(&[SettingChange::set(KEY, "")]).unwrap();

        for (keys, feature) in [
            ("process.web.command = 'sh'", "support commands"),
            ("deploy.release_command = 'migrate'", "support commands"),
            ("process.web.health.command = ['true']", "health commands"),
            ("process.web.uptests = '/tests'", "uptests"),
            ("process.web.port = 1023", "ports below 1024"),
            ("databases = ['main']", "databases"),
        ] {
            let refusal = trial.check_trial_release(&spec(keys)).unwrap_err().to_string();
            assert!(refusal.contains(feature) && refusal.contains("sudo"), "{keys}: {refusal}");
            assert_eq!(ClusterState::default().check_trial_deploy(&spec(keys), false), Ok(()));
        }

        let site = spec("process.web = { count = 3, port = 1024, health = '/' }");
        assert_eq!(trial.check_trial_deploy(&site, true), Ok(()));
        assert!(trial.check_trial_deploy(&site, false).is_err());
    }

    #[test]
    fn commands_run_only_in_the_host_directory() {
        let check = |host_directory: &str, keys: &str| {
            let mut state = ClusterState::default();
            state.feature_level = LEVEL_7;
            state.change_settings(&[SettingChange::set(KEY, host_directory)]).unwrap();
            let spec = spec(&format!("[process.web]\ncommand = 'serve'\n{keys}"));
            state.check_trial_release(&spec).map_err(|refusal| refusal.to_string())
        };

        assert_eq!(check("/src/shop", "working_dir = '/src/shop'\nport = 80"), Ok(()));
        assert!(check("", "working_dir = '/src/shop'").unwrap_err().contains("dev --no-isolation DIR"));
        for keys in ["", "working_dir = '/src'", "working_dir = '/src/shop'\nentrypoint = ['sh']"] {
            assert!(check("/src/shop", keys).unwrap_err().contains("only the app in /src/shop"), "{keys}");
        }
    }
}
