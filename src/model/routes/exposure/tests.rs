//! Exposures among the routes of one app. `api` tests those between apps.

use super::*;
use crate::ids::{AppName, TenantName};

const HASH: &str = "$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a";

fn key() -> AppKey {
    AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() }
}

fn spec(routes: &str) -> AppSpec {
    let routes = routes
        .replace("ALLOW", "allow='10.0.0.0/8'")
        .replace("PASSWORD", "basic_auth='ann:HASH'")
        .replace("HASH", HASH);
    let text =
        format!("app = 'shop'\nroute = [{routes}]\n[process.web]\nport = 80\n[process.api]\nport = 81");
    crate::manifest::parse("f", &text).unwrap().spec
}

/// Each exposure as its path and the keys that it lacks.
fn exposed(routes: &str) -> String {
    list(&ClusterState::default().route_exposures(&key(), &spec(routes)))
}

fn list(exposures: &[Exposure]) -> String {
    let describe = |exposure: &Exposure| match &exposure.kind {
        Kind::Bypass { keys, .. } => format!("{} {}", exposure.route.path, keys.join("+")),
        Kind::OtherHost { path, .. } => format!("{}{path}", exposure.route.host.as_deref().unwrap_or("*")),
        Kind::PlainPassword => format!("{} plain", exposure.route.path),
    };
    exposures.iter().map(describe).collect::<Vec<_>>().join(", ")
}

#[test]
fn narrower_route_needs_each_protection_of_its_host() {
    for (host, narrower, expected) in [
        ("ALLOW", "timeout='5m'", "/x allow"),
        ("ALLOW", "allow='0.0.0.0/0'", "/x allow"),
        ("ALLOW", "allow=['10.1.0.0/16', '192.0.2.1']", "/x allow"),
        ("ALLOW", "sign_in=true", "/x allow"),
        ("ALLOW, tls='auto'", "max_body='1MB'", "/x allow+tls"),
        ("PASSWORD, tls='auto'", "tls='auto'", "/x basic_auth"),
        ("PASSWORD, tls='auto'", "tls='auto', basic_auth=['ann:HASH', 'bob:HASH']", "/x basic_auth"),
        ("sign_in=true", "timeout='5m'", "/x sign_in"),
        ("sign_in='staff'", "sign_in=true", "/x sign_in"),
        ("forward_auth='http://auth.internal'", "timeout='5m'", "/x forward_auth"),
        ("https_redirect=true", "timeout='5m'", "/x https_redirect"),
        ("ALLOW", "ALLOW", ""),
        ("ALLOW", "allow='10.1.0.0/16'", ""),
        ("ALLOW, PASSWORD, tls='auto'", "open=true", ""),
        ("ALLOW, tls='auto'", "redirect='/y'", ""),
        ("PASSWORD, tls='auto'", "tls='auto', basic_auth='root:HASH'", ""),
        ("sign_in='staff'", "sign_in='admins'", ""),
        ("timeout='5m'", "ALLOW, tls='auto'", ""),
    ] {
        let routes = format!("{{host='a', {host}}}, {{host='a', path='/x', {narrower}}}");
        assert_eq!(exposed(&routes), expected, "{routes}");
    }
}

#[test]
fn route_is_exposed_if_it_takes_requests_from_a_protected_one() {
    for (routes, expected) in [
        ("{host='a', ALLOW}, {host='a', method='OPTIONS'}", "/ allow"),
        ("{host='a', ALLOW}, {host='a', path_suffix='.png'}", "/ allow"),
        ("{host='a', path='/x', ALLOW}, {host='a', path='/x/y'}", "/x/y allow"),
        ("{host='a', method='POST'}, {host='a', path='/x', ALLOW}", "/ allow"),
        ("{host='a', path='/admin/x'}, {host='a', path_regex='(?i)^/Admin', ALLOW}", "/admin/x allow"),
        ("{host='a', path='/x'}, {host='a', path_regex='^/y|^/x', ALLOW}", "/x allow"),
        ("{host='*.a', ALLOW}, {host='b.a', path='/x'}", "/x allow"),
        ("{path='/x', ALLOW}, {host='a'}", "/ allow"),
        ("{path='/', ALLOW}, {path='/x'}", "/x allow"),
        ("{host='a', path='/x', ALLOW}, {host='a', path='/x.json'}", "/x.json allow"),
        ("{host='a', ALLOW}, {path='/x', timeout='5m'}", "/x allow"),
        ("{host='a', ALLOW}, {host='shop.localhost', path='/x'}", "/x allow"),
        ("{host='a', ALLOW}, {host='a', path='/x'}, {host='a', path='/x/y'}", "/x/y allow, /x allow"),
    ] {
        assert_eq!(exposed(routes), expected, "{routes}");
    }
}

#[test]
fn routes_that_take_no_protected_request_are_not_exposed() {
    for routes in [
        "{host='a'}, {host='a', path='/admin', ALLOW}, {host='a', path='/administer'}",
        "{host='a', ALLOW, tls='auto'}, {host='b', open=true}, {host='b', path='/x'}",
        "{host='a', path='/x', ALLOW}, {host='a', method='POST'}",
        "{host='a', path='/x', method='GET'}, {host='a', method='POST', ALLOW}",
        "{host='a', path='/x'}, {host='a', path_regex='(?i)^/admin(/|$)', ALLOW}",
        "{host='a', ALLOW}, {host='a', path='/x', open=true}, {host='a', path='/x/y'}",
        "{path='/x', ALLOW}, {host='a'}, {host='a', path='/x', ALLOW}",
        "{host='a', tls='auto'}, {path='/x'}",
        "{host='a', process='api', ALLOW}, {path='/x'}",
        "{tls='on-demand', ask='/ask'}, {path='/x'}, {host='a'}",
    ] {
        assert_eq!(exposed(routes), "", "{routes}");
    }
}

#[test]
fn page_that_one_host_restricts_is_exposed_at_the_others() {
    const ADMIN: &str = "{host='a'}, {host='a', path='/admin', ALLOW}";

    for (routes, expected) in [
        ("ADMIN, {host='b'}", "b/admin"),
        ("ADMIN, {host='*.b'}", "*.b/admin"),
        ("ADMIN, {path='/'}", "*/admin"),
        ("ADMIN, {host='b', path='/admin/users'}", "b/admin/users"),
        ("ADMIN, {host='b', path='/old', strip_prefix=true}", "b/old/admin"),
        ("ADMIN, {host='b'}, {host='b', path='/admin', method='POST', ALLOW}", "b/admin"),
        ("ADMIN, {host='shop.localhost', compress=true}", "shop.localhost/admin"),
        ("{host='a', ALLOW}, {host='b'}", "b/"),
        ("ADMIN, {host='b', sign_in=true}", "a/"),
        ("{host='a', rewrite='/admin', ALLOW}, {host='b'}", "b/admin"),
        ("{host='a', path_regex='^/admin', ALLOW}, {hosts=['a', 'b']}", "b/"),
        // The route of `b` only repeats that of `a`, which is not enough for /admin.
        ("{hosts=['a', 'b'], open=true}, {host='a', path='/admin', ALLOW}", "b/admin"),
        ("{hosts=['a', 'b'], sign_in=true}, {host='a', path='/admin', sign_in=true, ALLOW}", "b/admin"),
    ] {
        assert_eq!(exposed(&routes.replace("ADMIN", ADMIN)), expected, "{routes}");
    }

    for routes in [
        "{hosts=['a', 'b']}, {hosts=['a', 'b'], path='/admin', ALLOW}",
        "ADMIN, {host='b'}, {host='b', path='/admin', open=true}",
        "ADMIN, {host='b'}, {host='b', path='/admin', sign_in=true}",
        "ADMIN, {host='b', open=true}",
        "ADMIN, {host='b', process='api'}",
        "ADMIN, {host='b', target_port=9000}",
        "ADMIN, {host='b', path='/shop'}",
        "ADMIN, {host='b', rewrite='/docs'}",
        "ADMIN, {host='b', redirect='https://a'}",
        "ADMIN, {host='b'}, {host='b', path='/admin', redirect='https://a/admin'}",
        "ADMIN, {host='a', path='/admin.css', open=true}",
        "{host='a', ALLOW}, {host='a', path='/hooks', open=true}, {host='b', path='/hooks'}",
        "{host='a', path_regex='^/admin', ALLOW}, {host='b', path='/api/orders'}",
    ] {
        assert_eq!(exposed(&routes.replace("ADMIN", ADMIN)), "", "{routes}");
    }
}

#[test]
fn environment_keeps_or_opens_each_page_that_production_restricts() {
    let production = spec("{host='a'}, {host='a', path='/admin', ALLOW}").routes;
    for (routes, expected) in [
        ("{host='s'}", "s/admin"),
        ("{host='a'}", "a/admin"),
        ("", "shop.localhost/admin"),
        ("{host='s', path='/api', process='api'}", "shop.localhost/admin"),
        ("{host='s', open=true}", ""),
        ("{host='s', sign_in=true}", ""),
        ("{host='s'}, {host='s', path='/admin', open=true}", ""),
        ("{host='s'}, {host='s', path='/admin', allow='192.0.2.1'}", ""),
    ] {
        assert_eq!(list(&dropped_restrictions(&key(), &spec(routes), &production)), expected, "{routes}");
    }
}

#[test]
fn password_needs_a_choice_about_https() {
    for (keys, expected) in [
        ("host='a'", "/ plain"),
        ("path='/x'", "/x plain"),
        ("host='a', tls='manual'", ""),
        ("host='a', tls='off'", ""),
        ("host='a', https_redirect=true", ""),
        ("host='a', https_redirect=false", ""),
        ("host='a.localhost'", ""),
        ("host='localhost'", ""),
    ] {
        assert_eq!(exposed(&format!("{{{keys}, PASSWORD}}")), expected, "{keys}");
    }
}

#[test]
fn old_exposure_stops_only_a_deploy_that_adds_no_restriction() {
    const OPEN: &str = "{host='a'}, {host='a', path='/x'}";
    const EXPOSED: &str = "{host='a', ALLOW}, {host='a', path='/x'}";

    for (before, after, stops_deploy, stops_edit) in [
        ("", EXPOSED, true, true),
        ("{host='a', ALLOW}", EXPOSED, true, true),
        ("{host='a', ALLOW}, {host='a', path='/x', ALLOW}", EXPOSED, true, true),
        (EXPOSED, EXPOSED, true, false),
        (OPEN, EXPOSED, false, false),
        (EXPOSED, "{host='a', allow='10.1.0.0/16'}, {host='a', path='/x'}", false, false),
        ("{host='a', ALLOW}", "{host='a', ALLOW}, {host='b'}", true, true),
        ("{host='a', ALLOW}, {host='b'}", "{host='a', ALLOW}, {host='b'}", true, false),
        ("{host='a'}, {host='b'}", "{host='a', ALLOW}, {host='b'}", false, false),
        (
            "{hosts=['a', 'b'], path='/x', ALLOW}, {host='b'}",
            "{host='a', path='/x', ALLOW}, {host='b'}",
            true,
            true,
        ),
        ("", "{host='a', PASSWORD}", true, true),
        ("{host='a', PASSWORD, tls='auto'}", "{host='a', PASSWORD}", true, true),
        ("{host='a', PASSWORD}", "{host='a', PASSWORD}", true, false),
        ("{host='a'}", "{host='a'}, {host='a', path='/x', PASSWORD}", false, false),
    ] {
        let stops = |occasion| {
            let next = spec(after);
            let exposures = ClusterState::default().route_exposures(&key(), &next);
            assert!(!exposures.is_empty(), "{after}");
            !refused(exposures, &key(), &spec(before).routes, &next.routes, occasion).is_empty()
        };
        assert_eq!(
            [Occasion::Deploy, Occasion::Edit].map(stops),
            [stops_deploy, stops_edit],
            "{before} to {after}"
        );
    }
}
