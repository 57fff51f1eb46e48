//! The restrictions that an old release gets, route by route. The API's tests cover secrets and volumes.

use super::restrictions;
use crate::app::AppSpec;

const OFFICE: &str = "allow = ['10.1.0.0/16']";
const LAB: &str = "allow = ['10.2.0.0/16']";

fn spec(top: &str, routes: &[(&str, &str, &str)]) -> AppSpec {
    let mut text = format!("app = 'shop'\n{top}\n[process.web]\nport = 80\n");
    for (host, path, keys) in routes {
        text.push_str(&format!("[[route]]\nhost = '{host}'\npath = '{path}'\n{keys}\n"));
    }
    crate::manifest::parse("nodectl.toml", &text).unwrap().spec
}

/// Each route with its `allow` and its `rewrite`.
fn routes_after(old: &[(&str, &str, &str)], present: &[(&str, &str, &str)]) -> Vec<String> {
    let mut result = spec("", old);
    restrictions::keep(&mut result, &spec("", present));

    let mut lines = Vec::new();
    for route in &result.routes {
        let mut words = vec![format!("{}{}", route.host.as_deref().unwrap(), route.path)];
        words.extend(route.options.allow.iter().chain(&route.options.rewrite).cloned());
        lines.push(words.join(" "));
    }
    lines
}

#[test]
fn route_gets_the_present_restriction_and_never_loses_its_own() {
    for (old, present, expected) in [
        ("", "", "a.test/"),
        ("", OFFICE, "a.test/ 10.1.0.0/16"),
        (LAB, OFFICE, "a.test/ 10.1.0.0/16"),
        (LAB, "", "a.test/ 10.2.0.0/16"),
    ] {
        assert_eq!(routes_after(&[("a.test", "/", old)], &[("a.test", "/", present)]), [expected]);
    }
}

#[test]
fn path_that_was_closed_or_left_open_since_gets_a_route() {
    let old = [("a.test", "/", "")];
    assert_eq!(
        routes_after(&old, &[("a.test", "/", ""), ("a.test", "/admin", OFFICE)]),
        ["a.test/", "a.test/admin 10.1.0.0/16"]
    );
    assert_eq!(
        routes_after(&old, &[("a.test", "/", OFFICE), ("a.test", "/hooks", "open = true")]),
        ["a.test/ 10.1.0.0/16", "a.test/hooks"]
    );
    assert_eq!(routes_after(&old, &[("a.test", "/", ""), ("a.test", "/api", "timeout = '5s'")]), ["a.test/"]);
}

#[test]
fn added_route_rewrites_as_the_one_that_it_splits() {
    let old = [("a.test", "/api", "strip_prefix = true")];
    let present = [("a.test", "/api", ""), ("a.test", "/api/admin", OFFICE)];
    assert_eq!(routes_after(&old, &present), ["a.test/api", "a.test/api/admin 10.1.0.0/16 /admin"]);
}

#[test]
fn route_or_host_that_is_gone_does_not_come_back_open() {
    assert_eq!(
        routes_after(&[("a.test", "/", ""), ("a.test", "/debug", "")], &[("a.test", "/", OFFICE)]),
        ["a.test/ 10.1.0.0/16", "a.test/debug 10.1.0.0/16"]
    );
    assert_eq!(routes_after(&[("a.test", "/", "")], &[("b.test", "/", OFFICE)]), ["a.test/ 10.1.0.0/16"]);
}

#[test]
fn public_host_stays_public_beside_a_restricted_one() {
    let present = [("a.test", "/", ""), ("admin.test", "/", OFFICE)];
    assert_eq!(routes_after(&[("a.test", "/", "")], &present), ["a.test/", "admin.test/ 10.1.0.0/16"]);
}

#[test]
fn release_without_routes_keeps_the_one_that_closes_its_default_host() {
    assert_eq!(routes_after(&[], &[("a.test", "/", OFFICE)]), ["a.test/ 10.1.0.0/16"]);
    assert_eq!(routes_after(&[], &[("a.test", "/", "")]), [""; 0]);
}

#[test]
fn app_that_became_internal_stays_so() {
    let mut result = spec("", &[("a.test", "/", "")]);
    let names = restrictions::keep(&mut result, &spec("public = false", &[]));

    assert_eq!(Vec::from_iter(names), ["public = false"]);
    assert!(result.network.is_private && result.routes.is_empty());
}
