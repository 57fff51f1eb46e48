//! Users' own tenants, tenants' receivers, and partial changes of quotas.

use super::*;

async fn with_administrator() -> (World, User) {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    (world, administrator)
}

#[tokio::test]
async fn a_user_creates_and_removes_an_own_tenant_and_invitations_inherit_the_limit() {
    let (world, administrator) = with_administrator().await;
    let ann = world.user(grant("billing", Role::Owner, None)).await;
    ann.is_denied("SelfService/CreateTenant", json!({"name": "own"}), "only for cluster administrators")
        .await;

    administrator.ok("SelfService/Set", json!({"is_on": true, "tenants_per_user": 1})).await;
    ann.ok("SelfService/CreateTenant", json!({"name": "own"})).await;
    ann.is_denied("SelfService/CreateTenant", json!({"name": "more"}), "tenants per user is 1").await;

    ann.within("own").ok("Tokens/Create", json!({"kind": "TOKEN_KIND_OPERATOR"})).await;
    let state = world.store.state();
    let sponsors: Vec<_> = state.tokens.values().filter_map(|token| token.sponsor).collect();
    assert_eq!(sponsors, [state.operators[&ann.id].account()]);

    ann.is_denied(
        "SelfService/RemoveTenant",
        json!({"tenant": "billing"}),
        "only for cluster administrators",
    )
    .await;
    ann.ok("SelfService/RemoveTenant", json!({"tenant": "own"})).await;
    ann.ok("SelfService/CreateTenant", json!({"name": "more"})).await;
}

#[tokio::test]
async fn an_owner_manages_only_the_tenants_receivers_within_the_allowed_destinations() {
    let (world, administrator) = with_administrator().await;
    let ann = world.user(grant("billing", Role::Owner, None)).await;
    let bob = world.user(grant("search", Role::Owner, None)).await;
    let receiver = |name: &str| json!({"name": name, "kind": "slack", "url": "https://chat.test/hunter2"});
    let destination = json!({"destination": "chat.test"});

    ann.is_denied("Alerts/SetReceiver", receiver("chat"), "no destination is allowed").await;
    administrator.ok("Alerts/SetReceiver", receiver("ops")).await;
    administrator.ok("SelfService/AddDestination", destination.clone()).await;
    ann.ok("Alerts/SetReceiver", receiver("chat")).await;

    assert!(!ann.ok("Alerts/ListReceivers", json!({})).await.contains("ops"));
    assert!(!bob.ok("Alerts/ListReceivers", json!({})).await.contains("chat"));
    assert!(administrator.ok("Alerts/ListReceivers", json!({})).await.contains("billing/chat"));
    bob.is_denied("Alerts/RemoveReceiver", json!({"name": "billing/chat"}), "no role in tenant billing")
        .await;
    let missing = ann.call("Alerts/RemoveReceiver", json!({"name": "ops"})).await.unwrap_err();
    assert_eq!(missing.message(), "there is no receiver ops: see `nodectl alert receiver ls`");

    assert!(administrator.ok("SelfService/RemoveDestination", destination).await.contains("billing/chat"));
    let listed = ann.ok("Alerts/ListReceivers", json!({})).await;
    assert!(listed.contains("no longer allowed") && !listed.contains("hunter2"), "{listed}");
}

#[tokio::test]
async fn a_quota_without_replaces_all_keeps_the_limit_on_builds() {
    let (world, administrator) = with_administrator().await;
    let builds = || world.store.state().tenant(&tenant("billing")).quota.builds;

    administrator.ok("Tenants/SetQuota", json!({"name": "billing", "quota": {"builds": 2}})).await;
    administrator.ok("Tenants/SetQuota", json!({"name": "billing", "quota": {"instances": 5}})).await;
    assert_eq!(builds(), Some(2));

    administrator.ok("Tenants/SetQuota", json!({"name": "billing", "replaces_all": true})).await;
    assert_eq!(builds(), None);
}
