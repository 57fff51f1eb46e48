//! Shows and removes the stored records that this server cannot read. See `model::cluster::records`.

use crate::{Api, Fault};
use nodectl_model::backup::project;
use nodectl_model::cluster::records::{TENANT, Unreadable};
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::TenantName;
use nodectl_model::{ClusterState, tenant};
use nodectl_proto::v1;
use tonic::{Request, Response, Status};

/// Keeps the reply within one message.
const LISTED_MAX: usize = 1000;

/// The effects of a removal, by the start of the key.
const EFFECTS: &[(&str, &str)] = &[
    (
        "backup/lineage",
        "backups from before the last cluster restore count as another cluster's, and can expire",
    ),
    ("backup/store", "no backups are made until you run `nodectl backups set`"),
    ("cluster/key-rotation", "an unfinished key rotation is abandoned: run `nodectl cluster rotate-keys`"),
    ("forge/preview/", "the preview becomes an ordinary app without its restrictions: remove that app"),
    ("ingress/cert/", "the certificate and its key are deleted, and no longer reserve their hosts"),
    ("ingress/sign-in", "the logins of the identity provider's users are deleted"),
    ("logs/app/", "the default log retention applies, and older logs are deleted"),
    ("logs/retention", "the default log retention applies, and older logs are deleted"),
    ("network/", "the tenant's restrictions on callers and egress end until you set them again"),
    ("oci/", "the registry may delete the content that the record refers to: push the image again"),
    ("operation/", "the operation is neither finished nor undone: check its database, project or node"),
    (project::INDEX, "the project's backup is deleted; the backups of its volumes stay until they expire"),
    ("scheduler/priority/", "the tenant gets the default priority limit"),
    ("task/", "the task is forgotten, and its volumes count as unused even if it still runs"),
    (
        "tenant/",
        "the tenant keeps its apps and volumes, with the strictest quota until you set a new quota; if \
         `created_at_ms` is unreadable too, its earlier backups expire",
    ),
];
const USUAL_EFFECT: &str = "the object or setting is gone until you add it again";

#[nodectl_macros::async_impl]
impl v1::unreadable_records_server::UnreadableRecords for Api {
    async fn list(
        &self,
        _request: Request<v1::ListUnreadableRecordsRequest>,
    ) -> Result<Response<v1::ListUnreadableRecordsReply>, Status> {
        let state = self.view(false).await?.state;
        let all = unreadable(&state, "");
        let of_projects = self.unreadable_project_records(&state)?;
        let total = (all.len() + of_projects.len()) as u32;

        let settings = all.iter().filter_map(|record| to_wire(&state, record));
        let listed = settings.chain(of_projects.into_iter().map(|(_, record)| record)).take(LISTED_MAX);
        let records = listed.map(|record| v1::UnreadableRecord { value: None, ..record }).collect();
        Ok(Response::new(v1::ListUnreadableRecordsReply { records, total }))
    }

    async fn get(
        &self,
        request: Request<v1::UnreadableRecordRequest>,
    ) -> Result<Response<v1::UnreadableRecord>, Status> {
        let state = self.view(false).await?.state;
        let (record, _) = find(self, &state, &request.get_ref().key)?;
        Ok(Response::new(record))
    }

    async fn remove(
        &self,
        request: Request<v1::UnreadableRecordRequest>,
    ) -> Result<Response<v1::UnreadableRecord>, Status> {
        let state = self.view(false).await?.state;
        let (record, action) = find(self, &state, &request.get_ref().key)?;

        self.store.propose(&self.by(), action).await.map_err(Fault::from)?;
        tracing::warn!(key = record.key, "removed an unreadable record");
        Ok(Response::new(record))
    }
}

/// The unreadable kept records of all crates whose keys start with `prefix`.
pub(super) fn unreadable(state: &ClusterState, prefix: &str) -> Vec<Unreadable> {
    let kept = [
        nodectl_model::cluster::records::KEPT,
        nodectl_scheduler::rebalance::KEPT,
        nodectl_images::registry::catalog::KEPT,
        nodectl_controller::alert::records::KEPT,
        nodectl_forge::records::KEPT,
        crate::public::git::keys::KEPT,
        crate::public::logs::settings::KEPT,
        crate::public::logs::sinks::KEPT,
        crate::public::registry::upstreams::KEPT,
    ];
    state.unreadable_records(&kept.concat(), prefix)
}

/// Also returns the action that removes the record.
fn find(api: &Api, state: &ClusterState, key: &str) -> Result<(v1::UnreadableRecord, Action), Fault> {
    let setting = unreadable(state, key).into_iter().find(|record| record.key == key);
    if let Some(record) = setting.and_then(|record| to_wire(state, &record)) {
        return Ok((record, Action::ChangeSettings(plan_removal(state, key))));
    }

    let of_project = api.unreadable_project_records(state)?.into_iter().find(|(_, record)| record.key == key);
    of_project.map(|(id, record)| (record, Action::RemoveSecret { id })).ok_or_else(|| {
        Fault::NotFound(format!("there is no unreadable record {key:?}: see `nodectl cluster record ls`"))
    })
}

fn plan_removal(state: &ClusterState, key: &str) -> Vec<SettingChange> {
    let mut changes = vec![SettingChange::remove(key).if_version(state.setting_version(key))];

    // A tenant needs a record: its creation time is part of its backups' paths.
    if let Some(name) = key.strip_prefix(tenant::PREFIX).and_then(|name| TenantName::new(name).ok()) {
        changes.push(TENANT.set(key, &state.tenant(&name)));
    }

    // Nothing else refers to a project backup's releases and secrets.
    if let Some(path) = key.strip_prefix(project::INDEX) {
        changes.extend(state.project_backup_removal(path).into_iter().filter(|change| change.key != key));
    }
    changes
}

fn to_wire(state: &ClusterState, record: &Unreadable) -> Option<v1::UnreadableRecord> {
    let setting = state.setting(&record.key)?;
    let effect = EFFECTS.iter().find(|(start, _)| record.key.starts_with(start));
    Some(v1::UnreadableRecord {
        key: record.key.clone(),
        problem: record.to_string(),
        updated_at_ms: setting.updated_at.unix_ms,
        value: Some(setting.value.clone()),
        has_secret: setting.secret.is_some(),
        removal_effect: effect.map_or(USUAL_EFFECT, |(_, effect)| effect).to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::command::Command;
    use nodectl_model::time::Timestamp;

    #[test]
    fn removing_a_project_backup_also_removes_its_content() {
        let keys = [
            "project/backup/default/shop/a",
            "project/backup-content/default/shop/a/0000",
            "project/backup-content/default/shop/ab/0000",
        ];
        let action = Action::ChangeSettings(keys.map(|key| SettingChange::set(key, "?")).into());
        let mut state = ClusterState::default();
        state.apply(1, &Command::new(Timestamp::default(), "test", action)).0.into_result().unwrap();

        let removed: Vec<String> =
            plan_removal(&state, keys[0]).into_iter().map(|change| change.key).collect();
        assert_eq!(removed, keys[..2]);
    }
}
