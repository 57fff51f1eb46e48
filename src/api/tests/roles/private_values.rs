//! The values that did not come from git: an export omits them, and a viewer's plan does not compare them.

use super::*;

const MANIFEST: &str = "app = 'shop'\nenv = { MODE = 'from-git', COLOUR = 'from-git' }";

#[tokio::test]
async fn export_omits_the_values_of_flags_and_deploying_it_keeps_them() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let mut request = deploying(MANIFEST);
    request["env"] = json!({"DB_PW": "from-flag", "COLOUR": "from-flag"});
    deployer.ok("Apps/Deploy", request).await;

    let export = async |omits_values: bool| {
        let request = json!({"app": "shop", "names_image": true, "omits_values": omits_values});
        deployer.call("Edits/Export", request).await.unwrap()["manifest"].as_str().unwrap().to_owned()
    };
    assert!(export(false).await.contains("from-flag"));
    let text = export(true).await;
    assert!(text.contains("MODE = \"from-git\"") && !text.contains("from-flag"), "{text}");

    let again = json!({"manifest": {"text": text}, "force": true});
    assert_eq!(deployer.call("Apps/Deploy", again).await.unwrap()["release"], "1");
    assert_eq!(export(true).await, text);

    let elsewhere = json!({"manifest": {"text": text.replace("app = \"shop\"", "app = \"blog\"")}});
    let refusal = deployer.call("Apps/Deploy", elsewhere).await.unwrap_err();
    assert!(refusal.message().contains("for COLOUR, DB_PW, but app"), "{refusal}");
}

#[tokio::test]
async fn value_of_a_cluster_file_is_private_once_a_command_changes_it() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let key = json!({"set": "common"});

    let applied = json!({"key": key, "set": {"A": "1", "B": "1"}, "file_variables": ["A", "B"]});
    deployer.ok("Config/Change", applied).await;
    deployer.ok("Config/Change", json!({"key": key, "set": {"B": "2", "C": "2"}})).await;

    let reply = deployer.call("Config/Show", json!({"key": key})).await.unwrap();
    let from_file: Vec<bool> =
        reply["values"].as_array().unwrap().iter().map(|it| it["isFromFile"] == true).collect();
    assert_eq!(from_file, [true, false, false]);
}

#[tokio::test]
async fn plan_of_a_viewer_is_the_same_for_a_right_and_a_wrong_guess() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let viewer = world.user(grant("billing", Role::Viewer, None)).await;
    deployer.ok("Config/Change", json!({"key": {"app": "shop"}, "set": {"DB_PW": "from-command"}})).await;
    deployer.ok("Apps/Deploy", deploying(MANIFEST)).await;

    let plan = async |user: &User, manifest: &str| {
        let mut request = deploying(manifest);
        request["values"] = json!(true);
        request["force"] = json!(true);
        user.ok("Apps/Plan", request).await
    };
    let wrong = MANIFEST.replace("from-git", "guess");
    let shown = plan(&viewer, MANIFEST).await;
    assert_eq!(plan(&viewer, &wrong).await, shown);
    assert!(shown.contains("viewer-plan") && !shown.contains("env."), "{shown}");

    let added = plan(&viewer, &MANIFEST.replace("MODE", "SPEED")).await;
    assert!(added.contains("env.SPEED") && !added.contains("from-"), "{added}");
    let compared = plan(&deployer, &wrong).await;
    assert!(compared.contains("env.MODE") && !compared.contains("viewer-plan"), "{compared}");
}

#[tokio::test]
async fn plan_of_a_viewer_pulls_no_image() {
    let world = two_tenants().await;
    let viewer = world.user(grant("billing", Role::Viewer, Some("shop"))).await;
    let images = world.store.state().images;

    let request = |app: &str| json!({"manifest": {"text": format!("app = '{app}'\nimage = 'absent:1'")}});
    assert!(viewer.ok("Apps/Plan", request("shop")).await.contains("(not built)"));
    assert_eq!(world.store.state().images, images);
    viewer.is_denied("Apps/Plan", request("blog"), "needs the role deployer").await;
}
