//! The roles that may block clients and read the block lists.

use super::*;

#[tokio::test]
async fn a_tenant_changes_and_sees_only_the_lists_of_its_own_apps() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    let owner = world.user(grant("billing", Role::Owner, None)).await;
    let limited = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    let other = world.user(grant("search", Role::Owner, None)).await;
    owner.ok("Apps/Deploy", deploying("app = 'shop'")).await;
    owner.ok("Apps/Deploy", deploying("app = 'blog'")).await;

    let blocking = |app: &str, network: &str| json!({"app": app, "networks": [network]});
    administrator.ok("Controls/AddBlocks", blocking("", "192.0.2.1")).await;
    owner.ok("Controls/AddBlocks", blocking("blog", "192.0.2.2")).await;
    limited.ok("Controls/AddBlocks", blocking("shop", "192.0.2.3")).await;
    for method in ["Controls/AddBlocks", "Controls/RemoveBlocks"] {
        owner.is_denied(method, blocking("", "192.0.2.1"), "name an app with -a").await;
        limited.is_denied(method, blocking("blog", "192.0.2.2"), "billing/blog").await;
    }
    limited.is_denied("Controls/SetMaintenance", json!({"app": "blog", "on": true}), "billing/blog").await;

    for (user, count) in [(&administrator, 3), (&owner, 2), (&limited, 1), (&other, 0)] {
        assert_eq!(user.ok("Controls/ListBlocks", json!({})).await.matches("192.0.2.").count(), count);
    }
}
