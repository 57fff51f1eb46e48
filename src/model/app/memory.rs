//! The default memory limit, and the smaller reservation that goes with it.
//!
//! A limit that a manifest states is reserved in full, even if it equals the default. Releases from before feature
//! level 5 do not record the difference, so they reserve in full until their manifest is deployed with a change.

use super::{AppSpec, ProcessSpec};

pub const DEFAULT_LIMIT_BYTES: u64 = 256_000_000;
/// About what a small web process uses when idle.
pub const DEFAULT_RESERVATION_BYTES: u64 = 64_000_000;

/// The source of a limit or a grace period that has a default value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Set by the manifest parser.
    Stated,
    /// Set by [`apply_defaults`].
    Default,
}

impl ProcessSpec {
    /// The reservation of a process that states no memory.
    pub fn default_reservation_bytes(&self) -> Option<u64> {
        (self.container.memory_origin == Some(Origin::Default)).then_some(DEFAULT_RESERVATION_BYTES)
    }

    pub(crate) fn states_default_memory(&self) -> bool {
        self.container.memory_origin == Some(Origin::Stated)
    }

    pub(crate) fn has_default_memory(&self) -> bool {
        self.memory_bytes == DEFAULT_LIMIT_BYTES && self.container.memory_reservation_bytes.is_none()
    }
}

/// Gives the default reservation to each process and job that states no memory.
pub fn apply_defaults(spec: &mut AppSpec) {
    let jobs = spec.jobs.iter_mut().map(|job| &mut job.process);
    for process in spec.processes.values_mut().chain(jobs) {
        let origin = process.container.memory_origin.unwrap_or(Origin::Default);
        process.container.memory_origin = process.has_default_memory().then_some(origin);
    }
}

/// Keeps the full reservation of each process and job whose limit has no recorded origin in `base`.
pub fn keep_old_reservations(spec: &mut AppSpec, base: &AppSpec) {
    let is_old =
        |process: &ProcessSpec| process.has_default_memory() && process.container.memory_origin.is_none();
    for (name, process) in &mut spec.processes {
        if base.processes.get(name).is_some_and(is_old) {
            process.container.memory_origin = None;
        }
    }
    for job in &mut spec.jobs {
        if base.jobs.iter().any(|old| old.name == job.name && is_old(&old.process)) {
            job.process.container.memory_origin = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{self, edit::Draft};

    fn parse(web: &str, job: &str) -> manifest::Manifest {
        let text = format!(
            "app = 'shop'\n[deploy]\nrelease_command = 'migrate'\n[process.web]\n{web}\n\
             [[job]]\nname = 'mail'\ncommand = 'mail'\n{job}"
        );
        manifest::parse("nodectl.toml", &text).unwrap()
    }

    /// Of the release command, the processes and the job.
    fn reserved_mb(spec: &AppSpec) -> Vec<u64> {
        let all = spec.processes.values().chain(spec.jobs.iter().map(|job| &job.process));
        all.map(|process| process.need().memory_bytes / 1_000_000).collect()
    }

    #[test]
    fn stated_memory_is_reserved_in_full_also_after_an_export() {
        for (web, job, expected) in [
            ("", "", vec![64, 64, 64]),
            ("memory = '256MB'", "", vec![256, 256, 256]),
            ("", "memory = '256MB'", vec![64, 64, 256]),
            ("memory = '512MB'", "memory = '256MB'", vec![512, 512, 256]),
            ("memory = '512MB'\n[process.worker]", "process = 'worker'", vec![512, 512, 64, 64]),
            ("memory_reservation = '100MB'", "memory = '32MB'", vec![64, 100, 32]),
        ] {
            let mut manifest = parse(web, job);
            apply_defaults(&mut manifest.spec);
            assert_eq!(reserved_mb(&manifest.spec), expected, "{web}, {job}");

            let mut exported = Draft::new(&manifest.app, "shop:1", &manifest.spec, false).parse().unwrap();
            apply_defaults(&mut exported.spec);
            assert_eq!(reserved_mb(&exported.spec), expected, "exported: {web}, {job}");
        }
    }

    #[test]
    fn older_releases_keep_their_reservations() {
        let mut old = parse("", "memory = '256MB'").spec;
        let mut new = old.clone();
        let jobs = old.jobs.iter_mut().map(|job| &mut job.process);
        old.processes.values_mut().chain(jobs).for_each(|process| process.container.memory_origin = None);
        assert_eq!(reserved_mb(&old), [256, 256, 256]);

        apply_defaults(&mut new);
        keep_old_reservations(&mut new, &old);
        assert_eq!(new, old);
    }
}
