//! Route options from manifest text to the response, and the access log.

use crate::support::*;
use http_body_util::BodyExt;
use nodectl_model::manifest::{self, ImageFacts};
use nodectl_model::routes::{RoutingTable, Rule};
use nodectl_proxy::AccessQuery;
use serde_json::Value;
use std::io::Read;

/// Returns the rules of the app `shop` for a TOML list of routes, in the order written.
pub fn rules(routes: &str) -> Vec<Rule> {
    let manifest = manifest::parse("nodectl.toml", &format!("app = 'shop'\nroute = [{routes}]")).unwrap();
    let spec = manifest.resolve(&ImageFacts { has_command: true, ..ImageFacts::default() }).unwrap().spec;
    let routes = spec.routes.into_iter();
    routes
        .map(|route| Rule { host: route.host, path: route.path, to: key("shop"), options: route.options })
        .collect()
}

pub async fn access_log(proxy: &Proxy) -> Vec<Value> {
    let query =
        AccessQuery { tenant: key("shop").app.tenant.to_string(), app: "shop".into(), ..Default::default() };
    let page = proxy.supervisor().access_log(query).await.unwrap();
    page.entries.iter().map(|entry| serde_json::from_str(&entry.json).unwrap()).collect()
}

async fn start(routes: &str) -> (Proxy, App) {
    let (proxy, app) = (Proxy::start().await, App::start("one").await);
    proxy.serve(RoutingTable { rules: rules(routes), ..table(1, &[("shop", &[(1, app.address)])]) }).await;
    (proxy, app)
}

/// Sends `METHOD host/path`, with at most one more header line.
async fn send(proxy: &Proxy, line: &str, header: &str) -> String {
    let (method, url) = line.split_once(' ').unwrap();
    let (host, path) = url.split_once('/').unwrap();
    let head = format!("{method} /{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{header}");
    raw(proxy.address, format!("{}\r\n\r\n", head.trim_end()).as_bytes()).await
}

async fn expect(proxy: &Proxy, cases: &[(&str, &str, &str)]) {
    for (line, header, expected) in cases {
        let response = send(proxy, line, header).await;
        assert!(response.contains(expected), "{line} {header}: no {expected:?} in\n{response}");
    }
}

#[tokio::test]
async fn first_matching_rule_wins() {
    let conditions = [
        "host='a', percent=0",
        "host='a', path='/api', methods=['post']",
        "host='a', path='/api'",
        "host='a', path_suffix=['.png']",
        r"host='a', path_regex='^/u/\d+$'",
        "host='a', headers={X-Beta={regex='^y'}, X-Not=false}",
        "host='a', query={v=['2', 'a b']}",
        "hosts=['a', '*.b']",
        "host='half', percent=50",
    ];

    let routes = conditions
        .iter()
        .enumerate()
        .map(|(at, keys)| format!("{{{keys}, response_headers={{rule={at}}}}},"));
    let (proxy, _app) = start(&routes.collect::<Vec<_>>().concat()).await;

    let cases = [
        ("POST a/api/x", "", "rule: 1"),
        ("GET a/api/x.png", "", "rule: 2"),
        ("GET a/%61pi", "", "rule: 2"),
        ("GET a//x/../api", "", "rule: 2"),
        ("GET a/x.png?y", "", "rule: 3"),
        ("GET a/u/17", "", "rule: 4"),
        ("GET a/u/17x", "x-beta: yes", "rule: 5"),
        ("GET a/?x=1&v=a+b", "x-beta: no", "rule: 6"),
        ("GET a/?v=22", "", "rule: 7"),
        ("GET x.y.b/", "", "rule: 7"),
        ("GET b/", "", "404 Not Found"),
    ];
    expect(&proxy, &cases).await;

    let mut taken = 0;
    for _ in 0..100 {
        taken += usize::from(send(&proxy, "GET half/", "").await.contains("rule: 8"));
    }

    assert!((20..=80).contains(&taken), "{taken} of 100");
    proxy.end().await;
}

#[tokio::test]
async fn actions_redirect_rewrite_and_set_headers() {
    let (proxy, _app) = start(
        "{host='www', redirect='https://a.example', redirect_status=301},
         {path='/old', redirect='/'},
         {path='/api', strip_prefix=true, request_headers={X-Set='1'}, trace=true},
         {path_regex='^/u/(.+)$', rewrite='/headers?name=$1'}",
    )
    .await;

    let parent = "traceparent: 00-0123456789abcdef0123456789abcdef-0123456789abcdef-00";
    let cases = [
        ("GET www/", "", "301 Moved"),
        ("GET www/a%2Fb?c", "", "location: https://a.example/a%2Fb?c\r"),
        ("GET a/old//other.example", "", "location: /other.example\r"),
        ("GET a/api/headers?q={\"a\":1}", "", "GET /headers?q={%22a%22:1}\n"),
        ("GET a/x/../%61pi/headers", "", "x-forwarded-prefix: /api\n"),
        ("GET a/api/headers", "x-set: 2", "x-set: 1\n"),
        ("GET a/api/headers", "traceparent: invalid", "traceparent: 00-"),
        ("GET a/api/headers", parent, parent),
        ("GET a/u/x%26y=%0A?z", "", "GET /headers?name=x%26y%3D%0A&z\n"),
    ];

    expect(&proxy, &cases).await;
    proxy.end().await;
}

#[tokio::test]
async fn only_a_browser_is_sent_to_the_slash_after_a_stripped_prefix() {
    let (proxy, _app) = start("{path='/wiki', strip_prefix=true}, {path='/kept', compress=true}").await;
    let browser = "accept: text/html,*/*";
    let cases = [
        ("GET a/wiki", browser, "302 Found"),
        ("GET a/wiki?page=2", browser, "location: /wiki/?page=2\r"),
        ("GET a/wiki/", browser, "200 OK"),
        ("GET a/wiki", "accept: */*", "200 OK"),
        ("POST a/wiki", browser, "200 OK"),
        ("GET a/kept", browser, "200 OK"),
    ];

    expect(&proxy, &cases).await;
    proxy.end().await;
}

#[tokio::test]
async fn policies_refuse_requests_before_the_app_sees_them() {
    let hash = bcrypt::hash("a:b", 4).unwrap();
    let (proxy, app) = start(&format!(
        "{{path='/admin', basic_auth='ann:{hash}'}}, {{path='/far', allow='192.0.2.0/24'}},
         {{path='/near', allow='127.0.0.0/8'}}, {{path='/limited', rate_limit='2/h'}},
         {{path='/closed', maintenance='<soon>'}}, {{path='/', max_body='4B'}}"
    ))
    .await;

    let [right, wrong, unknown] = ["ann:a:b", "ann:a", "bob:a:b"]
        .map(|pair| format!("authorization: Basic {}", data_encoding::BASE64.encode(pair.as_bytes())));
    let cases = [
        ("GET a/admin", "", "www-authenticate: Basic"),
        ("GET a/admin", right.as_str(), "200 OK"),
        ("GET a/admin", wrong.as_str(), "401 Unauthorized"),
        ("GET a/admin", unknown.as_str(), "401 Unauthorized"),
        ("GET a//%61dmin", "", "401 Unauthorized"),
        ("GET a/admin/%2e%2e/x", "", "400 Bad"),
        ("GET a/ADMIN", "", "400 Bad"),
        ("GET a/x/..;/admin;y", "", "400 Bad"),
        ("GET a/far", "x-forwarded-for: 192.0.2.1", "403 Forbidden"),
        ("GET a/near/X;y", "", "200 OK"),
        ("GET a/limited", "", "200 OK"),
        ("GET a/limited", "", "200 OK"),
        ("GET a/limited", "", "429 Too"),
        ("GET a/closed", "", "&lt;soon&gt;"),
        ("POST a/count", "content-length: 5", "HTTP/1.1 413"),
    ];

    expect(&proxy, &cases).await;
    assert_eq!(app.seen(), 4);

    let chunked = [
        ("GET a/count", "transfer-encoding: chunked\r\n\r\n4\r\nabcd\r\n0", "\r\n\r\n4"),
        ("PUT a/count", "transfer-encoding: chunked\r\n\r\n4\r\nabcd\r\n1\r\ne\r\n0", "HTTP/1.1 413"),
    ];
    expect(&proxy, &chunked).await;
    proxy.end().await;
}

#[tokio::test]
async fn names_under_localhost_refuse_an_untrusted_proxy() {
    let (proxy, _app) = start("{hosts=['a', 'shop.localhost', 'localhost']}").await;
    let forwarded = "x-forwarded-for: 10.0.0.9";
    let cases = [
        ("GET shop.localhost/", "", "200 OK"),
        ("GET a/", forwarded, "200 OK"),
        ("GET shop.localhost/", forwarded, "403 Forbidden"),
        ("GET SHOP.LocalHost.:80/", forwarded, "403 Forbidden"),
        ("GET localhost/", forwarded, "403 Forbidden"),
        ("GET unknown.localhost/", forwarded, "403 Forbidden"),
    ];

    expect(&proxy, &cases).await;
    proxy.end().await;
}

#[tokio::test]
async fn app_does_not_receive_the_cookie_of_the_dashboard() {
    let (proxy, _app) = start("{path='/ui', strip_prefix=true}").await;
    let cookies = "cookie: a=1; __Secure-nodectl=session; nodectl-8400=session; nodectl-theme=dark";

    expect(&proxy, &[("GET a/ui/headers", cookies, "cookie: a=1; nodectl-theme=dark\n")]).await;
    proxy.end().await;
}

#[tokio::test]
async fn sticky_client_keeps_its_instance_until_that_fails() {
    let (proxy, apps) = (Proxy::start().await, [App::start("one").await, App::start("two").await]);
    let both = table(1, &[("shop", &[(1, apps[0].address), (2, apps[1].address)])]);
    proxy.serve(RoutingTable { rules: rules("{host='a', sticky=true}"), ..both }).await;

    let first = send(&proxy, "GET a/", "").await;
    let cookie = first.split_once("set-").unwrap().1.split(';').next().unwrap();
    for _ in 0..20 {
        assert!(!send(&proxy, "GET a/", cookie).await.contains("set-cookie"));
    }

    apps.iter().find(|app| app.seen() == 21).expect("one instance served all").die();
    until("the cookie moves", async || send(&proxy, "GET a/", cookie).await.contains("set-cookie")).await;
    proxy.end().await;
}

#[tokio::test]
async fn compression_flushes_promptly_and_skips_event_streams() {
    use tokio::io::AsyncWriteExt;

    let (proxy, app) = (Proxy::start().await, tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap());
    let listed = table(1, &[("shop", &[(1, app.local_addr().unwrap())])]);
    proxy.serve(RoutingTable { rules: rules("{host='a', compress=true}"), ..listed }).await;

    for (content_type, is_compressed) in
        [("text/html", true), ("text/event-stream", false), ("image/png", false)]
    {
        let (mut client, mut request) = (client(proxy.address).await, request("GET", "a", "/", empty()));
        request.headers_mut().insert("accept-encoding", "gzip".parse().unwrap());
        let response = client.send_request(request);

        let mut stream = app.accept().await.unwrap().0;
        read_until(&mut stream, "\r\n\r\n").await;
        stream
            .write_all(format!("HTTP/1.1 200 OK\r\ncontent-type: {content_type}\r\n\r\nfirst").as_bytes())
            .await
            .unwrap();

        let mut response = response.await.unwrap();
        assert_eq!(response.headers().contains_key("content-encoding"), is_compressed);

        let decode = |bytes: &[u8]| {
            if !is_compressed {
                return (bytes.to_vec(), true);
            }
            let mut text = Vec::new();
            let is_complete = flate2::read::GzDecoder::new(bytes).read_to_end(&mut text).is_ok();
            (text, is_complete)
        };

        let mut received: Vec<u8> = Vec::new();
        while decode(&received).0 != b"first" {
            let frame = tokio::time::timeout(DEADLINE, response.body_mut().frame()).await.unwrap();
            received.extend(frame.unwrap().unwrap().into_data().unwrap());
        }

        stream.write_all(b" last").await.unwrap();
        drop(stream);
        received.extend(response.into_body().collect().await.unwrap().to_bytes());
        assert_eq!(decode(&received), (b"first last".to_vec(), true));
    }
    proxy.end().await;
}

#[tokio::test]
async fn access_log_records_requests_and_always_records_failures() {
    let (proxy, _app) = start(
        "{host='a'}, {host='quiet', access_log=false}, {host='late', timeout='50ms', access_log=false}",
    )
    .await;
    let cases = [
        ("GET a/x?y", "x-request-id: mine", "x-request-id: mine"),
        ("GET quiet/", "", "200 OK"),
        ("GET late/slow", "", "504 Gateway"),
    ];
    expect(&proxy, &cases).await;

    let fields = ["path", "status", "instance", "cause"];
    let log = access_log(&proxy).await;
    let shown: Vec<String> =
        log.iter().map(|entry| fields.map(|name| entry[name].to_string()).join(" ")).collect();
    assert_eq!(shown, [r#""/x?y" 200 1 null"#, r#""/slow" 504 1 "timeout: no response within 50ms""#]);
    assert_eq!((log[0]["request_id"].as_str(), log[0]["bytes"].as_u64()), (Some("mine"), Some(3)));
    proxy.end().await;
}

#[tokio::test]
async fn restriction_covers_its_path_with_a_suffix() {
    let routes = "{path='/admin.css', open=true}, {path='/admin', allow='192.0.2.0/24'}, \
        {path='/v1.0/near', allow='127.0.0.0/8'}, {path='/'}";
    let (proxy, app) = start(routes).await;
    expect(&proxy, &[("GET a/admin.json", "", "200 OK")]).await;

    let mut rules = rules(routes);
    for rule in rules.iter_mut().filter(|rule| rule.options.restricts_access()) {
        std::sync::Arc::make_mut(&mut rule.options).protects_page = true;
    }
    proxy.serve(RoutingTable { rules, ..table(2, &[("shop", &[(1, app.address)])]) }).await;
    let cases = [
        ("GET a/admin.json", "", "403 Forbidden"),
        ("GET a/admin%2ejson", "", "403 Forbidden"),
        ("GET a/admin.tar.gz", "", "403 Forbidden"),
        ("GET a/admin.php/users", "", "403 Forbidden"),
        ("GET a/ADMIN.json", "", "400 Bad"),
        ("GET a/admin.css", "", "200 OK"),
        ("GET a/administration.json", "", "200 OK"),
        ("GET a/v1.0/near.json", "", "200 OK"),
    ];
    expect(&proxy, &cases).await;
    proxy.end().await;
}

#[tokio::test]
async fn preview_gets_tokens_but_no_password() {
    let proxy = Proxy::start().await;
    let app = App::start("one").await;
    let mut rules = rules("{host='a'}");
    std::sync::Arc::make_mut(&mut rules[0].options).hides_password = true;
    proxy.serve(RoutingTable { rules, ..table(1, &[("shop", &[(1, app.address)])]) }).await;

    for (value, is_passed) in [("basic YW5uOnNlY3JldA==", false), ("Bearer token", true)] {
        let response = send(&proxy, "GET a/headers", &format!("authorization: {value}")).await;
        assert!(response.contains("200 OK"), "{response}");
        assert_eq!(response.contains(value), is_passed, "{response}");
    }
    proxy.end().await;
}
