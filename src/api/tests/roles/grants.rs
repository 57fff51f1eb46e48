//! Several grants of one user: invitations, tokens and `user set`.

use super::*;

impl World {
    /// Such as `viewer of billing, deployer of billing/shop`.
    fn grants_of(&self, user: &User) -> String {
        let state = self.store.state();
        let memberships = state.operators.get(&user.id).and_then(|login| login.memberships.clone());
        let grants: Vec<String> = memberships.iter().flatten().map(|held| held.grant.to_string()).collect();
        grants.join(", ")
    }
}

impl User {
    async fn join(&self, token: &str) -> Result<Value, Status> {
        let token: nodectl_pki::Token = token.parse().unwrap();
        let secret = data_encoding::BASE64.encode(token.secret());
        self.call("Tenants/Join", json!({"token_id": token.id, "secret": secret})).await
    }

    /// A request about this user, with further `fields`.
    fn named(&self, mut fields: Value) -> Value {
        fields["user"] = json!(format!("{:032x}", self.id));
        fields
    }
}

#[tokio::test]
async fn an_invitation_adds_its_grants_and_its_revocation_removes_only_those() {
    let world = two_tenants().await;
    let owner = world.user(grant("billing", Role::Owner, None)).await;
    let bob = world.user(grant("billing", Role::Viewer, None)).await;
    let request = json!({
        "kind": "TOKEN_KIND_OPERATOR",
        "uses": 2,
        "grant": {"role": "TENANT_ROLE_DEPLOYER", "app": "shop"},
        "more_grants": [{"tenant": "search", "role": "TENANT_ROLE_DEPLOYER", "app": "blog"}],
    });
    let invitation = owner.call("Tokens/Create", request).await.unwrap();
    let token = invitation["token"].as_str().unwrap();

    bob.join(token).await.unwrap();
    assert_eq!(
        world.grants_of(&bob),
        "viewer of billing, deployer of billing/shop, deployer of billing/blog"
    );
    assert!(bob.join(token).await.unwrap_err().message().contains("already"));
    assert_eq!(bob.call("Tenants/List", json!({})).await.unwrap()["tenants"].as_array().unwrap().len(), 1);
    for app in ["shop", "blog"] {
        bob.ok("Apps/Deploy", deploying(&format!("app = '{app}'"))).await;
    }
    bob.is_denied("Apps/Deploy", deploying("app = 'wiki'"), "needs the role deployer for app billing/wiki")
        .await;

    owner.ok("Tokens/Revoke", json!({"id": invitation["record"]["id"]})).await;
    assert_eq!(world.grants_of(&bob), "viewer of billing");
}

#[tokio::test]
async fn a_role_widens_from_an_app_to_the_tenant_only_on_request() {
    let world = two_tenants().await;
    let owner = world.user(grant("billing", Role::Owner, None)).await;
    let bob = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    let viewer = "TENANT_ROLE_VIEWER";

    owner.ok("Tenants/SetRole", bob.named(json!({"role": viewer}))).await;
    assert_eq!(world.grants_of(&bob), "viewer of billing/shop");

    owner.ok("Tenants/SetRole", bob.named(json!({"role": "TENANT_ROLE_DEPLOYER", "app": "blog"}))).await;
    for refused in [json!({"role": viewer}), json!({"role": "TENANT_ROLE_OWNER", "app": "blog"})] {
        let refusal = owner.call("Tenants/SetRole", bob.named(refused)).await.unwrap_err();
        assert_eq!(refusal.code(), Code::InvalidArgument, "{refusal}");
    }

    owner.ok("Tenants/SetRole", bob.named(json!({"role": viewer, "is_tenant_role": true}))).await;
    owner.ok("Tenants/RemoveUser", bob.named(json!({"app": "shop"}))).await;
    assert_eq!(world.grants_of(&bob), "deployer of billing/blog, viewer of billing");

    // The added roles end with the token that admitted the user.
    owner.ok("Tokens/Revoke", json!({"id": bob.token_id})).await;
    assert!(!world.store.state().operators.contains_key(&bob.id));
}

#[tokio::test]
async fn an_owner_who_keeps_only_an_app_loses_their_tokens_and_must_leave_an_owner() {
    let world = two_tenants().await;
    let ann = world.user(grant("billing", Role::Owner, None)).await;
    let token = ann.call("Tokens/Create", json!({"kind": "TOKEN_KIND_PUSH"})).await.unwrap();
    ann.ok("Tenants/SetRole", ann.named(json!({"role": "TENANT_ROLE_DEPLOYER", "app": "shop"}))).await;

    let removal = ann.named(json!({"is_tenant_role": true}));
    let refusal = ann.call("Tenants/RemoveUser", removal.clone()).await.unwrap_err();
    assert!(refusal.message().contains("last owner"), "{refusal}");

    let successor = world.user(grant("billing", Role::Owner, None)).await;
    successor.ok("Tenants/RemoveUser", removal).await;
    assert_eq!(world.grants_of(&ann), "deployer of billing/shop");
    assert!(!world.store.state().tokens.contains_key(token["record"]["id"].as_str().unwrap()));
}

#[tokio::test]
async fn a_role_that_has_expired_is_given_anew() {
    let world = two_tenants().await;
    let owner = world.user(grant("billing", Role::Owner, None)).await;
    let bob = world.viewer_who_deploys(&["shop"]).await;
    world.store.change(|state| {
        let login = std::sync::Arc::make_mut(state.operators.get_mut(&bob.id).unwrap());
        login.memberships.as_mut().unwrap()[1].expires_at = Some(Default::default());
    });
    bob.is_denied("Apps/Deploy", deploying("app = 'shop'"), "has the role viewer").await;

    let renewal = bob.named(json!({"role": "TENANT_ROLE_DEPLOYER", "app": "shop"}));
    assert!(owner.ok("Tenants/SetRole", renewal).await.contains("there is no app shop yet"));
    bob.ok("Apps/Deploy", deploying("app = 'shop'")).await;
}
