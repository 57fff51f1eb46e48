//! Tests of the quotas on builds, images and volumes, on the real state machine.

use super::tenants::{Cluster, MB, Outcome, app, assert_refused, name, set_image};
use nodectl_model::app::volume::trash::{Selection, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::ids::{Digest, ReleaseNumber};
use nodectl_model::task::{Kind, State, Task};
use nodectl_model::tenant::quota::Quota;
use nodectl_model::tenant::reservation::Reservation;

const DATA: &str = "volumes = ['data:/data']";

fn used(cluster: &Cluster) -> Reservation {
    cluster.0.state.tenant_usage(&name("billing"))
}

fn images(megabytes: u64) -> Quota {
    Quota { image_bytes: Some(megabytes * MB), ..Quota::default() }
}

fn volume_size(megabytes: u64) -> Quota {
    Quota { volume_bytes: Some(megabytes * MB), ..Quota::default() }
}

/// The image `a` is the one that deploys use.
fn name_image(cluster: &mut Cluster, image_name: &str, digit: &str, megabytes: u64) -> Outcome {
    let Action::SetImage { tenant, mut image, .. } = set_image() else { unreachable!() };
    image.digest = Digest::new(&format!("sha256:{}", digit.repeat(64))).unwrap();
    image.size_bytes = megabytes * MB;
    cluster.act(Action::SetImage { tenant, name: image_name.into(), image })
}

fn remove_image(cluster: &mut Cluster, image_name: &str) {
    cluster.act(Action::RemoveImage { tenant: name("billing"), name: image_name.into() }).unwrap();
}

fn sized(megabytes: u64) -> String {
    format!("volumes = [{{ name = 'data', path = '/data', size = '{megabytes}MB' }}]")
}

#[test]
fn a_build_is_refused_while_the_others_fill_the_quota() {
    let mut cluster = Cluster::new(Quota { builds: Some(1), ..Quota::default() });
    let build = |id: &str, tenant: &str| Task {
        id: id.into(),
        tenant: tenant.into(),
        kind: Kind::Build,
        node: 1,
        ..Task::default()
    };
    let start = |cluster: &mut Cluster, task: &Task| {
        let changes = cluster.0.state.plan_new_task(task);
        cluster.act(Action::ChangeSettings(changes))
    };

    start(&mut cluster, &build("a", "billing")).unwrap();
    start(&mut cluster, &build("b", "billing-eu")).unwrap();
    assert_refused(start(&mut cluster, &build("c", "billing")), "the build quota is 1, with 1 in use");

    let ended = Task { state: State::Failed, ..build("a", "billing") };
    cluster.act(Action::ChangeSettings(vec![ended.write()])).unwrap();
    start(&mut cluster, &build("c", "billing")).unwrap();
}

#[test]
fn an_image_counts_once_and_must_fit_in_place_of_the_one_it_replaces() {
    let mut cluster = Cluster::new(images(100));
    name_image(&mut cluster, "shop:1", "b", 60).unwrap();
    name_image(&mut cluster, "shop:latest", "b", 60).unwrap();
    assert_eq!(used(&cluster).image_bytes, 60 * MB);

    let refusal =
        "the image quota is 100 MB, with 60 MB in use and 70 MB more requested. Remove unused images";
    assert_refused(name_image(&mut cluster, "shop:latest", "c", 70), refusal);
    remove_image(&mut cluster, "shop:1");
    name_image(&mut cluster, "shop:latest", "c", 70).unwrap();

    cluster.set_quota(images(10));
    name_image(&mut cluster, "shop:2", "c", 70).unwrap();
    assert_refused(name_image(&mut cluster, "tiny:1", "d", 1), "image quota");
    remove_image(&mut cluster, "shop:2");
}

#[test]
fn a_running_image_counts_without_its_name_but_does_not_block_its_successor() {
    let mut cluster = Cluster::new(images(100));
    name_image(&mut cluster, "shop:build", "a", 60).unwrap();
    cluster.deploy("shop", "").unwrap();
    remove_image(&mut cluster, "shop:build");
    assert_refused(name_image(&mut cluster, "blog:1", "b", 60), "with 60 MB in use");

    // The second build follows a deploy that failed.
    name_image(&mut cluster, "shop:build", "b", 60).unwrap();
    name_image(&mut cluster, "shop:build", "c", 60).unwrap();

    cluster.act(Action::RemoveApp { app: app("shop"), volumes: false }).unwrap();
    assert_eq!(used(&cluster).image_bytes, 60 * MB);
}

#[test]
fn volumes_count_from_the_deploy_until_they_are_deleted() {
    let mut cluster = Cluster::new(Quota { volumes: Some(2), ..Quota::default() });
    cluster.start_deploy("db", &format!("count = 2\n{DATA}")).unwrap();
    assert_refused(cluster.start_deploy("wiki", DATA), "the volume quota is 2, with 2 in use and 1 more");
    cluster.settle();
    assert_refused(cluster.scale("db", 3), "Delete unused volumes");

    cluster.act(Action::RemoveApp { app: app("db"), volumes: false }).unwrap();
    cluster.settle();
    assert_refused(cluster.deploy("wiki", DATA), "with 2 in use");
    cluster.deploy("db", DATA).unwrap();

    cluster.act(Action::RemoveVolume { app: app("db"), name: "data".into(), slot: Some(2) }).unwrap();
    cluster.deploy("wiki", DATA).unwrap();
    let selection = Selection { app: app("db"), name: "data".into(), slot: Some(2), id: None };
    let undelete = Maintenance::ChangeVolumes(VolumeChange::Undelete { selection, replace: false });
    assert_refused(cluster.act(Action::Maintain(undelete)), "the volume quota is 2");
}

#[test]
fn a_volume_counts_with_its_size_or_its_data() {
    let mut cluster = Cluster::new(volume_size(100));
    assert_refused(cluster.deploy("db", &format!("count = 2\n{}", sized(60))), "120 MB more requested");
    cluster.deploy("db", &sized(60)).unwrap();

    let state = &cluster.0.state;
    let change = state.plan_measurement(state.volumes_to_measure()[0], 150 * MB).unwrap();
    cluster.act(Action::ChangeSettings(vec![change])).unwrap();
    assert_refused(cluster.deploy("wiki", DATA), "the volume size quota is 100 MB, with 150 MB in use");

    cluster.set_quota(Quota::default());
    assert_eq!(cluster.0.state.plan_measurement_removals().len(), 0);
    assert_eq!(cluster.0.state.tenant_usage(&app("db").tenant).volume_bytes, 150 * MB);

    cluster.0.state.volumes.clear();
    assert_eq!(cluster.0.state.plan_measurement_removals().len(), 1);
}

#[test]
fn a_tenant_over_a_lowered_quota_can_redeploy_restart_and_roll_back() {
    let mut cluster = Cluster::new(volume_size(100));
    cluster.deploy("db", &sized(90)).unwrap();
    cluster.deploy("db", &sized(50)).unwrap();
    cluster.set_quota(Quota { volumes: Some(0), image_bytes: Some(0), builds: Some(0), ..volume_size(10) });

    cluster.deploy("db", &format!("memory = '300MB'\n{}", sized(50))).unwrap();
    for stopped in [true, false] {
        cluster.act(Action::SetStopped { app: app("db"), stopped }).unwrap();
        cluster.settle();
    }
    assert_refused(cluster.deploy("db", &sized(60)), "volume size quota");
    cluster.act(Action::Rollback { app: app("db"), release: ReleaseNumber(1), force: false }).unwrap();
}

#[test]
fn a_rebuild_needs_no_room_for_two_images() {
    let mut cluster = Cluster::new(images(100));
    name_image(&mut cluster, "shop:nodectl-build", "a", 60).unwrap();
    cluster.deploy("shop", "").unwrap();

    assert_refused(name_image(&mut cluster, "blog:nodectl-rebuild", "b", 60), "image quota");
    name_image(&mut cluster, "shop:nodectl-rebuild", "b", 60).unwrap();
    name_image(&mut cluster, "shop:nodectl-build", "b", 60).unwrap();
}
