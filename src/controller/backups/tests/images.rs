//! The cluster's backups that hold the images of projects' backups.

use super::*;
use nodectl_model::backup::project::ProjectBackup;
use nodectl_model::cluster::records::PROJECT_BACKUP;
use nodectl_model::ids::Digest;

#[test]
fn stored_image_leaves_the_nodes_and_its_backup_stays_until_no_project_needs_it() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.world.state.recovery_key = Some([1; 32]);
    cluster.work();
    let id = cluster.snapshots[&Subject::Cluster][0].id.clone();
    let outlives_retention = |cluster: &mut Cluster| {
        cluster.world.advance(100 * DAY);
        cluster.work();
        cluster.world.advance(100 * DAY);
        cluster.work();
        cluster.snapshots[&Subject::Cluster].iter().any(|snapshot| snapshot.id == id)
    };

    let image = Digest::new(&format!("sha256:{:064}", 77)).unwrap();
    let backup =
        ProjectBackup { expires_at_ms: u64::MAX, digests: [image.to_string()].into(), ..Default::default() };
    cluster.act(Action::ChangeSettings(vec![PROJECT_BACKUP.set("project/backup/default/wiki/a", &backup)]));
    assert!(cluster.world.state.is_image_needed(&image));

    cluster
        .act(Action::ChangeSettings(cluster.world.state.stored_image_changes(&id, &[image.clone()].into())));
    assert!(!cluster.world.state.is_image_needed(&image));
    assert!(outlives_retention(&mut cluster));
    assert!(cluster.world.state.images_missing_from_store().is_empty());

    cluster.act(Action::ChangeSettings(vec![SettingChange::remove("project/backup/default/wiki/a")]));
    cluster.act(Action::ChangeSettings(cluster.world.state.stored_image_changes("next", &[].into())));
    assert!(!outlives_retention(&mut cluster));
}

#[test]
fn nodes_keep_an_image_whose_backup_is_not_in_the_store() {
    let mut cluster = Cluster::new("'data:/data'");

    let image = Digest::new(&format!("sha256:{:064}", 77)).unwrap();
    let backup =
        ProjectBackup { expires_at_ms: u64::MAX, digests: [image.to_string()].into(), ..Default::default() };
    cluster.act(Action::ChangeSettings(vec![PROJECT_BACKUP.set("project/backup/default/wiki/a", &backup)]));
    let changes = cluster.world.state.stored_image_changes("lost", &[image.clone()].into());
    cluster.act(Action::ChangeSettings(changes));

    assert!(cluster.world.state.is_image_needed(&image));
}

#[test]
fn other_tag_of_a_deployed_repository_is_backed_up_or_named_as_omitted() {
    let mut cluster = Cluster::new("'data:/data'");
    let state = &mut cluster.world.state;
    let release = state.releases.values().next().unwrap().clone();
    let repository = release.image_name.split(':').next().unwrap();
    let digest = |number: u32| Digest::new(&format!("sha256:{number:064}")).unwrap();

    state.images.clear();
    for (tag, digest, size_bytes) in [
        ("deployed", release.image.clone(), 1),
        ("base", digest(77), 1),
        ("large", digest(78), 2_000_000_001),
    ] {
        let record = nodectl_model::command::ImageRecord {
            digest,
            size_bytes,
            platform: String::new(),
            loaded_at: cluster.world.now,
            provenance: None,
            variants: Default::default(),
        };
        state.images.insert((release.app.tenant.clone(), format!("{repository}:{tag}")), record.into());
    }

    let images = state.base_images_to_back_up();
    assert_eq!(Vec::from_iter(images.included), [digest(77)]);
    assert_eq!(images.omitted, [format!("{repository}:large")]);
}
