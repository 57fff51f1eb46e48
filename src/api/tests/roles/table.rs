//! Each kind of grant against every public RPC, as `table.txt` lists them.
//! `tests/cluster/tenants/access.rs` adds the dashboard, the
//! registry and git, which need a real node.

use super::*;
use crate::PUBLIC_SERVICES;
use nodectl_proto::v1;
use prost_reflect::MessageDescriptor;

/// The cells of each line of `table.txt`, beginning with the headings.
static TABLE: LazyLock<Vec<Vec<&str>>> = LazyLock::new(|| {
    let lines = include_str!("table.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split_whitespace().collect()).collect()
});

pub(in crate::tests) fn has_row(method: &str) -> bool {
    TABLE.iter().any(|row| row[0] == method)
}

pub(super) fn is_allowed(caller: &str, method: &str) -> bool {
    let row = TABLE.iter().find(|row| row[0] == method);
    let row = row.unwrap_or_else(|| panic!("{method} needs a row in table.txt"));
    match caller {
        "administrator" => true,
        "nobody" => false,
        _ => row[TABLE[0].iter().position(|heading| *heading == caller).unwrap()] == "x",
    }
}

#[test]
fn every_public_method_has_one_complete_row() {
    let mut methods = public_methods();
    methods.sort();
    let missing: Vec<&String> = methods.iter().filter(|method| !has_row(method)).collect();
    assert!(missing.is_empty(), "add rows to table.txt for {missing:?}");

    let mut listed: Vec<&str> = TABLE[1..].iter().map(|row| row[0]).collect();
    listed.sort();
    assert_eq!(listed, methods);
    for row in &TABLE[1..] {
        assert!(row.len() == TABLE[0].len() && row[1..].iter().all(|it| ["x", "-"].contains(it)), "{row:?}");
    }
}

pub(super) fn public_methods() -> Vec<String> {
    let services = PUBLIC_SERVICES.iter().filter(|name| name.starts_with("nodectl."));
    let mut methods = Vec::new();
    for service in services.map(|name| POOL.get_service_by_name(name).unwrap()) {
        methods.extend(service.methods().map(|method| format!("{}/{}", service.name(), method.name())));
    }
    methods
}

/// Tells a refusal by the rule from one that a handler has for the content of a request.
fn is_by_rule(method: &str, message: &str) -> bool {
    message.contains(method) || message.contains("has no role in tenant billing")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_role_may_call_exactly_its_methods_over_grpc_and_json() {
    let world = two_tenants().await;
    let anonymous = world.channel(None).await.unwrap();
    let administrator = world.user(None).await;
    let callers = [
        ("viewer", world.user(grant("billing", Role::Viewer, None)).await),
        ("deployer", world.user(grant("billing", Role::Deployer, None)).await),
        ("app-viewer", world.user(grant("billing", Role::Viewer, Some("shop"))).await),
        ("app-deployer", world.user(grant("billing", Role::Deployer, Some("shop"))).await),
        ("viewer+app", world.viewer_who_deploys(&["shop", "blog"]).await),
        ("owner", world.user(grant("billing", Role::Owner, None)).await),
        ("other", world.user(grant("search", Role::Owner, None)).await),
        ("nobody", User { token: String::new(), channel: anonymous.clone(), ..administrator.clone() }),
        ("administrator", administrator),
    ];

    let mut wrong = Vec::new();
    for method in public_methods() {
        for (name, user) in &callers {
            let grpc = user.within("billing").call(&method, json!({})).await;
            let passes_grpc = !grpc.is_err_and(|status| match status.code() {
                Code::PermissionDenied => is_by_rule(&method, status.message()),
                code => code == Code::Unauthenticated,
            });

            let by_token = with_token(&anonymous, &user.token).with_tenant("billing");
            let refusal = by_token.call(&method, vec![Default::default()], false).await.err();
            let passes_by_token = !refusal.is_some_and(|status| match status.code() {
                Code::PermissionDenied => is_by_rule(&method, status.message()),
                code => code == Code::Unauthenticated,
            });
            if passes_by_token != is_allowed(name, &method) {
                wrong.push(format!("{name} {method}: passes gRPC with a token {passes_by_token}"));
            }

            let response = post(&anonymous, &user.token, "billing", &method, json!({})).await;
            let passes_json = match response.status().as_u16() {
                403 => !is_by_rule(&method, &text_of(response).await),
                status => status != 401,
            };
            if [passes_grpc, passes_json] != [is_allowed(name, &method); 2] {
                wrong.push(format!("{name} {method}: passes gRPC {passes_grpc}, JSON {passes_json}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn with_token(channel: &tonic::transport::Channel, token: &str) -> nodectl_proto::raw::RawClient {
    crate::tests::retries::with_header(channel, "authorization", &format!("Bearer {token}"))
}

/// A request about the app `shop` of the tenant `billing`, as far as `message` has fields for it.
pub(super) fn about_shop(message: &MessageDescriptor) -> Value {
    let mut request = json!({});
    for field in message.fields().filter(|field| !field.is_list() && !field.is_map()) {
        let is_text = field.kind() == prost_reflect::Kind::String;
        request[field.name()] = match (field.name(), field.kind().as_message()) {
            ("key" | "start" | "target" | "image" | "run", Some(inner)) => about_shop(inner),
            ("tenant", _) if is_text => json!("billing"),
            ("app" | "target" | "image" | "name", _) if is_text => json!("shop"),
            ("volume", _) if is_text => json!("shop/data"),
            _ => continue,
        };
    }

    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_field_reaches_another_tenant_or_app() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    deployer.ok("Apps/Deploy", deploying("app = 'shop'")).await;

    let other_tenant = world.user(grant("search", Role::Owner, None)).await;
    let other_app = world.user(grant("billing", Role::Deployer, Some("blog"))).await;
    let viewer = world.viewer_who_deploys(&["blog", "wiki"]).await;
    let mut wrong = Vec::new();
    for method in public_methods() {
        let mut request = about_shop(&descriptor(&method).input());
        match method.as_str() {
            "Apps/Scale" => request["counts"] = json!({"web": 2}),
            "Logs/FindRequest" => request["id"] = json!("1e83f5a2"),
            "Instances/Exec" => request["start"]["command"] = json!(["sh"]),
            _ => {}
        }

        let text = request.to_string();
        let names_app = ["\"app\"", "\"target\"", "\"volume\""].iter().any(|field| text.contains(field));
        let cases = [
            ("tenant", &other_tenant, text.contains("billing")),
            ("app", &other_app, names_app),
            ("viewed app", &viewer, names_app && !is_allowed("viewer", &method)),
        ];
        for (kind, user, _) in cases.into_iter().filter(|case| case.2) {
            let result = user.call(&method, request.clone()).await;
            let is_safe = match &result {
                Err(status) => status.code() == Code::PermissionDenied,
                // A list may be filtered instead.
                Ok(reply) => {
                    kind == "app" && method.ends_with("/List") && !reply.to_string().contains("shop")
                }
            };
            if !is_safe {
                wrong.push(format!("another {kind}, {method} {text}: {result:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn a_server_without_an_authorizer_denies_members() {
    let world = crate::tests::access::world_with(false).await;
    world.user(None).await.ok("Apps/List", json!({})).await;
    let member = world.user(grant("default", Role::Owner, None)).await;
    member.is_denied("Apps/List", json!({}), "a user may not call").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dry_run_needs_the_rights_of_its_call() {
    let world = two_tenants().await;
    let deployer = world.user(grant("billing", Role::Deployer, None)).await;
    deployer.ok("Apps/Deploy", deploying("app = 'shop'")).await;
    let other_app = world.user(grant("billing", Role::Deployer, Some("blog"))).await;
    let other_tenant = world.user(grant("search", Role::Owner, None)).await;

    let shop = v1::AppRequest { tenant: "billing".into(), app: "shop".into(), ..Default::default() };
    let shop = data_encoding::BASE64.encode(&shop.encode_to_vec());
    for (user, method, is_allowed) in [
        (&deployer, "Apps/Stop", true),
        (&other_app, "Apps/Stop", false),
        (&other_tenant, "Apps/Stop", false),
        (&deployer, "Nodes/SetMode", false),
        (&deployer, "Tokens/Revoke", false),
    ] {
        let result = user.call("DryRuns/Show", json!({"method": method, "request": shop})).await;
        assert_eq!(
            result.err().map(|it| it.code()),
            (!is_allowed).then_some(Code::PermissionDenied),
            "{method}"
        );
    }
}
