//! Spellings and keys that come from Docker.

use super::*;

fn web(keys: &str) -> String {
    format!("app = 'shop'\n[process.web]\n{keys}")
}

#[test]
fn usual_spellings_mean_the_same_as_the_long_forms() {
    for (short, long) in [
        ("port = '8080'", "port = 8080"),
        ("memory = '512m'", "memory = '512MiB'"),
        ("command = 'a \"b c\"'", "command = ['a', 'b c']"),
        ("entrypoint = ''", "entrypoint = []"),
        ("user = 1000", "user = '1000'"),
        ("metrics = '/metrics'", "metrics = {}"),
        ("health = '/up'", "health = { http = '/up' }"),
        ("env = { A = 1_000, B = true, C = 3.10 }", "env = { A = '1000', B = 'true', C = '3.10' }"),
        ("volumes = ['d:/d/:ro']", "volumes = [{ name = 'd', path = '/d', read_only = true }]"),
        ("volumes = ['/srv:/d']", "volumes = [{ host = '/srv', path = '/d' }]"),
        ("secrets = [{ name = 'k', mode = 440 }]", "secrets = [{ name = 'k', mode = 0o440 }]"),
    ] {
        assert_eq!(read(&web(short)).spec, read(&web(long)).spec, "{short}");
    }
}

#[test]
fn invalid_values_name_the_cause() {
    for (keys, cause) in [
        ("port = 'http'", "whole number"),
        ("command = ' '", "it is empty"),
        ("user = 'a:b:c'", "USER:GROUP"),
        ("working_dir = 'app'", "absolute path"),
        ("volumes = ['/data']", "NAME:PATH"),
        ("volumes = ['./data:/data']", "absolute path on the node"),
        ("volumes = ['d:/dev/shm']", "shm_size"),
        ("secrets = [{ name = 'k', mode = '4755' }]", "octal"),
        ("metrics = 'metrics'", "must be a path"),
        ("metrics = { port = 0 }", "65535"),
        ("[process.worker]\nmetrics = '/metrics'", "needs a port"),
        ("health = { host = 'a' }", "only to an http check"),
        ("health = { http = '/', headers = { A = \"1\\r\\nB: 2\" } }", "control characters"),
    ] {
        let message = faults(&web(keys));
        assert!(message.contains(cause), "{keys}: {message}");
    }
}

#[test]
fn the_release_command_inherits_or_replaces_the_entrypoint() {
    let entrypoint = |command: &str| {
        let spec = read(&web(&format!("entrypoint = '/e'\n[deploy]\nrelease_command = {command}"))).spec;
        spec.release_command().unwrap().1.container.entrypoint.clone().unwrap()
    };
    assert_eq!(entrypoint("'migrate'"), ["/e"]);
    assert!(entrypoint("{ command = 'migrate', entrypoint = [] }").is_empty());
}

#[test]
fn a_spec_cannot_rely_on_defaults_that_are_missing() {
    let image = ImageFacts { has_command: true, ..ImageFacts::default() };
    for (keys, cause) in [("health = 'image'", "no HEALTHCHECK"), ("entrypoint = []", "has no command")] {
        assert!(read(&web(keys)).resolve(&image).unwrap_err()[0].message.contains(cause), "{keys}");
    }
}

#[test]
fn a_database_port_suggests_a_tcp_service() {
    let image = ImageFacts { tcp_ports: vec![5432], has_command: true, ..ImageFacts::default() };
    let notes = |keys| read(&web(keys)).resolve(&image).unwrap().notes.join("\n");
    assert!(notes("").contains("PostgreSQL"));
    assert!(!notes("[[tcp]]\nprocess = 'web'").contains("PostgreSQL"));
}

#[test]
fn repeating_a_volume_flag_changes_nothing() {
    let before = read(&web("volumes = [{ name = 'data', path = '/data', size = '1GB' }]")).spec;
    let apply = |volume: &str| {
        let mut spec = before.clone();
        Overrides { volumes: vec![volume.into()], ..Overrides::default() }.apply(&mut spec).map(|()| spec)
    };
    assert_eq!(apply("data:/data").as_ref(), Ok(&before));
    assert!(apply("other:/data").unwrap_err().contains("two volumes at /data"));
    assert!(apply("other:/data/logs").is_ok());
}
