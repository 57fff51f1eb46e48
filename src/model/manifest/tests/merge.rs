//! Edits that outlast a change of the manifest, and those that it ends.

use super::*;
use crate::app::edit::Edit;
use crate::app::{AppSpec, Release};
use crate::ids::AppName;
use crate::ids::{AppKey, Digest, ReleaseNumber, TenantName};
use crate::manifest::edit::merge::{self, Image, Merged, Winner};
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;

fn facts() -> ImageFacts {
    ImageFacts { has_command: true, ..ImageFacts::default() }
}

fn spec(keys: &str) -> AppSpec {
    read(&format!("app = 'shop'\n{keys}")).resolve(&facts()).unwrap().spec
}

fn shop() -> AppName {
    AppName::new("shop").unwrap()
}

/// Deploys `next` over an app that was deployed from `manifest` and then edited to equal `edited`.
fn merged(manifest: &str, edited: &str, next: &str, winner: Winner) -> Result<Merged, String> {
    let edits = merge::edits_after(&shop(), &spec(manifest), &[], &spec(edited));
    let current = Release {
        app: AppKey { tenant: TenantName::new("default").unwrap(), app: shop() },
        number: ReleaseNumber(2),
        hash: String::new(),
        image: Digest::new(&format!("sha256:{}", "a".repeat(64))).unwrap(),
        image_name: "shop:1".into(),
        spec: Arc::new(spec(edited)),
        created_at: Timestamp::default(),
        created_by: String::new(),
    };
    let image = Image { facts: &facts(), labels: &BTreeMap::new() };
    assert_eq!(merge::without_edits(&shop(), &current.spec, &edits, image), Ok(spec(manifest)), "{edited}");
    merge::merge(&current, &edits, &spec(next), image, winner).map_err(|error| error.0)
}

fn keys(edits: &[Edit]) -> String {
    edits.iter().map(Edit::key).collect::<Vec<_>>().join(" ")
}

#[test]
fn an_edit_lasts_until_the_manifest_changes_its_key() {
    let worker = "process.web = {}\nprocess.worker = { command = 'work' }";
    let big_worker = "process.web = {}\nprocess.worker = { command = 'work', memory = '1GB' }";
    // The manifest, its edited form, the next manifest, the result, and the edits that end.
    #[rustfmt::skip]
    let cases = [
        ("", "process.web.memory = '1GB'", "env.A = '1'", "env.A = '1'\nprocess.web.memory = '1GB'", ""),
        ("", "process.web.memory = '1GB'", "process.web.memory = '2GB'", "process.web.memory = '2GB'", "process.web.memory"),
        ("", "process.web.memory = '1GB'", "process.web.memory = '1GB'", "process.web.memory = '1GB'", ""),
        ("env.A = '1'", "", "env = { A = '1', B = '2' }", "env.B = '2'", ""),
        ("env.A = '1'", "", "env.A = '2'", "env.A = '2'", "env.A"),
        ("", "process.web.volumes = ['up:/up']", "process.web.volumes = ['db:/db']", "process.web.volumes = ['db:/db', 'up:/up']", ""),
        ("", "process.web.health = '/up'", "process.web.health.command = 'true'", "process.web.health.command = 'true'", "process.web.health.http"),
        ("", worker, "process.web.cpu = '2'", "process.web.cpu = '2'\nprocess.worker.command = 'work'", ""),
        (worker, big_worker, "", "", "process.worker.memory"),
        ("route = [{ host = 'a.test' }]", "route = [{ host = 'a.test', compress = true }]",
            "route = [{ host = 'b.test' }, { host = 'a.test', retries = 1 }]",
            "route = [{ host = 'b.test' }, { host = 'a.test', retries = 1, compress = true }]", ""),
        ("route = [{ host = 'a.test' }]", "", "route = [{ host = 'a.test' }]", "", ""),
    ];
    for (manifest, edited, next, expected, ended) in cases {
        let result = merged(manifest, edited, next, Winner::Manifest).unwrap();
        assert_eq!(
            (result.spec, keys(&result.replaced)),
            (spec(expected), ended.to_owned()),
            "{edited}; {next}"
        );
    }
}

#[test]
fn a_rollback_keeps_an_edit_of_a_key_that_was_different_then() {
    let memory = |size: &str| format!("process.web.memory = '{size}'");
    let result = merged(&memory("2GB"), &memory("3GB"), &memory("1GB"), Winner::Edit).unwrap();

    assert_eq!(result.spec, spec(&memory("3GB")));
    assert_eq!(result.kept[0].to_string(), r#"process.web.memory = "3GB" (manifest: "2GB")"#);
}

#[test]
fn an_added_domain_gains_the_paths_and_restrictions_of_the_manifest() {
    let routes = |hosts: &[&str]| {
        let of = |host: &&str| {
            format!(
                "[[route]]\nhost = '{host}'\nallow = ['192.0.2.0/24']\n[[route]]\nhost = '{host}'\npath = '/api'\n"
            )
        };
        hosts.iter().map(of).collect::<String>()
    };
    let edited = "route = [{ host = 'a.test' }, { host = 'b.test' }]";
    let result =
        merged("route = [{ host = 'a.test' }]", edited, &routes(&["a.test"]), Winner::Manifest).unwrap();
    assert_eq!(result.spec, spec(&routes(&["a.test", "b.test"])));

    let result = merged(&routes(&["a.test"]), &routes(&["a.test", "b.test"]), "", Winner::Manifest).unwrap();
    assert_eq!(result.spec, spec(&routes(&["b.test"])), "removing the first domain does not open the second");
}

#[test]
fn a_manifest_that_contradicts_an_edit_is_refused() {
    let refusal =
        merged("", "route = [{ host = 'a.test' }]", "public = false", Winner::Manifest).unwrap_err();
    assert!(refusal.contains("a.test"), "{refusal}");
}

#[test]
fn the_edits_of_version_0_3_are_recovered_from_their_keys() {
    let edited = spec("env.A = '1'\nroute = [{ host = 'a.test' }]\n[process.web]\nvolumes = ['up:/up']");
    let recorded = ["route.a.test/", "process.web.volumes./up"].map(String::from).into();

    for manifest in [Some(spec("")), None] {
        let edits = merge::edits_from_keys(&shop(), manifest.as_ref(), &edited, &recorded);
        assert_eq!(keys(&edits), "process.web.volumes./up route.a.test/");
    }
}
