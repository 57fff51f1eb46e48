//! States the limits of a drill's evidence, so that a pass is not taken for more than it shows.

use nodectl_model::app::Check;
use nodectl_model::app::backup::drill::DrillTarget;
use nodectl_model::app::volume::Source;

pub(super) fn limits(target: &DrillTarget, has_passed: bool, loaded_dumps: &[String]) -> Vec<String> {
    let mut notes = Vec::new();
    for (record, backup) in &target.volumes {
        let key = &record.key;
        let Some(backup) = backup else {
            notes.push(format!("{key} has no backup, so it started empty"));
            continue;
        };

        if !backup.consistency.is_consistent() {
            notes.push(format!(
                "the files of {key} changed while they were copied: a start on them does not prove them whole"
            ));
        }
        if loaded_dumps.contains(&key.name) {
            notes.push(format!("the dump of {key} was loaded without errors, after the checks of its files"));
        } else if backup.has_dump && has_passed {
            notes.push(format!(
                "the dump of {key} was restored as nodectl-backup.dump but not loaded: the checks ran on the \
                 volume's files"
            ));
        }
    }

    let spec = target.spec();
    for mount in spec.mounts.iter().filter(|mount| matches!(mount.source, Source::Host { .. })) {
        notes.push(format!("{} is a host path, which a drill does not mount", mount.path));
    }
    for sidecar in &spec.sidecars {
        notes.push(format!("{} is a sidecar, which a drill does not start", sidecar.name));
    }

    if has_passed && spec.uptests.is_none() {
        notes.push(match spec.health.check {
            Check::Tcp => {
                "the process has no health check or uptests, so this shows only that it starts".into()
            }
            _ => "the process has no uptests: add one that reads its data, to check the content too".into(),
        });
    }

    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
    use nodectl_model::app::{AppSpec, ProcessSpec, Release};
    use nodectl_model::backup::{Backup, Consistency};
    use nodectl_model::ids::{AppKey, AppName, Digest, NodeId, ProcessName, ReleaseNumber, TenantName};
    use std::sync::Arc;

    fn target(backup: Option<Backup>) -> DrillTarget {
        let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("db").unwrap() };
        let process = ProcessName::new("postgres").unwrap();
        let record = VolumeRecord {
            key: VolumeKey { app: app.clone(), name: "data".into(), slot: 1 },
            process: process.clone(),
            node: NodeId(1),
            created_at: Default::default(),
            modified: 1,
            former_apps: Vec::new(),
        };
        let spec =
            AppSpec { processes: [(process.clone(), ProcessSpec::default())].into(), ..AppSpec::default() };
        let release = Release {
            app,
            number: ReleaseNumber(1),
            hash: String::new(),
            image: Digest::new(&format!("sha256:{}", "0".repeat(64))).unwrap(),
            image_name: String::new(),
            spec: Arc::new(spec),
            created_at: Default::default(),
            created_by: String::new(),
        };

        DrillTarget {
            release: Arc::new(release),
            process,
            slot: 1,
            volumes: vec![(Arc::new(record), backup)],
        }
    }

    #[test]
    fn drill_of_a_dump_says_whether_the_dump_was_loaded() {
        let paused = Backup { consistency: Consistency::Paused, ..Backup::default() };
        assert_eq!(
            limits(&target(Some(paused)), true, &[]),
            ["the process has no health check or uptests, so this shows only that it starts"]
        );

        let dump = Backup { consistency: Consistency::Dump, has_dump: true, ..Backup::default() };
        let notes = limits(&target(Some(dump.clone())), true, &["data".into()]);
        assert!(notes[1].contains("was loaded"), "{notes:?}");
        let notes = limits(&target(Some(dump)), true, &[]);
        assert!(notes[0].starts_with("the files of db/data.1 changed while"), "{notes:?}");
        assert!(notes[1].contains("but not loaded"), "{notes:?}");

        assert_eq!(limits(&target(None), false, &[]), ["db/data.1 has no backup, so it started empty"]);
    }
}
