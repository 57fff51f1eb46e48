//! No reply to a viewer contains a value that may be a credential.

use super::*;

const SECRET: &str = "hunter2";

/// Has the secret wherever a manifest can have a credential.
const MANIFEST: &str = r#"
app = "shop"
env.A = "hunter2"
publish.URL = "hunter2"

[process.web]
port = 80
env.B = "hunter2"
health = { http = "/up?key=hunter2", headers.Authorization = "Bearer hunter2" }
liveness = { http = "/alive", headers.X-Key = "hunter2" }

[[route]]
host = "a.test"
headers.x-origin = "hunter2"
query.key = "hunter2"
request_headers.x-key = "hunter2"

[[job]]
name = "sweep"
command = ["true"]
env.C = "hunter2"
"#;

async fn deploy_shop(deployer: &User) {
    deployer.ok("Apps/Deploy", deploying("app = 'shop'")).await;
    deployer.ok("Config/Change", json!({"key": {"app": "shop"}, "set": {"D": SECRET}})).await;
    deployer.ok("Apps/Deploy", deploying(MANIFEST)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_method_shows_a_credential_to_a_viewer() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let viewer = world.user(grant("billing", Role::Viewer, None)).await;
    let anonymous = world.channel(None).await.unwrap();
    deploy_shop(&deployer).await;

    let mut revealing = Vec::new();
    for method in table::public_methods().into_iter().filter(|method| table::is_allowed("viewer", method)) {
        let request = match method.as_str() {
            "Apps/Compare" => json!({"app": "shop", "from": 1, "to": 2, "values": true}),
            "Apps/WatchDeployment" => continue,
            "Routing/Explain" => json!({"url": "https://a.test/"}),
            _ => table::about_shop(&descriptor(&method).input()),
        };

        let grpc = format!("{:?}", viewer.call(&method, request.clone()).await);
        let json = text_of(post(&anonymous, &viewer.token, "", &method, request.clone()).await).await;
        assert!(!grpc.contains(SECRET) && !json.contains(SECRET), "{method}: {grpc}\n{json}");

        if format!("{:?}", deployer.call(&method, request).await).contains(SECRET) {
            assert!(grpc.contains("(hidden)") && json.contains("(hidden)"), "{method}: {grpc}\n{json}");
            revealing.push(method);
        }
    }

    revealing.sort();
    let expected =
        "Apps/Compare Apps/List Apps/Status Config/History Config/Show Routing/Explain Routing/List";
    assert_eq!(revealing.join(" "), expected);
}

#[tokio::test]
async fn the_role_in_the_addressed_tenant_decides() {
    let world = two_tenants().await;
    for name in ["billing", "search"] {
        let deployer = world.user(grant(name, Role::Deployer, None)).await;
        deployer.ok("Config/Change", json!({"key": {"app": "shop"}, "set": {"D": SECRET}})).await;
    }
    let user = world.user(grant("billing", Role::Deployer, None)).await;
    let invitation = world.user(grant("search", Role::Viewer, None)).await;
    let secret_hash = world.store.state().tokens[&invitation.token_id].secret_hash;
    let join = TenantChange::Join { user: user.id, token: invitation.token_id, secret_hash };
    world.apply(Action::ChangeTenant(join));

    for header in ["", "billing", "search"] {
        for (name, is_shown) in [("billing", true), ("search", false)] {
            let request = json!({"key": {"tenant": name, "app": "shop"}});
            let reply = user.within(header).ok("Config/Show", request).await;
            assert_eq!(
                (reply.contains(SECRET), reply.contains("isHidden")),
                (is_shown, !is_shown),
                "{reply}"
            );
        }
    }
}
