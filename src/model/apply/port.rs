//! Gives a new app that declares no port the one on which it listens.

use super::Effects;
use crate::app::{AppSpec, Release};
use crate::ids::{AppKey, ProcessName};
use crate::instance::Desired;
use crate::state::ClusterState;
use std::sync::Arc;

impl Release {
    /// Its spec with `port` in place of the assumed one. The port is an edit, so that later deploys keep it.
    fn spec_with_port(&self, state: &ClusterState, process: &ProcessName, port: u16) -> Option<AppSpec> {
        let mut spec = AppSpec::clone(&self.spec);
        spec.processes.get_mut(process)?.port = Some(port);

        let edits = state.edits_after(self, (&self.image_name, &self.image), &spec);
        let metadata = Arc::make_mut(&mut spec.metadata);
        metadata.edits = edits;
        metadata.is_port_assumed = false;
        Some(spec)
    }
}

impl ClusterState {
    /// The release of the app's first deployment, if that runs and only assumes the port of `web`.
    pub fn release_with_assumed_port(&self, key: &AppKey) -> Option<&Arc<Release>> {
        let app = self.app(key).filter(|app| app.serving.is_none() && app.deployment.is_some())?;
        self.release(key, app.target?).filter(|release| release.spec.metadata.is_port_assumed)
    }

    /// The spec of [that release](Self::release_with_assumed_port) with `port`.
    pub fn spec_with_found_port(&self, key: &AppKey, process: &ProcessName, port: u16) -> Option<AppSpec> {
        self.release_with_assumed_port(key)?.spec_with_port(self, process, port)
    }

    /// Amends the release, which has never served, and replaces the instances that probe the assumed port. A second
    /// release would cancel the deployment that its author follows, and run the release command again.
    pub(super) fn adopt_port(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        process: &ProcessName,
        port: u16,
        hash: &str,
    ) {
        let release = self.release_with_assumed_port(key).cloned();
        let spec = self.spec_with_found_port(key, process, port);
        let deployment = self.app(key).and_then(|app| app.deployment);
        let (Some(release), Some(spec), Some(deployment)) = (release, spec, deployment) else {
            fx.refused += 1;
            return;
        };

        let amended = Release { spec: Arc::new(spec), hash: hash.to_owned(), ..Release::clone(&release) };
        self.releases.insert((key.clone(), release.number), Arc::new(amended));

        let running =
            self.instances_of(key).filter(|it| it.process == *process && it.desired == Desired::Run);
        let running: Vec<_> = running.cloned().collect();
        for instance in running {
            self.stop_instance(fx, &instance, format!("it listens on port {port}"));
        }

        let warning = format!("{process} ignores $PORT and listens on port {port}, so that is now its port");
        self.record_warning(fx, key, deployment, &warning.into(), None);
    }
}
