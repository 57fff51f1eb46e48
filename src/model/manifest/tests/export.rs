//! An exported manifest resolves to the spec that it was written from.

use super::*;
use crate::app::AppSpec;
use crate::ids::AppName;
use crate::manifest::built::{PROCESSES_LABEL, REVISION_LABEL};
use crate::manifest::edit::Draft;
use proptest::prelude::*;
use std::collections::BTreeMap;

pub(super) const EVERYTHING: &str = include_str!("everything.toml");
/// Keys and combinations that exclude those in `everything.toml`.
pub(super) const OTHERS: [&str; 12] = [
    "",
    "[process.task]\npublic_udp = [514, '53:5353']\nrestart = 'on-failure:2'\nmemory_reservation = '64MB'\nvolumes = ['a:/a']\n\
     files = [{ content = 'a', path = '/a', sync = true }]\nhealth = { command = 'x', start_interval = '5s' }",
    "[process.migrate]\nonce = true\ndisposable = true\nvolumes = ['data:/data']",
    "public = false",
    "[[route]]\ntls = 'on-demand'\nask = '/domains/check'",
    "[process.web]\npublic = false\n[process.api]\nport = 1\n[[route]]\nhost = 'a.test'\nprocess = 'api'",
    "[deploy]\nstrategy = 'canary'\nauto_promote = false\nrelease_command = 'migrate'\nrehearse = true\n\
     rehearsal_depends_on = ['search']\n\
     canary = { weight = 20, judge = 'errors < 0.25% and p95 < 1s', for = '1m', min_requests = 5, sticky = false }",
    "[deploy]\nstrategy = 'bluegreen'",
    "[[job]]\nname = 'only'\ncommand = 'run'\nmemory = '64MB'\n[deploy]\nrelease_command = 'migrate'",
    "[process.web]\nliveness = { http = '/alive' }\n[[tcp]]",
    "[process.a]\ncommand = 'a'\n[process.web]\nmemory = '1GB'\n[[job]]\nname = 'j'\ncommand = 'j'",
    "[[route]]\nhost = 'a.test'\nmethod = 'GET'\nheader = { A = '1' }\n\
     auth = 'ann:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a'",
];

struct Image {
    facts: ImageFacts,
    labels: BTreeMap<String, String>,
}

impl Image {
    fn plain() -> Self {
        let health = Some(Default::default());
        let facts = ImageFacts { tcp_ports: vec![3000], has_command: true, health, ..ImageFacts::default() };
        Self { facts, labels: BTreeMap::new() }
    }

    fn built(processes: &str) -> Self {
        let labels = [(PROCESSES_LABEL, processes), (REVISION_LABEL, "abc123")];
        Self {
            labels: labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            ..Self::plain()
        }
    }

    fn site() -> Self {
        Self { facts: ImageFacts { is_static_site: true, ..Self::plain().facts }, ..Self::plain() }
    }

    fn deploy(&self, text: &str) -> AppSpec {
        read(text).resolve(&self.facts).unwrap().with_labels(&self.labels).unwrap().spec
    }

    fn assert_exports(&self, spec: &AppSpec) {
        let app = AppName::new("shop").unwrap();
        let text = Draft::new(&app, "shop:1", spec, self.facts.is_static_site).to_string();
        assert_eq!(&self.deploy(&text), spec, "{text}");
    }

    fn assert_round_trip(&self, keys: &str) {
        self.assert_exports(&self.deploy(&format!("app = 'shop'\n{keys}")));
    }
}

#[test]
fn every_key_survives_an_export() {
    let image = Image::plain();
    image.assert_exports(&image.deploy(EVERYTHING));
    OTHERS.iter().for_each(|keys| image.assert_round_trip(keys));
}

#[test]
fn the_samples_use_every_key_that_a_release_stores() {
    let samples = [EVERYTHING.to_owned(), OTHERS.join("\n")].join("\n");
    let words: Vec<&str> = samples.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').collect();
    let tables = [
        TOP_KEYS,
        process::PROCESS_KEYS,
        job::JOB_KEYS,
        route::ROUTE_KEYS,
        networking::tcp::TCP_KEYS,
        rollout::deploy::DEPLOY_KEYS,
        storage::volumes::VOLUME_KEYS,
    ];

    let keys = tables.iter().flat_map(|table| table.known).copied();
    let unused: Vec<&str> = keys.filter(|key| !words.contains(key)).collect();
    assert_eq!(
        unused,
        ["build", "environment", "pipeline"],
        "add new keys to everything.toml and to export/"
    );
}

#[test]
fn built_images_keep_their_procfile_and_revision() {
    let procfile = r#"{"web": ["serve"], "worker": ["work"], "release": ["migrate"]}"#;
    for keys in [
        "",
        "[process.web]\nmemory = '1GB'\n[process.worker]\ncommand = 'other'",
        "[process.web]\n[[job]]\nname = 'j'\ncommand = 'j'",
        "[process.web]\ninit = true\n[[job]]\nname = 'j'\ncommand = 'j'",
        "[[job]]\nname = 'j'\ncommand = 'j'",
        "[deploy]\nrelease_command = 'own'",
    ] {
        Image::built(procfile).assert_round_trip(keys);
    }
    Image::built(r#"{"worker": ["work"]}"#).assert_round_trip("");
}

#[test]
fn static_sites_keep_their_prefixes_and_fallback() {
    Image::site().assert_round_trip("[build]\nstatic = '.'\nspa = true\n[[route]]\npath = '/docs'");
}

#[test]
fn apps_without_a_manifest_and_with_an_environment_are_exported() {
    let image = Image::plain();
    let mut spec = from_image(&image.facts, Some(81)).unwrap().spec;
    let env = [("DEBUG".to_owned(), "1".to_owned())].into();
    Overrides { env, volumes: vec!["data:/data".into()] }.apply(&mut spec).unwrap();
    image.assert_exports(&spec);

    let text = "app = 'shop'\nenv.A = '1'\n[environment.staging]\nenv.A = '2'\nprocess.web.count = 2";
    let staging = parse_environment("m.toml", text, Some("staging")).unwrap();
    image.assert_exports(&staging.resolve(&image.facts).unwrap().spec);
}

#[test]
fn more_hosts_than_route_tables_are_exported() {
    let route = |domain: &str| {
        let hosts: Vec<String> = (0..100).map(|number| format!("h{number}.{domain}.test")).collect();
        format!("[[route]]\nhosts = {hosts:?}\n")
    };
    Image::plain().assert_round_trip(&["a", "b", "c"].map(route).concat());
}

proptest! {
    #[test]
    fn any_text_and_size_survives_an_export(
        name in "[^=\\p{C}\\p{Z}]{1,8}",
        text in "[^\\x00]{0,20}",
        memory_bytes in 4_000_000_u64..1 << 40,
    ) {
        let image = Image::plain();
        let mut spec = image.deploy("app = 'shop'");
        spec.env.insert(name, text.clone());
        for process in spec.processes.values_mut() {
            process.command = Some(vec!["run".into(), text.clone()]);
            process.memory_bytes = memory_bytes;
        }
        image.assert_exports(&spec);
    }
}
