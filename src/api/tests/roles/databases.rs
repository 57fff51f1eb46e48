//! The databases that members can see and give to their apps.

use super::*;

#[tokio::test]
async fn only_a_deployer_of_the_tenant_gives_a_database_to_an_app() {
    let world = two_tenants().await;
    let image = ImageRecord {
        digest: world.host.add_image_with_variable("VALKEY_VERSION=9.0.0"),
        size_bytes: 1,
        platform: "linux/amd64".into(),
        loaded_at: clock::now(),
        provenance: None,
        variants: Default::default(),
    };
    world.apply(Action::SetImage { tenant: tenant("billing"), name: "valkey/valkey:9".into(), image });

    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let viewer = world.user(grant("billing", Role::Viewer, None)).await;
    let ci = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    let search = world.user(grant("search", Role::Owner, None)).await;
    deployer.ok("Databases/Create", json!({"engine": "valkey", "name": "cache"})).await;

    assert!(viewer.ok("Databases/List", json!({})).await.contains("cache.internal"));
    for user in [&ci, &search] {
        assert!(!user.ok("Databases/List", json!({})).await.contains("cache"));
    }
    let foreign = search.call("Apps/Deploy", deploying("app = 'shop'\ndatabases = ['cache']")).await;
    assert!(foreign.unwrap_err().message().contains("there is no database cache"));

    let manifests = ["app = 'shop'\ndatabases = ['cache']", "app = 'shop'\ndepends_on = ['cache']"];
    for manifest in manifests {
        ci.is_denied("Apps/Deploy", deploying(manifest), "cannot add database cache").await;
    }
    deployer.ok("Databases/Attach", json!({"name": "cache", "app": "shop"})).await;
    for manifest in manifests {
        ci.ok("Apps/Deploy", deploying(manifest)).await;
    }
}
