//! Changes to a project during its restore, and the project's record.

use crate::Store;
use crate::auth::Credential;
use crate::tests::World;
use crate::tests::memory::Memory;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::backup::project::{INDEX, ProjectBackup, path};
use nodectl_model::cluster::records::PROJECT_BACKUP;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, AppName, ReleaseNumber, TenantName};
use nodectl_model::operation::{Author, Plan, ProjectData};
use nodectl_model::tenant::rights::Rights;
use nodectl_proto::v1;
use std::collections::BTreeMap;

fn key(app: &str) -> AppKey {
    AppKey { tenant: TenantName::default_tenant(), app: AppName::new(app).unwrap() }
}

fn store_with_restore_at(position: usize) -> Memory {
    let store = Memory::default();
    let plan = Plan::ProjectData(Box::new(ProjectData {
        name: "shop".into(),
        is_restore: true,
        services: [("web".to_owned(), key("shop-web").app)].into(),
        ..ProjectData::default()
    }));
    let author = Author { name: "ann".into(), credential: Credential::Local, rights: Rights::Administrator };
    let mut operation = nodectl_operations::start::new_operation(
        &store.state(),
        "ab".into(),
        Some(TenantName::default_tenant()),
        plan,
        author,
        store.now(),
    );
    operation.position = position;
    store.apply("test", Action::ChangeSettings(operation.write(&store.state()))).unwrap();
    store
}

#[tokio::test]
async fn restore_refuses_changes_to_its_apps_until_they_start() {
    for (position, app, expected) in
        [(0, "shop-web", true), (3, "shop-web", true), (4, "shop-web", false), (2, "other", false)]
    {
        let store = store_with_restore_at(position);
        let config = Action::SetConfig { key: ConfigKey::of_app(&key(app)), values: BTreeMap::new() };
        for action in [
            Action::Rollback { app: key(app), release: ReleaseNumber(1), force: true },
            Action::Scale { app: key(app), counts: BTreeMap::new() },
            Action::SetStopped { app: key(app), stopped: false },
            Action::Transaction { reads: BTreeMap::new(), steps: vec![config] },
        ] {
            let result = store.propose("bob", action).await;
            let is_held = result.is_err_and(|error| error.to_string().contains("project-restore of shop"));
            assert_eq!(is_held, expected, "{app} at step {position}");
        }
    }
}

#[tokio::test]
async fn unreadable_record_is_named_and_can_be_removed() {
    let world = World::new().await;
    world.deploy("app = 'notes-web'\nproject = { name = 'notes', names = ['web'] }").await.unwrap();
    let damage = v1::SetSecretRequest {
        name: "notes-template-f175b8".into(),
        value: b"?".to_vec(),
        ..Default::default()
    };
    v1::secrets_client::SecretsClient::new(world.channel.clone()).set(damage).await.unwrap();

    let mut projects = v1::project_records_client::ProjectRecordsClient::new(world.channel.clone());
    let request = v1::GetProjectRequest { tenant: String::new(), project: "notes".into() };
    let problem = projects.get(request.clone()).await.unwrap().into_inner().problem;
    let key = "project/record/default/notes-template-f175b8";
    assert!(problem.contains(&format!("`nodectl cluster record show {key}`")), "{problem}");

    let mut records = v1::unreadable_records_client::UnreadableRecordsClient::new(world.channel.clone());
    records.remove(v1::UnreadableRecordRequest { key: key.into() }).await.unwrap();
    assert_eq!(projects.get(request).await.unwrap().into_inner().problem, "");
}

#[tokio::test]
async fn restore_does_not_choose_between_a_torn_backup_and_an_older_one() {
    let world = World::new().await;
    for (id, at_ms, is_consistent) in [("aaaa", 1, true), ("bbbb", 2, false)] {
        let backup = ProjectBackup { id: id.into(), at_ms, is_consistent, ..ProjectBackup::default() };
        let change = PROJECT_BACKUP.set(format!("{INDEX}{}", path(&key("shop"), id)), &backup);
        world.store.apply("test", Action::ChangeSettings(vec![change])).unwrap();
    }

    let mut backups = v1::project_backups_client::ProjectBackupsClient::new(world.channel.clone());
    let request = v1::RestoreProjectRequest { project: "shop".into(), ..Default::default() };
    let refusal = backups.restore(request).await.unwrap_err();
    assert!(
        refusal.message().ends_with("`--id bbbb`, or the newest consistent backup with `--id aaaa`"),
        "{refusal}"
    );
}
