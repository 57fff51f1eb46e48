//! A viewer of the tenant who deploys staging gets staging's database, and nothing of production.

use super::*;

const PRODUCTION: &str = "app = 'shop'\ndatabases = ['main']\nconfig = ['live']\nenv.PLAIN = 'hunter2'\n\
    env.KEY = { secret = 'stripe' }\npublish.KEY = { secret = 'stripe' }\n\
    network.callers = 'declared'\n[process.web]\nport = 80\n[[route]]\nhost = 'shop.test'";
const STAGING: &str = "app = 'staging'\nenv.PLAIN = 'sandbox'\nprocess.web.port = 80\n";
/// Each line would give staging a part of production.
const REACHES: [&str; 7] = [
    "databases = { OTHER_URL = 'main' }",
    "depends_on = ['main']",
    "depends_on = ['shop']",
    "config = ['live']",
    "env.KEY = { secret = 'stripe' }",
    "route = [{ host = 'shop.test', path = '/login' }]",
    "route = [{ host = 'staging.test', forward_auth = 'http://shop.internal/export' }]",
];

/// The owner, and the deployer of staging.
async fn team() -> (World, User, User) {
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

    let owner = world.user(grant("billing", Role::Owner, None)).await;
    for name in ["main", "scratch"] {
        owner.ok("Databases/Create", json!({"engine": "valkey", "name": name})).await;
    }
    owner.ok("Secrets/Set", json!({"name": "stripe", "value": "aHVudGVyMg=="})).await;
    owner.ok("Config/Change", json!({"key": {"set": "live"}, "set": {"MODE": "hunter2"}})).await;
    owner.ok("Databases/Attach", json!({"name": "scratch", "app": "staging"})).await;
    owner.ok("Apps/Deploy", deploying(PRODUCTION)).await;

    let developer = world.viewer_who_deploys(&["staging"]).await;
    developer.ok("Apps/Deploy", deploying(STAGING)).await;
    (world, owner, developer)
}

#[tokio::test]
async fn values_are_shown_only_for_the_app_that_the_user_deploys() {
    let (_world, _, developer) = team().await;
    for (app, value, is_shown) in [("staging", "sandbox", true), ("shop", "hunter2", false)] {
        for (method, request) in
            [("Config/Show", json!({"key": {"app": app}})), ("Apps/Status", json!({"target": app}))]
        {
            let reply = developer.ok(method, request).await;
            assert_eq!(reply.contains(value), is_shown, "{method}: {reply}");
        }
    }

    for method in table::public_methods().into_iter().filter(|it| table::is_allowed("viewer+app", it)) {
        let request = table::about_shop(&descriptor(&method).input());
        if !["Apps/WatchDeployment", "Waits/ForRemoval"].contains(&method.as_str()) {
            let reply = format!("{:?}", developer.call(&method, request).await);
            assert!(!reply.contains("hunter2"), "{method}: {reply}");
        }
    }
}

#[tokio::test]
async fn a_grant_covers_a_database_until_another_app_uses_it() {
    let (world, owner, developer) = team().await;
    let ci = world.user(grant("billing", Role::Deployer, Some("staging"))).await;
    let listed = ci.ok("Databases/List", json!({})).await;
    assert!(listed.contains("scratch") && !listed.contains("main.internal"), "{listed}");

    for user in [&developer, &ci] {
        user.ok("Databases/GetLogin", json!({"name": "scratch"})).await;
        user.is_denied("Databases/GetLogin", json!({"name": "main"}), "needs the role deployer").await;
        user.is_denied("DatabaseArchives/Fork", json!({"name": "main", "new_name": "copy"}), "limited").await;
        user.is_denied("Databases/Remove", json!({"name": "scratch"}), "for all of tenant").await;
        let restore = json!({"name": "main", "new_name": "scratch", "replaces_new": true});
        user.is_denied("DatabaseAdmin/Restore", restore, "for app billing/main").await;
    }

    owner.ok("Apps/Deploy", deploying("app = 'report'\ndepends_on = ['scratch']")).await;
    developer.is_denied("Databases/GetLogin", json!({"name": "scratch"}), "needs the role deployer").await;
}

#[tokio::test]
async fn neither_a_manifest_nor_a_rollback_reaches_production() {
    for line in REACHES {
        let (_world, owner, developer) = team().await;
        let reaching = deploying(&format!("{STAGING}{line}"));
        developer.is_denied("Apps/Deploy", reaching.clone(), "limited to app staging").await;

        // Once the owner has deployed it, it may stay.
        owner.ok("Apps/Deploy", reaching.clone()).await;
        developer.ok("Apps/Deploy", reaching.clone()).await;

        owner.ok("Apps/Deploy", deploying(&STAGING.replace("sandbox", "withdrawn"))).await;
        developer.is_denied("Apps/Deploy", reaching, "limited to app staging").await;
        let rollback = json!({"app": "staging", "release": 2, "force": true, "with_secrets": true});
        developer.is_denied("Apps/Rollback", rollback, "limited to app staging").await;
    }
}

#[tokio::test]
async fn staging_runs_a_tagged_image_of_production_but_not_its_build() {
    let (world, owner, developer) = team().await;
    let digest = world.host.add_image_with_variable("STRIPE_KEY=hunter2");
    let image = ImageRecord {
        digest: digest.clone(),
        size_bytes: 1,
        platform: "linux/amd64".into(),
        loaded_at: clock::now(),
        provenance: None,
        variants: Default::default(),
    };
    world.apply(Action::SetImage { tenant: tenant("billing"), name: "shop:nodectl-build".into(), image });
    let running =
        |text: &str, image: &str| json!({"manifest": {"text": text}, "image_override": image, "force": true});
    let production = PRODUCTION.replace("port = 80", "port = 80\ncommand = ['/server']");
    let staging = format!("{STAGING}process.web.command = ['/server']");
    owner.ok("Apps/Deploy", running(&production, "shop:nodectl-build")).await;

    for image in ["shop:nodectl-build".to_owned(), digest.to_string(), format!("shop@{digest}")] {
        let refusal = developer.call("Apps/Deploy", running(&staging, &image)).await.unwrap_err();
        assert!(matches!(refusal.code(), Code::NotFound | Code::PermissionDenied), "{image}: {refusal}");
    }

    for image in ["shop:nodectl-build".to_owned(), digest.to_string(), format!("shop@{digest}")] {
        let build = json!({"image": image});
        assert!(owner.ok("Images/Inspect", build.clone()).await.contains("STRIPE_KEY=hunter2"), "{image}");
        assert!(developer.ok("Images/Inspect", build).await.contains("STRIPE_KEY=(hidden)"), "{image}");
    }

    owner.ok("Images/Tag", json!({"image": "shop:nodectl-build", "name": "shop:2"})).await;
    developer.ok("Apps/Deploy", running(&staging, "shop:2")).await;
}

#[tokio::test]
async fn a_route_cannot_call_an_app_that_accepts_all_callers() {
    let (_world, owner, developer) = team().await;
    owner.ok("Apps/Deploy", deploying("app = 'ledger'\npublic = false\nprocess.web.port = 80")).await;
    let route = "route = [{ host = 'staging.test', forward_auth = 'http://ledger.internal/export' }]";
    developer
        .is_denied("Apps/Deploy", deploying(&format!("{STAGING}{route}")), "limited to app staging")
        .await;
}

#[tokio::test]
async fn status_names_a_closed_app_that_staging_can_call() {
    const WARNING: &str = "a deployer of only staging can reach this app";
    let (_world, owner, _developer) = team().await;
    for (app, lines, is_named) in [
        ("ledger", "public = false", true),
        ("office", "route = [{ host = 'office.test', allow = ['192.0.2.0/24'] }]", true),
        ("vault", "public = false\nnetwork.callers = 'declared'", false),
        ("blog", "", false),
    ] {
        owner.ok("Apps/Deploy", deploying(&format!("app = '{app}'\nprocess.web.port = 80\n{lines}"))).await;
        let status = owner.ok("Apps/Status", json!({"target": app})).await;
        assert_eq!(status.contains(WARNING), is_named, "{status}");
    }

    owner.ok("Apps/Deploy", deploying(&format!("{STAGING}depends_on = ['ledger']"))).await;
    assert!(!owner.ok("Apps/Status", json!({"target": "ledger"})).await.contains(WARNING));
}

#[tokio::test]
async fn a_deployer_of_two_apps_connects_them() {
    let world = two_tenants().await;
    let developer = world.viewer_who_deploys(&["web", "search"]).await;
    developer.ok("Apps/Deploy", deploying("app = 'search'")).await;
    developer.ok("Apps/Deploy", deploying("app = 'web'\ndepends_on = ['search']")).await;
}
