//! The dry runs of a project's deploy and of its restores, on a real node, and their confirmation.

use crate::containers::load as load_image;
use crate::harness::{Node, on_own_network};
use crate::load;
use crate::templates::turn_on_backups;
use nodectl_proto::raw::RawClient;
use nodectl_proto::{rpc, v1};
use prost::Message;
use serde_json::json;
use tonic::{Code, Status};

const SHOP: &str = "volumes: { rows: {} }
services:
  db: { image: 'box:1', expose: [8080], volumes: ['rows:/data'], environment: [TITLE=a] }
";

/// The last reply of a call that confirms `fingerprint`.
fn call(node: &Node, method: &str, request: Vec<u8>, fingerprint: &str) -> Result<bytes::Bytes, Status> {
    load::runtime().block_on(async {
        let client = RawClient::from_channel(load::connect(&node.data.join("api.sock")).await?);
        let mut replies = client.with_plan(fingerprint).call(method, vec![request.into()], false).await?;
        let mut last = bytes::Bytes::new();
        while let Some(reply) = replies.message().await? {
            last = reply;
        }
        Ok(last)
    })
}

fn dry_run(node: &Node, method: &str, request: &impl Message) -> v1::DryRun {
    let request = v1::DryRunRequest {
        method: method.into(),
        request: request.encode_to_vec().into(),
        assumes_consent: false,
    };
    v1::DryRun::decode(call(node, rpc::dry_runs::SHOW.name, request.encode_to_vec(), "").unwrap()).unwrap()
}

#[track_caller]
fn assert_names(plan: &v1::DryRun, sentence: &str) {
    assert!(plan.effects.iter().any(|effect| effect == sentence), "{:#?}", plan.effects);
}

#[test]
fn project_is_deployed_and_restored_only_as_its_plan_has_shown() {
    on_own_network(|| {
        let node = Node::start();
        turn_on_backups(&node);
        load_image(&node, "box:1", json!({}));
        let deploy = rpc::projects::DEPLOY.name;
        let pasting = |compose: &str| v1::DeployProjectRequest {
            project: "shop".into(),
            compose: compose.into(),
            ..Default::default()
        };

        let plan = dry_run(&node, deploy, &pasting(SHOP));
        assert_names(&plan, "Creates the app shop-db.");
        assert_eq!(node.json(&["project", "ls"])["projects"], json!([]));
        call(&node, deploy, pasting(SHOP).encode_to_vec(), &plan.fingerprint).unwrap();
        node.ok(&["project", "backup", "shop"]);

        let restore = rpc::project_backups::RESTORE.name;
        let restoring = v1::RestoreProjectRequest { project: "shop".into(), ..Default::default() };
        let stale = dry_run(&node, restore, &restoring);
        assert_names(&stale, "The present data of volume shop-db/rows.1 is backed up, and replaced.");
        let of_volume = v1::RestoreBackupRequest { volume: "shop-db/rows".into(), ..Default::default() };
        let plan = dry_run(&node, rpc::backups::RESTORE.name, &of_volume);
        assert_names(&plan, "The present data of volume shop-db/rows.1 goes to the trash.");

        node.ok(&["config", "set", "-a", "shop-db", "COLOUR=red"]);
        let refusal = call(&node, restore, restoring.encode_to_vec(), &stale.fingerprint).unwrap_err();
        assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal}");

        let plan = dry_run(&node, restore, &restoring);
        assert_names(&plan, "Deletes COLOUR from the config of app shop-db.");
        let started = call(&node, restore, restoring.encode_to_vec(), &plan.fingerprint).unwrap();
        node.ok(&["operation", "watch", &v1::Operation::decode(started).unwrap().id]);
        assert_eq!(node.ok(&["exec", "-a", "shop-db", "--", "sh", "-c", "echo $TITLE$COLOUR"]), "a\n");
    });
}
