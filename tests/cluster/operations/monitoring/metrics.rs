//! The machine's metrics, the Grafana dashboard, and the bundle for bug reports.

use crate::operations::lab::{assert_contains, with_lab};
use serde_json::Value;
use std::fs;

const DASHBOARD: &str = include_str!("../../../../docs/grafana.json");

#[test]
fn dashboard_queries_name_real_series_and_labels() {
    with_lab(|lab| {
        let host = lab.init("");
        host.ok("backups set --store store");
        host.ok("tenant add a");
        host.ok("--tenant a image load image.tar");
        let manifest = "app = 'shop'\nimage = 'shop:1'\njob = [{ name = 'mail', command = 'true' }]\n\
            process.web = { port = 8080, memory = '32MB', volumes = ['data:/data'] }";
        fs::write(lab.path("app.toml"), manifest).unwrap();
        host.ok("--tenant a deploy -f app.toml");
        host.wait_for("cluster metrics", "nodectl_proxy_requests_total");
        let page = host.ok("cluster metrics");

        let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
        let targets =
            dashboard["panels"].as_array().unwrap().iter().flat_map(|it| it["targets"].as_array().unwrap());
        let variables =
            dashboard["templating"]["list"].as_array().unwrap().iter().skip(1).map(|it| &it["query"]);
        for query in targets.map(|target| &target["expr"]).chain(variables) {
            assert_names_exist(query.as_str().unwrap(), &page);
        }

        let value =
            |name: &str| page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        let disk_bytes = host.shell("df -B1 --output=size d1 | tail -n 1").trim().parse().unwrap();
        assert_eq!(value("nodectl_machine_disk_bytes"), Some(disk_bytes));
        let available = value("nodectl_machine_memory_available_bytes").unwrap();
        assert!(available > 0.0 && Some(available) <= value("nodectl_machine_memory_bytes"), "{page}");
    });
}

/// Each word of the query is PromQL, a series of the page, or a label of the query's series.
fn assert_names_exist(query: &str, page: &str) {
    // Prometheus adds `instance` and `job`.
    const OTHER_WORDS: &str =
        "and by histogram_quantile label_values max on rate sum time __rate_interval instance job";

    let unquoted: String = query.split('"').step_by(2).collect();
    let words = unquoted.split(|c: char| !c.is_ascii_lowercase() && c != '_');
    let words = words.filter(|word| !word.is_empty() && !OTHER_WORDS.split(' ').any(|other| other == *word));
    let (series, labels): (Vec<&str>, Vec<&str>) =
        words.partition(|word| word.starts_with("nodectl_") || word.starts_with("process_"));

    assert!(!series.is_empty(), "{query}");
    for name in series {
        let samples: String =
            page.lines().filter(|line| line.split(['{', ' ']).next() == Some(name)).collect();
        assert!(!samples.is_empty(), "{query}: no series {name}");
        for label in &labels {
            assert!(samples.contains(&format!("{label}=\"")), "{query}: {name} has no label {label}");
        }
    }
}

/// Lines as `journalctl --output=short-iso` prints them.
const JOURNAL: &str = "\
2026-01-01T10:00:00+00:00 m1 nodectl[7]: WARN could not post to https://hooks.test/T1/planted-path?sig=planted-query
2026-01-01T10:00:01+00:00 m1 nodectl[7]: WARN fetch of https://ci:planted-password@git.test failed: token=planted-token
2026-01-01T10:00:02+00:00 m1 nodectl[7]: WARN web.1 exited; its last lines:
                                         planted-output
2026-01-01T10:00:03+00:00 m1 nodectl[7]: INFO the leader is m1
";

#[test]
fn bundle_has_no_secrets_and_is_written_while_the_node_is_down() {
    with_lab(|lab| {
        let mut host = lab.init("");
        host.shell("printf planted-secret | \"$NODECTL\" secret set key");
        let env =
            "env = { KEY = { secret = 'key' }, PLAIN = 'planted-variable', URL = 'pg://u:planted-url@db' }";
        host.deploy("shop", env);
        host.ok("config set LATER=planted-config -a shop");
        let crash = format!(
            "app = 'crash'\nimage = 'shop:1'\n[process.web]\nport = 8080\nmemory = '32MB'\n\
             command = ['sh', '-c', 'env; echo planted-log; exit 1']\n{env}"
        );
        fs::write(lab.path("crash.toml"), crash).unwrap();
        host.fails("deploy -f crash.toml");
        assert_contains(&host.ok("events -A -o json"), "planted-log");

        let (token, key) = (host.token("server"), fs::read_to_string(lab.path("key")).unwrap());
        let key = key.split_whitespace().find(|word| word.starts_with("nodectl-recovery-")).unwrap();
        fs::write(lab.path("journal"), format!("{JOURNAL}2026 join with {token}, or restore with {key}\n"))
            .unwrap();
        host.shell("mkdir bin; printf '#!/bin/sh\\ncat journal' >bin/journalctl; chmod +x bin/journalctl");
        let unpack = |file: &str| {
            format!(
                "PATH=$PWD/bin:$PATH \"$NODECTL\" node doctor --data-dir d1 --bundle {file} >&2; tar -xzOf {file}"
            )
        };

        let running = host.shell(&unpack("up.tar.gz"));
        for wanted in ["\"leader\": \"m1\"", "nodectl_machine_disk_bytes", "\"app\": \"crash\""] {
            assert_contains(&running, wanted);
        }
        assert_contains(&host.fails("node doctor --data-dir d1 --bundle up.tar.gz"), "exists already");

        host.stop();
        let stopped = host.shell(&unpack("down.tar.gz"));
        assert_contains(&stopped, "status.json: ");

        for text in [running, stopped] {
            for wanted in
                ["\"name\": \"cgroups\"", "zone = \"z1\"", "the leader is m1", "https://hooks.test/"]
            {
                assert_contains(&text, wanted);
            }
            for secret in ["planted", &token, key, "PRIVATE KEY"] {
                assert!(!text.contains(secret), "{secret} is in:\n{text}");
            }
        }
    });
}
