//! `deploy --env` and `--volume`: changes to a spec that come from the command line.

use super::resolve::primary_process;
use super::storage::volumes;
use crate::app::AppSpec;
use crate::app::config::check_variable;
use crate::app::placement::Extent;
use crate::app::secret::SECRETS_DIR;
use std::collections::BTreeMap;

/// Settings laid over a manifest, or over the previous release.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// Treated as entries of `[env]`.
    pub env: BTreeMap<String, String>,
    /// `NAME:PATH[:ro]`, for the primary process.
    pub volumes: Vec<String>,
}

impl Overrides {
    /// # Errors
    /// A message that names the offending flag.
    pub fn apply(&self, spec: &mut AppSpec) -> Result<(), String> {
        for (name, value) in &self.env {
            set_variable(spec, name, value).map_err(|problem| format!("--env {problem}"))?;
        }
        for text in &self.volumes {
            add_volume(spec, text).map_err(|problem| format!("--volume {text}: {problem}"))?;
        }
        Ok(())
    }
}

fn set_variable(spec: &mut AppSpec, name: &str, value: &str) -> Result<(), String> {
    if name == "PORT" {
        return Err("PORT: nodectl sets this variable; use --port, or port in the manifest".into());
    }
    check_variable(name, value)?;

    spec.secrets.remove(name);
    spec.env.insert(name.to_owned(), value.to_owned());
    if let Some(config) = &mut spec.config {
        config.manifest_secrets.remove(name);
        config.manifest.insert(name.to_owned(), value.to_owned());
    }

    Ok(())
}

fn add_volume(spec: &mut AppSpec, text: &str) -> Result<(), String> {
    let mut mount = volumes::parse_short(text)?;
    let primary = primary_process(spec).ok_or("the app has no process")?.clone();
    if let Some(volume) = mount.volume() {
        let mut mounts = spec.processes.values().flat_map(|process| &process.mounts);
        if mounts.any(|other| other.is_shared() && other.volume_name() == Some(volume)) {
            return Err("the app has a shared volume of that name".into());
        }
        let mut others = spec.processes.iter().filter(|(name, _)| **name != primary);
        if let Some((owner, _)) = others.find(|(_, process)| process.volumes().any(|name| name == volume)) {
            return Err(format!("the volume belongs to process {owner}"));
        }
        if spec.deploy.strategy.tries_first()
            || matches!(spec.processes[&primary].placement.extent, Extent::PerZone(_))
        {
            return Err("a volume cannot be combined with canary, bluegreen or per_zone".into());
        }
    }

    let process = spec.processes.get_mut(&primary).expect("the name is from this map");
    if !process.secret_files.is_empty() && volumes::overlap(&mount.path, SECRETS_DIR) {
        return Err(format!("the path overlaps {SECRETS_DIR}"));
    }

    // The same command is run again for each new image, so repeating a mount is not an error.
    if let Some(old) =
        process.mounts.iter_mut().find(|old| old.path == mount.path && old.volume() == mount.volume())
    {
        if mount.volume().is_some() {
            mount.source = old.source.clone(); // keeps `size` and `shared`
        }
        *old = mount;
        return Ok(());
    }

    volumes::add(&mut process.mounts, mount)
}
