//! Wire mapping of sidecars and their status. A sidecar's settings pass through a process's message.

use crate::convert::cluster::node::{images_from_wire, images_to_wire};
use crate::convert::{Error, Within, digest, known, millis, ms, name, timestamp};
use crate::v1;
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::sidecar::{SharedMount, Sidecar, SidecarImage, SidecarStatus};
use nodectl_model::ids::ProcessName;
use nodectl_model::instance::Exit;
use std::time::Duration;

impl From<&Sidecar> for v1::Sidecar {
    fn from(sidecar: &Sidecar) -> Self {
        let process = v1::ProcessSpec::from(&sidecar.process);
        let mounts = sidecar.mounts.iter().cloned();
        Self {
            name: sidecar.name.to_string(),
            image: sidecar.image.as_ref().map(|image| v1::SidecarImage {
                name: image.name.clone(),
                digest: image.digest.as_ref().map(ToString::to_string),
                platforms: images_to_wire(&image.platforms),
            }),
            command: process.command,
            port: process.port,
            health: process.health,
            stop: process.stop,
            cpu_milli: process.cpu_milli,
            cpu_max_milli: process.cpu_max_milli,
            memory_bytes: process.memory_bytes,
            pids_max: process.pids_max,
            env: process.env,
            secrets: process.secrets,
            secret_files: process.secret_files,
            read_only_root: process.read_only_root,
            container: process.container,
            mounts: mounts
                .map(|SharedMount { source, path, read_only }| v1::SharedMount { source, path, read_only })
                .collect(),
            once: process.once,
            timeout_ms: sidecar.timeout.map(millis),
            joins_tasks: sidecar.joins_tasks,
            inherited: sidecar.inherited.clone(),
        }
    }
}

impl TryFrom<v1::Sidecar> for Sidecar {
    type Error = Error;
    fn try_from(wire: v1::Sidecar) -> Result<Self, Error> {
        let process = v1::ProcessSpec {
            command: wire.command,
            port: wire.port,
            health: wire.health,
            stop: wire.stop,
            cpu_milli: wire.cpu_milli,
            cpu_max_milli: wire.cpu_max_milli,
            memory_bytes: wire.memory_bytes,
            pids_max: wire.pids_max,
            env: wire.env,
            secrets: wire.secrets,
            secret_files: wire.secret_files,
            read_only_root: wire.read_only_root,
            container: wire.container,
            once: wire.once,
            ..v1::ProcessSpec::from(&ProcessSpec::default())
        };
        let mounts = wire.mounts.into_iter();
        Ok(Self {
            name: name(ProcessName::new(&wire.name), "name")?,
            image: wire.image.map(image_from_wire).transpose().within("image")?,
            process: process.try_into()?,
            mounts: mounts
                .map(|v1::SharedMount { source, path, read_only }| SharedMount { source, path, read_only })
                .collect(),
            inherited: wire.inherited,
            joins_tasks: wire.joins_tasks,
            timeout: wire.timeout_ms.map(Duration::from_millis),
        })
    }
}

fn image_from_wire(wire: v1::SidecarImage) -> Result<SidecarImage, Error> {
    Ok(SidecarImage {
        name: wire.name,
        digest: wire.digest.map(|text| digest(&text, "digest")).transpose()?,
        platforms: images_from_wire(wire.platforms, "platforms")?,
    })
}

impl From<&SidecarStatus> for v1::SidecarStatus {
    fn from(status: &SidecarStatus) -> Self {
        Self {
            name: status.name.to_string(),
            phase: v1::Phase::from(status.phase).into(),
            ready: status.ready,
            restarts: status.restarts,
            failures: status.failures,
            started_at_ms: status.started_at.map(ms),
            last_exit: status.last_exit.as_ref().map(Into::into),
            message: status.message.clone(),
        }
    }
}

impl TryFrom<v1::SidecarStatus> for SidecarStatus {
    type Error = Error;
    fn try_from(wire: v1::SidecarStatus) -> Result<Self, Error> {
        Ok(Self {
            name: name(ProcessName::new(&wire.name), "name")?,
            phase: known::<v1::Phase>(wire.phase, "phase")?.into(),
            ready: wire.ready,
            restarts: wire.restarts,
            failures: wire.failures,
            started_at: wire.started_at_ms.map(timestamp),
            last_exit: wire.last_exit.map(Exit::try_from).transpose().within("last_exit")?,
            message: wire.message,
        })
    }
}

impl v1::Instance {
    /// Leaves out a status that this version cannot read.
    pub fn sidecars(&self) -> Vec<SidecarStatus> {
        let listed = self.observed.iter().flat_map(|observed| &observed.sidecars);
        listed.filter_map(|status| status.clone().try_into().ok()).collect()
    }
}
