//! Two tenants that each run a `shop`.

use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::image;
use crate::stage::SOON;

/// Appends its tenant to a file on its volume, and serves that file.
const SERVER: &str = "me=${NODECTL_TENANT:-default}; echo $me >> /data/owner; echo started in $me; \
                      trap exit TERM; httpd -f -p 8080 -h /data & wait";

fn wait_for_page(host: &str, expected: &str) {
    wait_for(host, SOON, || match get(host, "/owner") {
        Ok(page) if page.status == 200 => {
            assert_eq!(page.body_text(), expected, "{host}");
            Ok(())
        }
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn each_tenant_has_its_own_hosts_logs_data_and_metrics() {
    on_own_network(|| {
        let dir = tempfile::tempdir().expect("a folder");
        let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", SERVER]);
        let node = Node::start();
        let ok = |tenant: &str, words: &[&str]| node.ok(&[&["--tenant", tenant], words].concat());
        let deploy = |tenant: &str, route: &str| {
            let manifest = format!(
                "app = 'shop'\nimage = 'shop:1'\nroute = [{route}]\n[process.web]\nport = 8080\nmemory = '32MB'\n\
                 volumes = [{{ name = 'data', path = '/data', size = '10MB' }}]\n"
            );
            let path = dir.path().join("nodectl.toml");
            std::fs::write(&path, manifest).expect("written");
            let output = node.run(&["--tenant", tenant, "deploy", "-f", path.to_str().expect("UTF-8")]);
            let printed = text(&output.stdout) + &text(&output.stderr);
            if output.status.success() { Ok(printed) } else { Err(printed) }
        };
        node.ok(&["tenant", "add", "red"]);
        for tenant in ["default", "red"] {
            ok(tenant, &["image", "load", archive.to_str().expect("UTF-8")]);
        }

        let printed = deploy("red", "{ host = 'red.test', path = '/red' }").unwrap();
        assert!(printed.contains("http://shop.red.localhost:8080/"), "{printed}");
        let refusal = deploy("default", "{ host = 'red.test', path = '/other' }").unwrap_err();
        assert!(refusal.contains("the host red.test belongs to another tenant"), "{refusal}");
        deploy("default", "{ path = '/' }").unwrap();

        wait_for_page("shop.red.localhost", "red\n");
        wait_for_page("shop.localhost", "default\n");
        wait_for_page("unclaimed.test", "default\n");
        assert_eq!(get("red.test", "/owner").expect("a response").status, 404);
        assert!(!ok("default", &["ingress", "route", "ls"]).contains("red"));

        let metrics = node.ok(&["cluster", "metrics"]);
        for labels in [r#"{app="shop",process="web""#, r#"{tenant="red",app="shop",process="web""#] {
            for name in ["nodectl_instance_memory_bytes", "nodectl_proxy_requests_total"] {
                assert!(metrics.contains(&format!("{name}{labels}")), "{name}{labels}:\n{metrics}");
            }
        }

        // `--previous` finds logs by their directory instead of through the cluster state.
        for tenant in ["default", "red"] {
            let log = wait_for("the log", SOON, || {
                let log = ok(tenant, &["logs", "shop", "--previous"]);
                if log.contains(&format!("started in {tenant}")) { Ok(log) } else { Err(log) }
            });
            assert_eq!(log.matches("started in").count(), 1, "{log}");
        }

        let old_log = || ok("red", &["logs", "shop", "--previous"]);
        ok("red", &["app", "rm", "shop", "--volumes"]);
        assert!(old_log().contains("started in red"));
        wait_for("the volume to be deleted", SOON, || {
            let output = node.run(&["tenant", "rm", "red"]);
            if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
        });
        node.ok(&["tenant", "add", "red"]);
        assert!(!old_log().contains("started in"), "a new tenant must not read the old one's logs");
    });
}
