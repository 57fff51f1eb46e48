//! Requests between tenants: the people and apps that an approval and its values reach.

use super::*;
use nodectl_model::ids::AppKey;

/// `hunter2` in base64, as JSON carries bytes.
const VALUE: &str = "aHVudGVyMg==";
const SHOP: &str =
    "app = 'shop'\ndepends_on = ['billing/api']\n[environment.staging]\n[environment.production]";

/// The owner of `billing`, which runs `api`, and a deployer of `search`.
async fn provider_and_consumer() -> (World, User, User) {
    let world = two_tenants().await;
    let owner = world.user(grant("billing", Role::Owner, None)).await;
    let deployer = world.user(grant("search", Role::Deployer, None)).await;
    owner.ok("Apps/Deploy", deploying("app = 'api'")).await;
    (world, owner, deployer)
}

fn in_environment(manifest: &str, environment: &str) -> Value {
    let mut request = deploying(manifest);
    request["environment"] = environment.into();
    request
}

#[tokio::test]
async fn a_request_looks_the_same_whether_or_not_its_provider_exists() {
    let (_world, owner, deployer) = provider_and_consumer().await;

    let mut replies = Vec::new();
    for peer in ["billing/api", "billing/nope", "nobody/api"] {
        let reply =
            deployer.call("Dependencies/Request", json!({"app": "shop", "peer": peer})).await.unwrap();
        replies.push((
            reply["changed"].clone(),
            reply["dependencies"][0]["status"].clone(),
            reply["notes"].clone(),
        ));
    }

    assert_eq!(replies, vec![(json!(true), json!("pending"), Value::Null); 3]);
    let received = owner.ok("Dependencies/List", json!({})).await;
    assert!(received.contains("billing/api") && !received.contains("nope"), "{received}");
}

#[tokio::test]
async fn a_value_reaches_only_the_approved_app_in_its_environment() {
    let (world, owner, deployer) = provider_and_consumer().await;
    let request = json!({"app": "shop", "peer": "billing/api", "environment": "staging"});
    deployer.ok("Dependencies/Request", request).await;
    let pending = deployer.call("Apps/Deploy", in_environment(SHOP, "staging")).await.unwrap_err();
    assert!(pending.message().contains("is pending"), "{pending}");

    let approval = json!({"app": "api", "peer": "search/shop", "values": {"TOKEN": VALUE}});
    assert!(owner.ok("Dependencies/Approve", approval.clone()).await.contains("\"changed\":true"));
    assert!(!owner.ok("Dependencies/Approve", approval).await.contains("\"changed\":true"));
    let other = deployer.call("Apps/Deploy", in_environment(SHOP, "production")).await.unwrap_err();
    assert!(other.message().contains("only for --environment staging"), "{other}");
    deployer.ok("Apps/Deploy", in_environment(SHOP, "staging")).await;

    let state = world.store.state();
    let shop = AppKey { tenant: tenant("search"), app: AppName::new("shop").unwrap() };
    let secret = state.releases_of(&shop).last().unwrap().spec.secrets["BILLING_API_TOKEN"].name.to_string();
    assert!(!format!("{state:?}").contains("hunter2"));
    assert!(!deployer.ok("Secrets/List", json!({})).await.contains(&secret));

    for keys in [
        format!("env.A = {{ secret = '{secret}' }}"),
        format!("publish.A = {{ secret = '{secret}' }}"),
        format!("process.web.secrets = ['{secret}']"),
    ] {
        let thief = deployer.call("Apps/Deploy", deploying(&format!("app = 'blog'\n{keys}"))).await;
        assert!(thief.unwrap_err().message().contains("does not exist"), "{keys}");
    }
    for (method, request) in [
        ("Secrets/Set", json!({"name": secret, "value": VALUE})),
        ("Secrets/Remove", json!({"name": secret})),
    ] {
        assert!(deployer.call(method, request).await.unwrap_err().message().contains("is reserved"));
    }
}

#[tokio::test]
async fn both_tenants_audit_logs_have_each_change_and_no_value() {
    let (world, owner, deployer) = provider_and_consumer().await;
    let consumer_owner = world.user(grant("search", Role::Owner, None)).await;

    deployer.ok("Dependencies/Request", json!({"app": "shop", "peer": "billing/api"})).await;
    owner
        .ok("Dependencies/Approve", json!({"app": "api", "peer": "search/shop", "values": {"TOKEN": VALUE}}))
        .await;

    for (user, other_tenant) in [(&owner, "tenant search"), (&consumer_owner, "tenant billing")] {
        let log = user.ok("Audit/List", json!({})).await;
        for expected in ["Dependencies/Request", "Dependencies/Approve", other_tenant] {
            assert!(log.contains(expected), "{expected}: {log}");
        }
        assert!(!log.contains("hunter2") && !log.contains(VALUE), "{log}");
    }
}
