//! The content of replies to members, and the limits on their deploys.

use super::*;

#[tokio::test]
async fn lists_events_and_suggestions_show_only_the_callers_apps() {
    let world = two_tenants().await;
    let billing = world.user(grant("billing", Role::Deployer, None)).await;
    let search = world.user(grant("search", Role::Viewer, None)).await;
    let ci = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    billing.ok("Apps/Deploy", deploying("app = 'ledger'")).await;
    billing.ok("Secrets/Set", json!({"name": "ledger-key", "value": "eA=="})).await;
    billing.ok("Config/Change", json!({"key": {"set": "ledger-set"}, "set": {"A": "1"}})).await;
    ci.ok("Apps/Deploy", deploying("app = 'shop'")).await;

    for method in ["Apps/List", "Apps/Status", "Secrets/List", "Events/Watch"] {
        assert!(billing.ok(method, json!({})).await.contains("ledger"), "{method}");
        for user in [&search, &ci] {
            let reply = user.ok(method, json!({})).await;
            assert!(!reply.contains("ledger") && !reply.contains("node-1"), "{method}: {reply}");
        }
    }
    let events = billing.ok("Events/Watch", json!({})).await;
    assert!(events.contains("ledger-key") && events.contains("ledger-set"), "{events}");
    assert!(!events.contains("node-changed") && !events.contains("access-changed"), "{events}");
    let administrator = world.user(None).await;
    let events = administrator.ok("Events/Watch", json!({})).await;
    assert!(events.contains("node-changed") && !events.contains("ledger"), "{events}");

    let missing = search.call("Apps/Status", json!({"target": "ledgr"})).await.unwrap_err();
    assert!(missing.code() == Code::NotFound && !missing.message().contains("ledger"), "{missing}");
    assert!(!search.ok("Cluster/Status", json!({})).await.contains("node-1"));
    ci.is_denied("Config/Show", json!({"key": {"set": "ledger-set"}}), "all of tenant billing").await;
    ci.is_denied("Apps/Scale", json!({"app": "ledger", "autoscale": ["web"]}), "app billing/ledger").await;
    // Only an administrator learns whether a tenant exists.
    search.within("absent").is_denied("Apps/List", json!({}), "has no role in tenant absent").await;
    let absent = administrator.within("absent").call("Apps/List", json!({})).await.unwrap_err();
    assert!(absent.message().starts_with("there is no tenant absent"), "{absent}");
}

#[tokio::test]
async fn a_tenant_inherits_no_events_from_a_removed_one_of_the_same_name() {
    let world = two_tenants().await;
    let earlier = world.user(grant("search", Role::Viewer, None)).await;
    assert!(earlier.ok("Events/Watch", json!({})).await.contains("shop:latest"));
    world.apply(Action::ChangeTenant(TenantChange::Remove { tenant: tenant("search") }));
    world.create_tenant("search");
    let later = world.user(grant("search", Role::Viewer, None)).await;
    assert!(!later.ok("Events/Watch", json!({})).await.contains("shop:latest"));
}

#[tokio::test]
async fn a_viewer_sees_the_names_of_variables_but_not_their_values() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let viewer = world.user(grant("billing", Role::Viewer, None)).await;
    deployer.ok("Apps/Deploy", deploying("app = 'shop'")).await;
    deployer.ok("Config/Change", json!({"key": {"app": "shop"}, "set": {"URL": "hunter2"}})).await;

    let manifest = "app = 'shop'\nenv = { A = 'hunter2' }\n[process.web]\nenv = { B = 'hunter2' }";
    deployer.ok("Apps/Deploy", deploying(manifest)).await;
    for (method, request) in [
        ("Apps/List", json!({})),
        ("Apps/Status", json!({"target": "shop"})),
        ("Apps/Compare", json!({"app": "shop", "from": 1, "to": 2, "values": true})),
        ("Config/Show", json!({"key": {"app": "shop"}})),
        ("Config/History", json!({"key": {"app": "shop"}})),
    ] {
        assert!(deployer.ok(method, request.clone()).await.contains("hunter2"), "{method}");
        let reply = viewer.ok(method, request).await;
        assert!(reply.contains("URL") && !reply.contains("hunter2"), "{method}: {reply}");
    }
}

#[tokio::test]
async fn a_viewer_does_not_see_the_credentials_in_routes() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let viewer = world.user(grant("billing", Role::Viewer, None)).await;
    let hash = bcrypt::hash("password", 4).unwrap();
    let manifest = format!(
        "app = 'shop'\n[[route]]\nhost = 'a.test'\ntls = 'auto'\nrequest_headers.x-key = 'hunter2'\nbasic_auth = ['ann:{hash}']"
    );
    deployer.ok("Apps/Deploy", deploying(&manifest)).await;
    let reply = deployer.ok("Apps/Status", json!({"target": "shop"})).await;
    assert!(reply.contains("hunter2") && reply.contains(&hash), "{reply}");

    for method in ["Apps/List", "Apps/Status", "Routing/List"] {
        let reply = viewer.ok(method, json!({})).await;
        assert!(reply.contains("x-key") && !reply.contains("hunter2") && !reply.contains(&hash), "{reply}");
    }
}

#[tokio::test]
async fn failed_joins_are_aggregated_as_refusals() {
    let world = two_tenants().await;
    let viewer = world.user(grant("billing", Role::Viewer, None)).await;
    for _ in 0..5 {
        viewer.call("Tenants/Join", json!({})).await.unwrap_err();
    }

    let entries = || {
        let state = world.store.state();
        state.audit.records().map(|(entry, _)| (entry.outcome, entry.count)).collect::<Vec<_>>()
    };

    let mut views = crate::Store::watch(&*world.store);
    crate::tests::soon("one entry", async {
        while entries() != [(nodectl_model::audit::AuditOutcome::Refused, 5)] {
            views.changed().await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_member_keeps_but_cannot_add_or_restore_access_to_the_host() {
    let world = two_tenants().await;
    let administrator = world.user(None).await.within("billing");
    let owner = world.user(grant("billing", Role::Owner, None)).await;
    let privileged = "app = 'shop'\n[process.web]\nuserns = 'host'\nvolumes = ['/srv:/srv:ro']";
    let reason = "only a cluster administrator can grant";
    owner.is_denied("Apps/Deploy", deploying(privileged), reason).await;
    let by_flag = json!({"image": {"image": "shop"}, "volumes": ["/srv:/srv"]});
    owner.is_denied("Apps/Deploy", by_flag, reason).await;

    administrator.ok("Apps/Deploy", deploying(privileged)).await;
    owner.ok("Apps/Deploy", deploying(&format!("{privileged}\ncount = 2"))).await;
    owner.is_denied("Apps/Deploy", deploying(&privileged.replace(":ro", "")), "write access").await;
    let by_job = format!("{privileged}\n[[job]]\nname = 'sweep'\ncommand = ['true']\nuserns = 'host'");
    owner.is_denied("Apps/Deploy", deploying(&by_job), "to job sweep").await;

    administrator.ok("Apps/Deploy", deploying("app = 'shop'")).await;
    owner.is_denied("Apps/Rollback", json!({"app": "shop", "release": 1, "force": true}), reason).await;
    owner.is_denied("Apps/SetTraffic", json!({"app": "shop", "weights": {"1": 50, "3": 50}}), reason).await;
}

#[tokio::test]
async fn a_token_for_one_app_cannot_name_further_secrets_or_config_sets() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let ci = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    deployer.ok("Secrets/Set", json!({"name": "key", "value": "eA=="})).await;
    deployer.ok("Config/Change", json!({"key": {"set": "common"}, "set": {"A": "1"}})).await;

    let uses =
        ["config = ['common']", "env = { K = { secret = 'key' } }", "[process.web]\nsecrets = ['key']"];
    for line in uses {
        ci.is_denied("Apps/Deploy", deploying(&format!("app = 'shop'\n{line}")), "limited to app shop").await;
    }

    let all = format!("app = 'shop'\n{}", uses.join("\n"));
    deployer.ok("Apps/Deploy", deploying(&all)).await;
    ci.ok("Apps/Deploy", deploying(&format!("{all}\ncount = 2"))).await;
}

#[tokio::test]
async fn a_lagging_server_accepts_a_new_login_token_and_tenant() {
    let world = two_tenants().await;
    let administrator = world.user(None).await;
    world.store.lag();
    world.create_tenant("new");
    administrator.within("new").ok("Apps/List", json!({})).await;

    world.store.lag();
    world.user(grant("new", Role::Viewer, None)).await.ok("Apps/List", json!({})).await;

    world.store.lag();
    let token = world.user(grant("new", Role::Viewer, None)).await.token;
    let anonymous = world.channel(None).await.unwrap();
    assert_eq!(post(&anonymous, &token, "", "Apps/List", json!({})).await.status(), 200);
}

#[tokio::test]
async fn a_token_for_one_app_cannot_add_a_route_on_the_host_of_another_app() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let ci = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    let routing = |app: &str, host: &str, path: &str| {
        deploying(&format!("app = '{app}'\nroute = [{{ host = '{host}', path = '{path}' }}]"))
    };
    deployer.ok("Apps/Deploy", routing("ledger", "a.test", "/")).await;
    ci.ok("Apps/Deploy", routing("shop", "b.test", "/")).await;
    ci.is_denied("Apps/Deploy", routing("shop", "a.test", "/cart"), "another app uses its host").await;

    deployer.ok("Apps/Deploy", routing("shop", "a.test", "/cart")).await;
    ci.ok("Apps/Deploy", routing("shop", "a.test", "/cart")).await;
    ci.is_denied("Apps/Deploy", routing("shop", "a.test", "/login"), "another app uses its host").await;
}

#[tokio::test]
async fn a_job_runs_only_after_jobs_that_exist_and_that_the_deployer_may_see() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    let ci = world.user(grant("billing", Role::Deployer, Some("shop"))).await;
    let job = |app: &str, after: &str| {
        deploying(&format!("app = '{app}'\njob = [{{ name = 'j', command = 'x', after = [{after}] }}]"))
    };
    deployer.ok("Apps/Deploy", job("ledger", "")).await;
    for after in ["'ledger/j'", "'missing/j'"] {
        ci.is_denied("Apps/Deploy", job("shop", after), "you have no role for app").await;
    }

    deployer.ok("Apps/Deploy", job("shop", "'ledger/j'")).await;
    ci.ok("Apps/Deploy", job("shop", "'ledger/j'")).await;
    for (after, reason) in [("'shop/j'", "cycle: j after shop/j after j"), ("'shop/k'", "unknown job")] {
        let refusal = deployer.call("Apps/Deploy", job("ledger", after)).await.unwrap_err();
        assert!(refusal.message().contains(reason), "{refusal:?}");
    }

    let reply = deployer.ok("Apps/Deploy", deploying("app = 'ledger'")).await;
    assert!(reply.contains("job shop/j runs after it"), "{reply}");
}

#[tokio::test]
async fn only_an_administrator_gets_the_status_and_usage_of_all_tenants() {
    let world = two_tenants().await;
    let billing = world.user(grant("billing", Role::Deployer, None)).await;
    billing.ok("Apps/Deploy", deploying("app = 'ledger'")).await;
    let administrator = world.user(None).await;
    let owner = world.user(grant("default", Role::Owner, None)).await;

    for method in ["Apps/Status", "Usage/Current"] {
        let all = || json!({"all_tenants": true});
        let reply = administrator.ok(method, all()).await;
        assert!(reply.contains("ledger") && reply.contains("billing"), "{method}: {reply}");
        assert!(!administrator.ok(method, json!({})).await.contains("ledger"), "{method}");
        assert!(!administrator.within("search").ok(method, all()).await.contains("ledger"), "{method}");
        assert!(!owner.ok(method, all()).await.contains("ledger"), "{method}");
    }
}
