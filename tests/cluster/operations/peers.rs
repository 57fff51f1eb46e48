//! Instances that find each other by name, and the ports of nodes that containers can reach.

use super::lab::{Host, assert_contains, wait_for_text, with_lab};
use std::fs;
use std::process::Command;

const ETCD: &str = "/usr/bin/etcd";

/// `/health` needs a quorum, so no member becomes ready unless its peers reach it before that.
const MANIFEST: &str = r#"
app = "etcd"
image = "etcd:1"

[process.member]
count = 3
port = 2379
memory = "128MB"
health = "/health"
command = ["sh", "-c", '''
for peer in $(echo $NODECTL_PEERS | busybox tr , ' '); do cluster=$cluster,$peer=http://$peer:2380; done
exec etcd --name $NODECTL_HOST --data-dir /tmp/etcd --initial-cluster ${cluster#,} \
  --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://$NODECTL_HOST:2380 \
  --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://$NODECTL_HOST:2379
''']
"#;

/// The host's etcd and its shared libraries, by their path in an image.
fn etcd_files() -> Vec<(String, Vec<u8>)> {
    let linked = crate::harness::text(&Command::new("ldd").arg(ETCD).output().expect("ldd runs").stdout);
    let libraries = linked.split_whitespace().filter_map(|word| Some((word.strip_prefix('/')?, word)));
    let files = libraries.chain([("bin/etcd", ETCD)]);
    files.map(|(inside, path)| (inside.to_owned(), fs::read(path).expect("readable"))).collect()
}

/// Runs a script in an instance, and returns all its output even if it fails.
fn run_in(host: &Host, instance: &str, script: &str) -> String {
    host.ok(&format!("exec {instance} -- {script} 2>&1 || true"))
}

#[test]
fn three_etcd_members_form_a_cluster_as_one_app() {
    with_lab(|lab| {
        if !std::path::Path::new(ETCD).exists() {
            return crate::skipped::skipped("needs etcd");
        }
        let server = lab.init("");
        let _others = [lab.join(2, &server, "--worker"), lab.join(3, &server, "--worker")];

        crate::image::busybox_with_files(&lab.path(""), "etcd:1", &etcd_files());
        server.ok("image load image.tar");
        fs::write(lab.path("app.toml"), MANIFEST).unwrap();
        server.ok("deploy -f app.toml");

        // The key is "k" and the value "value", in Base64.
        let call = |from: &str, to: &str, verb: &str, body: &str| {
            run_in(&server, from, &format!("wget -qO- --post-data '{body}' http://{to}:2379/v3/kv/{verb}"))
        };
        let put =
            || call("etcd/member.1", "2.member.etcd.internal", "put", r#"{"key":"aw==","value":"dmFsdWU="}"#);
        wait_for_text("revision", put);

        let mut members = std::collections::BTreeSet::new();
        for name in ["1.member.etcd.internal", "etcd-member-2", "3.member.etcd.default.tenant.internal"] {
            let response =
                wait_for_text("dmFsdWU=", || call("etcd/member.3", name, "range", r#"{"key":"aw=="}"#));
            let response: serde_json::Value = serde_json::from_str(&response).unwrap();
            members.insert(response["header"]["member_id"].to_string());
        }
        assert_eq!(members.len(), 3, "each name leads to another member: {members:?}");
    });
}

#[test]
fn members_without_a_port_are_listed_under_their_own_addresses_and_names() {
    with_lab(|lab| {
        let server = lab.init("");
        let _worker = lab.join(2, &server, "--worker");
        server.wait_for("cluster subnet ls", "10.209.132.0/22");
        let manifest =
            "app = 'queue'\nimage = 'shop:1'\n[process.member]\ncount = 2\nunique = 'node'\nmemory = '32MB'";
        fs::write(lab.path("app.toml"), manifest).unwrap();
        server.ok("deploy -f app.toml");

        for slot in [1, 2] {
            let address = run_in(&server, &format!("queue/member.{slot}"), "busybox hostname -i");
            let look_up =
                |query: &str| run_in(&server, "queue/member.1", &format!("busybox nslookup {query}"));
            wait_for_text(&format!("Address: {address}"), || look_up("-type=a all.member.queue.internal"));
            assert_contains(&look_up(address.trim()), &format!("name = {slot}.member.queue.internal"));
        }
    });
}

#[test]
fn containers_reach_only_public_ports_at_every_address_of_a_node() {
    with_lab(|lab| {
        let server = lab.init("");
        let worker = lab.join(2, &server, "--worker --http 0.0.0.0:8000");
        server.deploy("shop", "where = { zone = 'z1' }");
        for host in [&server, &worker] {
            host.shell("busybox httpd -p 9999 -h /run >/dev/null 2>&1");
        }
        worker.shell("ip addr add 10.77.0.22/24 dev eth0");

        let get = |target: &str| {
            run_in(
                &server,
                "shop/web.1",
                &format!("wget -qO- --header 'Host: shop.localhost' http://{target}/"),
            )
        };
        for private in ["10.77.0.22:9999", "10.77.0.2:9999", "10.77.0.1:9999"] {
            wait_for_text("No route to host", || get(private));
        }
        for public in ["10.77.0.1", "10.77.0.2:8000", "10.77.0.22:8000"] {
            wait_for_text("hello from busybox", || get(public));
        }

        // The node repairs its own setting, and reports the uplink's.
        worker.shell("echo 0 > /proc/sys/net/ipv4/ip_forward");
        wait_for_text("1", || worker.shell("cat /proc/sys/net/ipv4/ip_forward"));
        worker.shell("echo 0 > /proc/sys/net/ipv4/conf/eth0/forwarding");
        assert_contains(&server.wait_for("cluster show", "container-network"), "forwarding is off for eth0");
    });
}

#[test]
fn isolation_survives_a_flush_while_no_node_process_runs() {
    with_lab(|lab| {
        let mut host = lab.init("");
        host.deploy("shop", "");
        host.shell("busybox httpd -p 9999 -h /run >/dev/null 2>&1");
        let pid = crate::inside::containers(&host.data(), "sh -c")[0];
        let container = crate::inside::Inside::of(pid);
        let reaches = |port: u16| container.connect(([10, 77, 0, 1], port).into()).is_ok();

        // The second node process must take the table over from the container's shim.
        for _ in 0..2 {
            host.shell("kill -9 $(cat d1/lock)");
            host.wait_for_exit();
            host.shell("nft flush ruleset");
            assert!(!reaches(9999) && reaches(80));
            host.page("shop", "/");

            let log = host.start("node run");
            assert!(!log.contains("isolation"), "{log}");
        }
    });
}
