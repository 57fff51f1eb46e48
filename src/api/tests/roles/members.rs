//! The last owner of a tenant, logins that expire, and the audit entries of members.

use super::*;
use nodectl_model::audit::{AuditEntry, AuditQuery};
use std::time::Duration;

#[tokio::test]
async fn the_last_owner_steps_down_only_by_force() {
    let world = two_tenants().await;
    for (method, field) in
        [("Tenants/SetRole", "user"), ("Tenants/RemoveUser", "user"), ("Tokens/Revoke", "id")]
    {
        let owner = world.user(grant("billing", Role::Owner, None)).await;
        let mut request = json!({});
        request[field] =
            json!(if field == "id" { owner.token_id.clone() } else { format!("{:032x}", owner.id) });
        if method == "Tenants/SetRole" {
            request["role"] = json!("TENANT_ROLE_VIEWER");
        }

        let refusal = owner.call(method, request.clone()).await.unwrap_err();
        assert_eq!(refusal.code(), Code::FailedPrecondition, "{method}: {refusal}");
        assert!(refusal.message().contains("billing would lose its last owner"), "{refusal}");

        request["force"] = json!(true);
        assert!(owner.ok(method, request).await.contains("lost its last owner"), "{method}");
    }
}

#[tokio::test]
async fn an_administrator_removes_the_last_owner_with_a_warning() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    let first = world.user(grant("billing", Role::Owner, None)).await;
    let second = world.user(grant("billing", Role::Owner, None)).await;
    let removal = |user: &User| json!({"user": format!("{:032x}", user.id)});

    assert!(!first.ok("Tenants/RemoveUser", removal(&first)).await.contains("warnings"));
    assert!(administrator.ok("Tenants/RemoveUser", removal(&second)).await.contains("lost its last owner"));
}

#[tokio::test]
async fn an_expired_login_is_refused_and_cannot_renew_its_certificate() {
    let world = two_tenants().await;
    let ci = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    let expire_at = |at| {
        world.store.change(|state| {
            let user = std::sync::Arc::make_mut(state.operators.get_mut(&ci.id).unwrap());
            user.memberships.as_mut().unwrap()[0].expires_at = Some(at);
        });
    };

    expire_at(clock::now().saturating_add(Duration::from_secs(3600)));
    assert!(ci.ok("Tenants/WhoAmI", json!({})).await.contains("expiresAtMs"));

    expire_at(Default::default());
    assert_eq!(ci.call("Apps/List", json!({})).await.unwrap_err().code(), Code::Unauthenticated);
    let renewal = ci.call("Access/Renew", json!({})).await.unwrap_err();
    assert!(renewal.message().contains("has expired"), "{renewal}");
}

#[tokio::test]
async fn a_login_lifetime_needs_an_operator_token_with_a_role() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    let request =
        |kind: &str, seconds: u64| json!({"kind": format!("TOKEN_KIND_{kind}"), "login_lifetime_s": seconds});
    let member = administrator.within("billing");

    assert!(member.ok("Tokens/Create", request("OPERATOR", 60)).await.contains("loginLifetimeS"));
    for (user, kind, seconds) in
        [(&administrator, "OPERATOR", 60), (&member, "PUSH", 60), (&member, "OPERATOR", 0)]
    {
        let refusal = user.call("Tokens/Create", request(kind, seconds)).await.unwrap_err();
        assert_eq!(refusal.code(), Code::InvalidArgument, "{refusal}");
    }
}

async fn entry_of(world: &World, method: &str) -> AuditEntry {
    let mut views = crate::Store::watch(&*world.store);
    crate::tests::soon(method, async {
        loop {
            let state = world.store.state();
            let entries = state.audit.find(&AuditQuery::default(), usize::MAX);
            if let Some(entry) = entries.into_iter().find(|entry| entry.method == method) {
                return entry.clone();
            }
            views.changed().await;
        }
    })
    .await
}

#[tokio::test]
async fn audit_entries_name_their_target_and_origin_and_form_a_chain() {
    let world = two_tenants().await;
    let owner = world.user(grant("billing", Role::Owner, None)).await;
    let ci = world.user(grant("billing", Role::Deployer, Some("blog"))).await;
    owner.ok("Apps/Deploy", deploying("app = 'shop'")).await;

    let silence = owner.call("Alerts/Silence", json!({"subject": "shop"})).await.unwrap();
    owner.ok("Alerts/Unsilence", json!({"id": silence["id"]})).await;
    let token = owner.call("Tokens/Create", json!({"kind": "TOKEN_KIND_PUSH"})).await.unwrap();
    owner.ok("Network/SetOptions", json!({"declared_callers_only": true})).await;
    ci.call("Apps/Status", json!({"target": "shop/web"})).await.unwrap_err();

    for (method, app, target, user) in [
        ("Alerts/Silence", "shop", "shop", &owner),
        ("Alerts/Unsilence", "shop", "shop", &owner),
        ("Tokens/Create", "", token["record"]["id"].as_str().unwrap(), &owner),
        ("Network/SetOptions", "", "tenant billing", &owner),
        ("Apps/Status", "shop", "shop/web", &ci),
    ] {
        let entry = entry_of(&world, method).await;
        assert_eq!((entry.app.as_str(), entry.target.as_str()), (app, target), "{method}");
        assert_eq!(entry.origin, format!("token {}", user.token_id));
    }

    let verified = owner.call("AuditChain/Verify", json!({})).await.unwrap();
    assert_eq!(
        (&verified["logs"][0]["entries"], &verified["logs"][0]["problems"]),
        (&json!("6"), &Value::Null)
    );
    owner.is_denied("AuditChain/Verify", json!({"all_tenants": true}), "only an administrator").await;

    let (view, mut snapshot) = (crate::Store::view(&*world.store), Vec::new());
    nodectl_raft::write_view(&mut snapshot, &view).unwrap();
    assert_eq!(nodectl_raft::read_view(&snapshot[..]).unwrap().state.audit, view.state.audit);

    let forged = AuditEntry { user: "ann".into(), ..entry_of(&world, "Alerts/Silence").await };
    world.store.change(|state| state.audit.restore(forged, true));
    assert!(owner.ok("AuditChain/Verify", json!({})).await.contains("does not match its hash"));
}
