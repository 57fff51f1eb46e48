//! Routes whose requests another app approves.

use crate::routing::rules;
use crate::support::*;
use nodectl_model::ids::TenantName;
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::internal::Internal;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

const ROUTES: &str = "{host='a', forward_auth='http://auth.internal/check?group=1', forward_auth_headers='X-Id'}, \
    {host='open'}, {host='missing', forward_auth='http://gone.internal'}, \
    {host='foreign', forward_auth='http://auth.other.tenant.internal'}";

/// Approves the cookie `session=ann`, except for the host `admins`. A request without that cookie gets a redirect whose
/// body is that request's head.
pub async fn authenticator() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let Some(head) = read_request(&mut stream).await else { continue };
            let head = head.to_lowercase();
            let status = match head.split("session=").nth(1).and_then(|rest| rest.lines().next()) {
                Some("ann") if head.contains("x-forwarded-host: admins") => "403 Forbidden",
                Some("ann") => {
                    "202 Accepted\r\nRemote-User: ann\r\nX-Id: 7\r\nX-Other: 1\r\nSet-Cookie: s=new"
                }
                Some("crash") => continue,
                _ => "302 Found\r\nLocation: https://login.test/\r\nSet-Cookie: csrf=1",
            };
            let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{head}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    address
}

async fn protected() -> (Proxy, App) {
    let app = App::start("shop").await;
    let mut table = table(1, &[("shop", &[(1, app.address)]), ("auth", &[(2, authenticator().await)])]);
    let mut foreign = key("auth");
    foreign.app.tenant = TenantName::new("other").unwrap();
    table.services.insert(foreign.clone(), table.services[&key("auth")].clone());
    for (number, key) in [(1, key("auth")), (2, foreign)] {
        table.internal.insert(key.app, Internal { number, main: Some(key.process), ..Internal::default() });
    }

    let proxy = Proxy::start().await;
    proxy.serve(RoutingTable { rules: rules(ROUTES), ..table }).await;
    (proxy, app)
}

async fn post(proxy: &Proxy, host: &str, target: &str, session: &str) -> String {
    let request = format!(
        "POST {target} HTTP/1.1\r\nHost: {host}\r\nCookie: session={session}\r\nRemote-User: forged\r\n\
         Remote_Groups: forged\r\nX.Id: forged\r\nX-Forwarded-Uri: /forged\r\nConnection: close, x-id\r\n\
         Content-Length: 4\r\n\r\nbody"
    );
    raw(proxy.address, request.as_bytes()).await.to_lowercase()
}

#[tokio::test]
async fn app_learns_the_user_only_from_the_authenticator() {
    let (proxy, _app) = protected().await;

    let response = post(&proxy, "a", "/headers", "ann").await;
    for line in ["http/1.1 200 ", "\nremote-user: ann\n", "\nx-id: 7\n", "\r\nset-cookie: s=new\r\n"] {
        assert!(response.contains(line), "{line}: {response}");
    }
    assert!(!response.contains("forged") && !response.contains("x-other"), "{response}");
    assert!(post(&proxy, "a", "/echo", "ann").await.ends_with("\r\n\r\nbody"));

    let open = post(&proxy, "open", "/headers", "ann").await;
    assert!(open.contains("post /headers\n") && !open.contains("forged"), "{open}");
    proxy.end().await;
}

#[tokio::test]
async fn unlisted_identity_headers_of_a_client_do_not_reach_the_app() {
    let (proxy, _app) = protected().await;
    // `X-Other` is known only from the authenticator's response.
    for (host, more) in [("a", "X_Other: forged\r\n"), ("open", "")] {
        let request = format!(
            "GET /headers HTTP/1.1\r\nHost: {host}\r\nCookie: session=ann\r\nConnection: close\r\n{more}\
             X-authentik-username: forged\r\nX_WEBAUTH_USER: forged\r\nX-Auth-Token: own\r\n\r\n"
        );
        let response = raw(proxy.address, request.as_bytes()).await;
        assert!(response.contains("x-auth-token: own") && !response.contains("forged"), "{response}");
    }
    proxy.end().await;
}

#[tokio::test]
async fn default_host_admits_only_those_whom_every_host_of_the_app_admits() {
    let app = App::start("shop").await;
    let proxy = Proxy::start().await;
    for (index, hosts, status) in [(1, ["a", "b"], "200"), (2, ["a", "admins"], "403")] {
        let mut table =
            table(index, &[("shop", &[(1, app.address)]), ("auth", &[(index + 1, authenticator().await)])]);
        let internal = Internal { number: 1, main: Some(key("auth").process), ..Internal::default() };
        table.internal.insert(key("auth").app, internal);
        table.rules = rules("{host='shop.localhost', forward_auth='http://auth.internal'}");
        let auth = Arc::make_mut(&mut table.rules[0].options).forward_auth.as_mut().unwrap();
        auth.route_hosts = hosts.map(str::to_owned).into();
        proxy.serve(table).await;

        assert_eq!(&post(&proxy, "shop.localhost", "/", "ann").await[9..12], status);
    }
    proxy.end().await;
}

#[tokio::test]
async fn identity_headers_do_not_pass_as_trailers() {
    let (proxy, _app) = protected().await;
    for host in ["a", "open"] {
        let request = format!(
            "POST /request-trailers HTTP/1.1\r\nHost: {host}\r\nCookie: session=ann\r\nConnection: close\r\n\
             Transfer-Encoding: chunked\r\nTrailer: Remote-User, X_Id, X-Sum\r\n\r\n\
             1\r\na\r\n0\r\nRemote-User: forged\r\nX_Id: forged\r\nX-Sum: 1\r\n\r\n"
        );
        let response = raw(proxy.address, request.as_bytes()).await;
        assert!(response.ends_with(r#"Some({"x-sum": "1"})"#), "{host}: {response}");
    }
    proxy.end().await;
}

#[tokio::test]
async fn client_gets_the_refusal_of_an_authenticator_that_saw_its_request() {
    let (proxy, app) = protected().await;

    let response = post(&proxy, "A.:8080", "/a%20b?c=d", "none").await;
    for line in [
        "http/1.1 302 found",
        "location: https://login.test/",
        "set-cookie: csrf=1",
        "get /check?group=1 http/1.1",
        "host: auth.internal",
        "x-forwarded-method: post",
        "x-forwarded-proto: http",
        "x-forwarded-host: a:8080",
        "x-forwarded-uri: /a%20b?c=d",
        "x-forwarded-for: 127.0.0.1",
    ] {
        assert!(response.lines().any(|actual| actual == line), "{line}: {response}");
    }
    assert!(!response.contains("forged") && !response.contains("content-length: 4\r"), "{response}");
    assert_eq!(app.seen(), 0);
    proxy.end().await;
}

#[tokio::test]
async fn route_stays_closed_if_the_authenticator_is_missing_foreign_or_broken() {
    let (proxy, app) = protected().await;
    for (host, session) in [("missing", "ann"), ("foreign", "ann"), ("a", "crash")] {
        let response = post(&proxy, host, "/", session).await;
        assert!(response.starts_with("http/1.1 503 "), "{host}: {response}");
    }
    assert_eq!(app.seen(), 0);
    proxy.end().await;
}
