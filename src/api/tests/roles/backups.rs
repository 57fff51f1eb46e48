//! The backups that members can see and restore.

use super::*;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::{Backup, Repository, STORE_KEY, Store, Subject};
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_model::ids::AppKey;

/// Records a backup of `billing/APP/data.1`, as if the app had been removed since.
fn add_backup(world: &World, app: &str) {
    let (state, store) = (world.store.state(), Store { url: "/backups".into(), ..Store::default() });
    let app = AppKey { tenant: tenant("billing"), app: AppName::new(app).unwrap() };
    let subject = Subject::Volume(VolumeKey { app, name: "data".into(), slot: 1 });
    let repository = Repository { count: 1, ..state.repository(&store, &subject) };

    let backup = Backup { id: "5f3a09c1".into(), ..Backup::default() };
    let mut changes = state.catalogue_changes(&repository.path, &[backup]);
    changes.extend([repository.write(), BACKUP_STORE.set(STORE_KEY, &store)]);
    world.apply(Action::ChangeSettings(changes));
}

#[tokio::test]
async fn members_list_and_restore_only_their_own_backups() {
    let world = two_tenants().await;
    add_backup(&world, "ledger");
    add_backup(&world, "shop");
    let billing = world.user(grant("billing", Role::Deployer, None)).await;
    let search = world.user(grant("search", Role::Owner, None)).await;
    let ci = world.user(grant("billing", Role::Deployer, Some("shop"))).await;

    let everything = json!({"all_tenants": true});
    assert!(billing.ok("Backups/List", everything.clone()).await.contains("ledger/data.1"));
    for user in [&search, &ci] {
        assert!(!user.ok("Backups/List", everything.clone()).await.contains("ledger"));
    }

    let restore = |volume: &str, to: &str| json!({"volume": volume, "to": to, "dry_run": true});
    ci.is_denied("Backups/Restore", restore("ledger/data", "shop/data"), "app billing/ledger").await;
    ci.is_denied("Backups/Restore", restore("shop/data", "ledger/data"), "app billing/ledger").await;
    billing.is_denied("Backups/Restore", json!({"lost": true}), "administrators").await;
    billing.is_denied("Backups/Run", json!({"cluster_only": true}), "administrators").await;

    let foreign = search.call("Backups/Restore", restore("ledger/data", "mine/data")).await.unwrap_err();
    assert_eq!(foreign.code(), Code::NotFound);
    let misnamed = billing.call("Backups/Restore", restore("shop/data", "copy/Data_")).await.unwrap_err();
    assert_eq!(misnamed.code(), Code::InvalidArgument);

    billing.ok("Backups/Verify", json!({"volume": "ledger"})).await;
    assert!(billing.ok("Backups/GetOperations", json!({})).await.contains("ledger"));
    for user in [&search, &ci] {
        assert!(!user.ok("Backups/GetOperations", json!({})).await.contains("ledger"));
    }
}

#[tokio::test]
async fn a_later_tenant_of_the_same_name_inherits_no_backups() {
    let world = two_tenants().await;
    add_backup(&world, "ledger");

    world.apply(Action::ChangeTenant(TenantChange::Remove { tenant: tenant("billing") }));
    world.create_tenant("billing");

    let owner = world.user(grant("billing", Role::Owner, None)).await;
    assert!(!owner.ok("Backups/List", json!({})).await.contains("ledger"));
}
