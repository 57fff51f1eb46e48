//! Monitoring that runs as apps: the API's internal name, the targets for Prometheus, and sinks and receivers.

use crate::image::{busybox_with_files, busybox_with_scripts};
use crate::operations::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use serde_json::{Value, json};
use std::fs;
use std::process::Command;

const API: &str = "http://api.nodectl.internal";
/// Keeps each body in a file that is named for the end of the path, and prints a line, as collectors do.
const TAKE: &str = "#!/bin/sh\nbusybox head -c $CONTENT_LENGTH >>/tmp/${PATH_INFO##*/}\necho took $PATH_INFO >/proc/1/fd/1\n\
    printf 'Content-Type: text/plain\\r\\n\\r\\n'\n";
/// Responds with the request's `traceparent`.
const PARENT: &str = "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n%s' $HTTP_TRACEPARENT\n";
const METRICS: &str = "#!/bin/sh\nprintf 'Content-Type: text/plain; version=0.0.4\\r\\n\\r\\n'\n\
    echo \"shop_slot{token=\\\"$HTTP_AUTHORIZATION\\\"} $NODECTL_SLOT\"\n";

/// A server and a worker, with an instance of `store/shop` on each, and the private app `ops/collector`.
fn start(lab: &Lab) -> (Host<'_>, Host<'_>) {
    let server = lab.init("");
    let mut worker = lab.boot(2);
    worker.start(&format!("join 10.77.0.1 --token {} --zone z2", server.token("worker")));

    let scripts =
        [("www/cgi-bin/take", TAKE), ("www/cgi-bin/parent", PARENT), ("www/cgi-bin/metrics", METRICS)];
    let scripts = scripts.map(|(path, text)| (path, text.to_owned()));
    busybox_with_scripts(&lab.path(""), "web:1", &["httpd", "-f", "-p", "8080", "-h", "/www"], &scripts);
    let process = "[process.web]\nport = 8080\nmemory = '32MB'\nhealth = { tcp = true }";
    let shop = format!(
        "app = 'shop'\nroute = [{{ host = 'shop.store.localhost', trace = true }}]\n{process}\neverywhere = true\n\
         metrics = '/cgi-bin/metrics'"
    );
    for (tenant, manifest) in
        [("store", shop), ("ops", format!("app = 'collector'\npublic = false\n{process}"))]
    {
        server.ok(&format!("tenant add {tenant}"));
        server.ok(&format!("--tenant {tenant} image load image.tar"));
        fs::write(lab.path("app.toml"), format!("image = 'web:1'\n{manifest}")).unwrap();
        server.ok(&format!("--tenant {tenant} deploy -f app.toml"));
    }
    (server, worker)
}

#[test]
fn apps_monitor_the_cluster_within_the_network_policy() {
    with_lab(|lab| {
        let (server, worker) = start(lab);
        check_api(&server);
        check_sink(&server, &worker);
        check_receivers(&server);
    });
}

fn check_api(server: &Host) {
    let token = server.token("metrics");
    let get_from = |instance: &str, token: &str, path: &str| {
        let wget = format!("wget -qO- --header 'Authorization: Bearer {token}' '{API}{path}'");
        server.shell(&format!("\"$NODECTL\" --tenant store exec shop/{instance} -- {wget} 2>&1 || true"))
    };
    let get = |path: &str| get_from("web.1", &token, path);

    assert_contains(&get("/metrics"), "403 Forbidden");
    let why = server.ok("--tenant store why shop --to api.nodectl.internal");
    assert_contains(&why, "nodectl network api allow shop --tenant store");

    server.ok("--tenant store network api allow shop");
    assert_eq!(server.json("network api ls"), json!({"callers": [{"tenant": "store", "app": "shop"}]}));
    for instance in ["web.1", "web.2"] {
        wait_for_text("nodectl_build_info", || get_from(instance, &token, "/metrics"));
        assert_contains(&get_from(instance, "none", "/metrics"), "401 Unauthorized");
    }
    assert_contains(&get("/api/v1/Nodes/List"), "401 Unauthorized");
    assert_contains(&get_from("web.1", &server.token("operator"), "/api/v1/Nodes/List"), "\"m2\"");
    let other = format!("--tenant ops exec collector -- wget -qO- {API}/metrics");
    assert_contains(&server.fails(&other), "403 Forbidden");

    let groups: Vec<Value> = serde_json::from_str(&get("/metrics/targets")).unwrap();
    let mut names: Vec<&str> =
        groups.iter().map(|group| group["labels"]["instance"].as_str().unwrap()).collect();
    names.sort_unstable();
    assert_eq!(names, ["m1", "m2", "store/shop/web.1", "store/shop/web.2"]);
    for group in &groups {
        assert_eq!(group["targets"], json!(["api.nodectl.internal"]));
        let label = |name: &str| group["labels"][name].as_str().unwrap_or_default();
        if label("app").is_empty() {
            assert_contains(&get(&format!("/metrics?node={}", label("__param_node"))), "nodectl_build_info");
            continue;
        }

        assert_eq!(["tenant", "app", "process", "release"].map(label), ["store", "shop", "web", "v1"]);
        let page = get(&format!("/metrics?instance={}", label("__param_instance")));
        assert_eq!(page, format!("shop_slot{{token=\"\"}} {}\n", label("slot")));
    }

    server.ok("--tenant store network api revoke shop");
    wait_for_text("403 Forbidden", || get("/metrics"));
}

/// The bodies that the collector has received at a path, in hex digits.
fn received(server: &Host, name: &str) -> String {
    let read = format!("\"$NODECTL\" --tenant ops exec collector -- cat /tmp/{name}");
    server.shell(&format!("{read} 2>/dev/null | od -An -v -tx1 | tr -d ' \\n'"))
}

fn check_sink(server: &Host, worker: &Host) {
    let add = "cluster log-sink add otel --otlp http://collector.ops.tenant.internal";
    assert_contains(&server.fails(&format!("{add}:8080")), "has no service on port 8080");
    assert_contains(&server.fails(&format!("--tenant store {add}")), "network allow collector --from store");
    server.ok(&format!("{add}/cgi-bin/take"));

    for host in [server, worker] {
        let header = host.page("shop.store", "/cgi-bin/parent");
        let [_, trace, span, _] = header.split('-').collect::<Vec<_>>()[..] else { panic!("{header}") };
        // The fields 1 and 2 of a span, and then its name: it has no parent.
        let encoded = format!("0a10{trace}1208{span}2a08{}", hex::encode("GET shop"));
        wait_for_text(&encoded, || received(server, "traces"));
        wait_for_text(&hex::encode(span), || received(server, "logs"));
    }

    assert_contains(&server.ok("--tenant ops logs collector"), "took /v1/logs");
    assert!(!received(server, "logs").contains(&hex::encode("took /v1/logs")));
    assert!(!server.ok("--tenant ops logs collector --access").contains("POST"));
}

fn check_receivers(server: &Host) {
    let url = "--webhook http://collector.ops.tenant.internal/cgi-bin/take/alerts";
    let refusal = server.fails(&format!("alert receiver add store/hook {url}"));
    assert_contains(&refusal, "does not allow connections from store");

    server.ok("--tenant ops network allow collector --from store");
    server.ok(&format!("alert receiver add store/hook {url}"));
    server.wait_for("alert test store/hook", "");
    assert_contains(&received(server, "alerts"), &hex::encode("this is a test"));

    server.ok("--tenant ops network revoke collector --from store");
    wait_for_text("does not allow connections from store", || server.ok("alert test store/hook || true"));

    server.ok("alert receiver add ops/hook --webhook http://collector.internal/cgi-bin/take/own");
    server.ok("alert test ops/hook");
    assert_contains(&received(server, "own"), &hex::encode("this is a test"));
}

#[test]
#[ignore = "long: just test-full"]
fn the_prometheus_example_scrapes_nodes_and_instances() {
    const PROGRAM: &str = "/usr/bin/prometheus";

    let Ok(program) = fs::read(PROGRAM) else { return crate::skipped::skipped("needs prometheus") };
    let libraries = crate::harness::text(&Command::new("ldd").arg(PROGRAM).output().unwrap().stdout);
    let libraries = libraries.split_whitespace().filter(|word| word.starts_with('/'));
    let mut files: Vec<_> = libraries.map(|path| (path[1..].to_owned(), fs::read(path).unwrap())).collect();
    files.push(("bin/prometheus".to_owned(), program));

    with_lab(move |lab| {
        let (server, _worker) = start(lab);
        busybox_with_files(&lab.path(""), "prom/prometheus:v3", &files);
        server.ok("--tenant ops image load image.tar");
        let example = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/monitoring/prometheus");
        // The image's own command.
        let command =
            "prometheus --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus";
        server.shell(&format!(
            "cp -r {example} .; echo 'command = \"exec {command}\"' >>prometheus/nodectl.toml"
        ));

        server.ok("user token add --kind metrics | \"$NODECTL\" --tenant ops secret set metrics-token");
        server.ok("--tenant ops deploy -f prometheus/nodectl.toml");
        server.ok("--tenant ops network api allow prometheus");

        let query =
            "--tenant ops exec prometheus -- wget -qO- http://127.0.0.1:9090/api/v1/query --post-data";
        server.wait_for(&format!("{query} 'query=sum(up)'"), ",\"5\"]");
        let slots = "query=sum(shop_slot{tenant=\"store\",app=\"shop\",process=\"web\",release=\"v1\"})";
        server.wait_for(&format!("{query} '{slots}'"), ",\"3\"]");
        server.wait_for(&format!("{query} 'query=count(nodectl_build_info)'"), ",\"2\"]");
    });
}
