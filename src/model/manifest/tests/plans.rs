//! A plan names the manifest's keys, misses no change, and shows no credential.

use super::export::{EVERYTHING, OTHERS};
use super::*;
use crate::app::AppSpec;
use crate::app::config::{Config, Origin};
use crate::app::describe::{Line, differences};
use crate::app::memory;
use crate::app::volume::Source;
use crate::ids::AppName;

fn resolve(text: &str) -> Option<AppSpec> {
    let health = Some(Default::default());
    let facts = ImageFacts { tcp_ports: vec![3000], has_command: true, health, ..ImageFacts::default() };
    Some(parse("nodectl.toml", text).ok()?.resolve(&facts).ok()?.spec)
}

fn spec(keys: &str) -> AppSpec {
    let text = format!("app = 'shop'\n{keys}");
    resolve(&text).unwrap_or_else(|| panic!("{text}\n{}", faults(&text)))
}

fn plan(before: &AppSpec, after: &AppSpec) -> Vec<String> {
    let value = |line: Option<Line>| line.map_or("none".to_owned(), |line| line.value);
    let changes = differences(Some(before), after).into_iter();
    changes.map(|it| format!("{}: {} → {}", it.key, value(it.before), value(it.after))).collect()
}

#[test]
fn a_plan_has_the_keys_and_values_of_the_manifest() {
    #[rustfmt::skip]
    let cases: &[(&str, &str, &[&str])] = &[
        ("count = 2", "count = 2", &[]),
        ("", "pids = 300\nread_only = true\nuserns = 'host'", &[
            "process.web.pids: 4096 → 300",
            "process.web.read_only: false → true",
            "process.web.userns: private → host",
        ]),
        ("count = 3", "memory = '1GiB'", &["process.web.count: 3 → 1", "process.web.memory: 256MB → 1GiB"]),
        ("", "memory = '256MB'", &["process.web.memory: none → 256MB"]),
        ("", "stop = { signal = 'INT', grace = '1m' }", &[
            "process.web.stop.grace: 10s → 1m",
            "process.web.stop.signal: none → INT",
        ]),
        ("command = ['a b']", "command = ['a', 'b']", &[r#"process.web.command: ["a b"] → ["a", "b"]"#]),
        ("", "health = { http = '/up', grace = '2m' }", &[
            "process.web.health: tcp → http /up",
            "process.web.health.grace: 30s → 2m",
        ]),
        ("", "volumes = ['data:/data']", &[
            r#"process.web.volumes./data: none → { name = "data", path = "/data" }"#,
        ]),
        ("", "[process.api]\nport = 81", &[
            "process.api.command: none → the image's",
            "process.api.count: none → 1",
            "process.api.port: none → 81",
        ]),
        ("", "[[route]]\nhost = 'a.test'\ntls = 'auto'\ntimeout = '5s'\ncompress = true", &[
            "route.a.test/: none → web tls=auto timeout=5s compress",
        ]),
        ("", "[[job]]\nname = 'mail'\ncommand = ['send']\nretries = 2", &[
            r#"job.mail.command: none → ["send"]"#,
            "job.mail.retries: none → 2",
        ]),
        ("[env]\nA = '1'\nB = '2'", "[env]\nB = '3'", &["env.A: 1 → none", "env.B: 2 → 3"]),
        ("where.a = 'x'\nwhere.b = 'y'", "where.b = 'y'\nwhere.a = 'x'", &["process.web.where: a, b → b, a"]),
    ];
    for (before, after, expected) in cases {
        let [old, new] = [before, after].map(|keys| spec(&format!("[process.web]\n{keys}")));
        assert_eq!(plan(&old, &new), *expected, "{after}");
    }
}

#[test]
fn only_private_lines_have_a_credential() {
    let with = |credential: &str| {
        spec(&format!(
            "env.A = '{credential}'\npublish.B = '{credential}'\n\
             [process.web]\nenv.C = '{credential}'\nfiles = [{{ content = '{credential}', path = '/a' }}]\n\
             health = {{ http = '/', headers.x-key = '{credential}' }}\n\
             liveness = {{ http = '/', headers.x-key = '{credential}' }}\n\
             [[route]]\npath = '/'\nrequest_headers.x-key = '{credential}'\nerror_html = '<p>{credential}</p>'\n\
             maintenance = true\nmaintenance_html = '<p>{credential}</p>'\n\
             basic_auth = 'ann:$2y$05${credential}hijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a'\n\
             [[job]]\nname = 'j'\ncommand = 'j'"
        ))
    };

    let mut private = Vec::new();
    let mut hidden = Vec::new();
    for difference in differences(Some(&with("hunter1")), &with("hunter2")) {
        let line = difference.after.unwrap();
        assert_eq!(line.value.contains("hunter"), line.is_private, "{}: {}", difference.key, line.value);
        if line.is_private { private.push(difference.key) } else { hidden.push(difference.key) }
    }

    assert_eq!(private, ["env.A", "job.j.env.C", "process.web.env.C", "publish.B"]);
    assert_eq!(
        hidden,
        [
            "job.j.files",
            "process.web.files",
            "process.web.health.headers.x-key",
            "process.web.liveness.headers.x-key",
            "route.*/"
        ]
    );
}

#[test]
fn a_plan_shows_changes_that_the_manifest_does_not_have() {
    let mut before = spec(
        "env.A = 'old'\nenv.B.secret = 'b'\n[process.web]\nenv.C.secret = 'c'\nsecrets = ['d', 'e']\n\
         volumes = [{ name = 'data', path = '/data', shared = true }]",
    );
    before.config = Some(Config {
        sets: Vec::new(),
        manifest: before.env.clone(),
        manifest_secrets: before.manifest_secrets(),
        origins: [("A".to_owned(), Origin::App)].into(),
    });
    let after = |change: fn(&mut AppSpec)| {
        let mut after = before.clone();
        change(&mut after);
        plan(&before, &after).join("\n")
    };
    fn web(spec: &mut AppSpec) -> &mut crate::app::ProcessSpec {
        spec.processes.values_mut().next().unwrap()
    }

    assert_eq!(after(|it| _ = it.env.insert("D".into(), "merged".into())), "env.D: none → merged");
    assert_eq!(after(|it| it.config.as_mut().unwrap().origins.clear()), "env.A: old → old");
    assert_eq!(after(|it| it.config.as_mut().unwrap().manifest.clear()), "env.A: … → none");
    assert_eq!(
        after(|it| it.secrets.get_mut("B").unwrap().version = 2),
        "env.B.secret: b (version 0) → b (version 2)"
    );
    assert_eq!(
        after(|it| web(it).secrets.get_mut("C").unwrap().version = 2),
        "process.web.env.C.secret: c (version 0) → c (version 2)"
    );
    assert_eq!(
        after(|it| web(it).secret_files[1].secret.version = 2),
        "process.web.secrets.e: e (version 0) → e (version 2)"
    );
    assert_eq!(after(memory::apply_defaults), "process.web.memory_reservation: 256MB → 64MB");
    let moved = after(|it| {
        web(it).mounts[0].source = Source::Shared { name: "data".into(), owner: AppName::new("wiki").ok() };
    });
    assert!(moved.ends_with("} (of app wiki)"), "{moved}");
}

/// Manifests that differ from `text` in one place: a line or an element is removed or swapped with the next one, a
/// flag is flipped, or a word or number gets another last character.
fn variants(text: &str) -> Vec<String> {
    let mut variants = Vec::new();
    for separator in ["\n\n", "\n", ", "] {
        let parts: Vec<&str> = text.split(separator).collect();
        for at in 1..parts.len() {
            let mut changed = parts.clone();
            changed.swap(at - 1, at);
            variants.push(changed.join(separator));
            changed.remove(at - 1);
            variants.push(changed.join(separator));
        }
    }

    for (old, new) in [("true", "false"), ("false", "true")] {
        for (at, _) in text.match_indices(old) {
            variants.push(format!("{}{new}{}", &text[..at], &text[at + old.len()..]));
        }
    }
    for (at, pair) in text.as_bytes().windows(2).enumerate() {
        let new = match pair {
            [b'1', next] if !next.is_ascii_digit() => '2',
            [b'0'..=b'9', next] if !next.is_ascii_digit() => '1',
            [b'a'..=b'z', b'"' | b'\''] => 'q',
            _ => continue,
        };
        variants.push(format!("{}{new}{}", &text[..at], &text[at + 1..]));
    }
    variants
}

/// A release's hash covers its whole spec except the metadata and the origin of its image.
#[test]
fn specs_with_different_content_have_differences() {
    let content = |text: &str| Some(AppSpec { metadata: Default::default(), ..resolve(text)? });
    let others = OTHERS.map(|keys| format!("app = 'shop'\n{keys}"));

    let mut changed = 0;
    let mut missed = Vec::new();
    for text in others.iter().map(String::as_str).chain([EVERYTHING]) {
        let before = content(text).unwrap();
        for variant in variants(text) {
            let Some(after) = content(&variant) else { continue };
            if before == after {
                continue;
            }

            changed += 1;
            if differences(Some(&before), &after).is_empty() {
                missed.push(
                    text.lines()
                        .zip(variant.lines())
                        .find(|(old, new)| old != new)
                        .map(|it| format!("{it:?}")),
                );
            }
        }
    }

    assert!(missed.is_empty(), "{missed:#?}");
    assert!(changed > 400, "only {changed} variants are valid");
}
