//! A second instance of a web process with a volume.

use crate::tests::{World, node_facts};
use nodectl_model::app::volume::Source;
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeId, NodeName};
use nodectl_proto::v1::{self, edits_client::EditsClient};
use tonic::Status;

const UPLOADS: &str = "volumes = ['uploads:/up']";
const SEPARATE: &str = "volumes = [{ name = 'uploads', path = '/up', shared = false }]";
const SHARED: &str = "volumes = [{ name = 'uploads', path = '/up', shared = true }]";

fn web(keys: &str) -> String {
    format!("app = 'shop'\n[process.web]\n{keys}")
}

async fn scale(world: &World, count: u32) -> Result<v1::ChangeReply, Status> {
    let counts = [("web".to_owned(), count)].into();
    let request = v1::ScaleRequest { app: "shop".into(), counts, ..Default::default() };
    Ok(world.apps().scale(request).await?.into_inner())
}

#[tokio::test]
async fn scale_is_refused_until_one_of_the_printed_commands_has_run() {
    for (index, choice) in [(1, "shared = true"), (3, "shared = false")] {
        let world = World::new().await;
        world.deployed(&web(UPLOADS)).await;
        let refusal = scale(&world, 2).await.unwrap_err();
        let setting = refusal.message().split('\'').nth(index).unwrap();
        assert!(setting.starts_with("web.volumes=") && setting.contains(choice), "{refusal}");

        let edit = v1::EditRequest { app: "shop".into(), set: vec![setting.into()], ..Default::default() };
        EditsClient::new(world.channel.clone()).set(edit).await.unwrap();
        world.settle();
        scale(&world, 2).await.unwrap();
        world.settle();
        assert!(world.deploy(&web(UPLOADS)).await.unwrap().reused, "the choice outlasts the manifest");
    }
}

#[tokio::test]
async fn deploy_is_refused_only_behind_an_http_route_and_without_a_choice() {
    for (manifest, is_refused) in [
        (web(&format!("count = 2\n{UPLOADS}")), true),
        (web(&format!("everywhere = true\n{UPLOADS}")), true),
        (
            web(&format!(
                "[process.api]\nport = 81\ncount = 2\n{UPLOADS}\n[[route]]\nprocess = 'api'\nhost = 'a.test'"
            )),
            true,
        ),
        (web(&format!("count = 2\n{SEPARATE}")), false),
        (web(&format!("count = 2\n{SHARED}")), false),
        (web(&format!("count = 2\n{UPLOADS}\n[[tcp]]")), false),
        (web(&format!("[process.worker]\ncount = 2\n{UPLOADS}")), false),
        (web("count = 2\nvolumes = ['anon-tmp:/tmp']"), false),
        (web("count = 2\nvolumes = [{ tmpfs = '1MB', path = '/up' }]"), false),
    ] {
        let refusal = World::new().await.deploy(&manifest).await.err();
        let names_choice = refusal.as_ref().map(|it| it.message().contains("shared = false"));
        assert_eq!(names_choice, is_refused.then_some(true), "{manifest}: {refusal:?}");
    }
}

#[tokio::test]
async fn new_volume_of_a_scaled_process_is_refused() {
    let world = World::new().await;
    world.deployed(&web("")).await;
    scale(&world, 3).await.unwrap();
    let refusal = world.deploy(&web("volumes = ['rows:/var/lib/mysql']")).await.unwrap_err();
    assert_eq!(
        refusal.message(),
        "each instance of web would have its own volume rows, so a request would miss the files that another \
         instance has written. If each instance is meant to have its own data: volumes = [{ name = \"rows\", \
         shared = false, path = \"/var/lib/mysql\" }] in [process.web]. Its count is from `nodectl scale`, which \
         --reset-scale ends"
    );
}

#[tokio::test]
async fn app_with_several_instances_from_before_the_upgrade_keeps_deploying_and_scaling() {
    let world = World::new().await;
    world.deployed(&web(&format!("count = 2\n{SEPARATE}"))).await;
    // Version 0.7 stored no choice.
    world.rewrite_specs(|spec| {
        for mount in spec.processes.values_mut().flat_map(|process| &mut process.mounts) {
            if let Source::Volume { is_separate, .. } = &mut mount.source {
                *is_separate = false;
            }
        }
    });

    let manifest = web(&format!("count = 2\n{UPLOADS}"));
    assert!(world.deploy(&manifest).await.unwrap().reused);
    world.settle();
    world.deployed(&format!("{manifest}\nenv.A = '1'")).await;
    scale(&world, 3).await.unwrap();
}

#[tokio::test]
async fn rollback_to_a_release_without_a_choice_is_not_refused() {
    let world = World::new().await;
    world.deployed(&web(UPLOADS)).await;
    world.deployed(&web(SEPARATE)).await;
    scale(&world, 2).await.unwrap();
    world.settle();

    let request = v1::RollbackRequest { app: "shop".into(), ..Default::default() };
    assert_eq!(world.apps().rollback(request).await.unwrap().into_inner().release, 1);
}

#[tokio::test]
async fn deploy_names_the_standby_setting_if_all_instances_depend_on_one_machine() {
    for (has_second_node, keys, is_noted) in [
        (false, UPLOADS.to_owned(), false),
        (false, format!("count = 2\n{SHARED}"), true),
        (true, UPLOADS.to_owned(), true),
        (true, format!("standby = true\n{UPLOADS}"), false),
        (true, format!("count = 2\n{SEPARATE}"), false),
        (true, String::new(), false),
    ] {
        let world = World::new().await;
        if has_second_node {
            let name = NodeName::new("node-2").unwrap();
            world.propose(Action::RegisterNode(NodeFacts {
                id: NodeId(2),
                name,
                raft_id: None,
                ..node_facts()
            }));
        }
        let notes = world.deploy(&web(&keys)).await.unwrap().notes;
        assert_eq!(notes.iter().any(|it| it.contains("standby = true")), is_noted, "{keys}: {notes:?}");
    }
}
