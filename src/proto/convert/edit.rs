//! Protobuf conversions for the records of edits to an app.

use super::{Error, millis, name};
use crate::v1;
use nodectl_model::app::edit::{Basis, Edit, EditedKeys, Metadata, Source};
use nodectl_model::app::environment::Environment;
use nodectl_model::ids::{ProcessName, ReleaseNumber};
use std::collections::BTreeMap;
use std::time::Duration;

impl From<&Basis> for v1::SpecBasis {
    fn from(basis: &Basis) -> Self {
        Self {
            release: basis.release.0,
            edited: basis.edited.iter().cloned().collect(),
            unscaled: basis.unscaled.iter().map(ToString::to_string).collect(),
            keeps_stopped: basis.keeps_stopped,
            is_manifest: basis.is_manifest,
            rollback_to: basis.rollback_to.map(|number| number.0),
            runs_command: basis.runs_command,
            restores_secrets: basis.restores_secrets,
            skips_command: basis.skips_command,
            amended_hash: basis.amended_hash.clone(),
        }
    }
}

impl TryFrom<v1::SpecBasis> for Basis {
    type Error = Error;
    fn try_from(basis: v1::SpecBasis) -> Result<Self, Error> {
        let unscaled = basis.unscaled.iter().map(|process| name(ProcessName::new(process), "unscaled"));
        Ok(Self {
            release: ReleaseNumber(basis.release),
            unscaled: unscaled.collect::<Result<_, _>>()?,
            edited: basis.edited.into_iter().collect(),
            keeps_stopped: basis.keeps_stopped,
            is_manifest: basis.is_manifest,
            rollback_to: basis.rollback_to.map(ReleaseNumber),
            runs_command: basis.runs_command,
            restores_secrets: basis.restores_secrets,
            skips_command: basis.skips_command,
            amended_hash: basis.amended_hash,
        })
    }
}

impl From<&Metadata> for v1::ReleaseMetadata {
    fn from(metadata: &Metadata) -> Self {
        let edit = |edit: &Edit| v1::SettingEdit {
            path: edit.path.clone(),
            original: edit.original.clone().unwrap_or_default(),
            value: edit.value.clone().unwrap_or_default(),
        };
        Self {
            edits: metadata.edits.iter().map(edit).collect(),
            rebased_edits: metadata.rebased_edits.iter().map(edit).collect(),
            source: metadata.source.as_ref().map(Into::into),
            warnings: metadata.warnings.clone(),
            is_port_assumed: metadata.is_port_assumed,
            variables_of: metadata.variables_of.map(|number| number.0),
            tasks_mount_volumes: metadata.tasks_mount_volumes,
            requires_task_volumes: metadata.requires_task_volumes,
            restore_point_timeout_ms: metadata.restore_point_timeout.map(millis),
            isolates_rehearsal: metadata.isolates_rehearsal,
            file_variables: metadata.file_variables.iter().cloned().collect(),
            protects_pages: metadata.protects_pages,
            guarded_udp: metadata.guarded_udp.iter().copied().map(u32::from).collect(),
            job_processes: metadata
                .job_processes
                .iter()
                .map(|(job, it)| (job.to_string(), it.to_string()))
                .collect(),
            environment: metadata.environment.clone().map(Into::into),
        }
    }
}

impl From<v1::ReleaseMetadata> for Metadata {
    fn from(metadata: v1::ReleaseMetadata) -> Self {
        let filled = |text: String| Some(text).filter(|text| !text.is_empty());
        let edit = |edit: v1::SettingEdit| Edit {
            path: edit.path,
            original: filled(edit.original),
            value: filled(edit.value),
        };
        Self {
            edits: metadata.edits.into_iter().map(edit).collect(),
            rebased_edits: metadata.rebased_edits.into_iter().map(edit).collect(),
            source: metadata.source.map(Into::into),
            warnings: metadata.warnings,
            is_port_assumed: metadata.is_port_assumed,
            variables_of: metadata.variables_of.map(ReleaseNumber),
            tasks_mount_volumes: metadata.tasks_mount_volumes,
            requires_task_volumes: metadata.requires_task_volumes,
            restore_point_timeout: metadata.restore_point_timeout_ms.map(Duration::from_millis),
            isolates_rehearsal: metadata.isolates_rehearsal,
            file_variables: metadata.file_variables.into_iter().collect(),
            protects_pages: metadata.protects_pages,
            guarded_udp: metadata.guarded_udp.iter().filter_map(|port| u16::try_from(*port).ok()).collect(),
            job_processes: metadata
                .job_processes
                .iter()
                .filter_map(|(job, process)| ProcessName::new(job).ok().zip(ProcessName::new(process).ok()))
                .collect(),
            environment: metadata.environment.map(Into::into),
        }
    }
}

impl From<Environment> for v1::ReleaseEnvironment {
    fn from(Environment { name, original, production, inherited, project }: Environment) -> Self {
        Self { name, original, production, inherited, project }
    }
}

impl From<v1::ReleaseEnvironment> for Environment {
    fn from(
        v1::ReleaseEnvironment { name, original, production, inherited, project }: v1::ReleaseEnvironment,
    ) -> Self {
        Self { name, original, production, inherited, project }
    }
}

impl From<&Source> for v1::AppSource {
    fn from(source: &Source) -> Self {
        let Source { image, url, reference, directory, build, warnings, commit_subject, choice } =
            source.clone();
        Self { image, url, reference, directory, build, warnings, commit_subject, choice }
    }
}

impl From<v1::AppSource> for Source {
    fn from(source: v1::AppSource) -> Self {
        let v1::AppSource { image, url, reference, directory, build, warnings, commit_subject, choice } =
            source;
        Self { image, url, reference, directory, build, warnings, commit_subject, choice }
    }
}

pub(super) fn edits_to_wire(edits: &BTreeMap<ReleaseNumber, EditedKeys>) -> BTreeMap<u64, v1::StringList> {
    let list = |keys: &EditedKeys| v1::StringList { items: keys.iter().cloned().collect() };
    edits.iter().map(|(release, keys)| (release.0, list(keys))).collect()
}

pub(super) fn edits_from_wire(edits: BTreeMap<u64, v1::StringList>) -> BTreeMap<ReleaseNumber, EditedKeys> {
    edits
        .into_iter()
        .map(|(release, keys)| (ReleaseNumber(release), keys.items.into_iter().collect()))
        .collect()
}
