//! On-demand certificates, with Pebble as the CA.

use super::acme::{Pebble, TOOLS};
use super::https::{has_tools, wait_for_text};
use crate::image;
use crate::stage::{Stage, with_nodes};

/// Approves the names that start with "shop".
const ASK: &str = "#!/bin/sh\ncase $QUERY_STRING in domain=shop*) s='200 OK';; *) s='404 Not Found';; esac\n\
    printf 'HTTP/1.0 %s\\r\\n\\r\\n' \"$s\"\n";
const MANIFEST: &str = "app = 'sites'\nimage = 'sites:1'\n[process.web]\nport = 8080\n[[route]]\ntls = 'on-demand'\nask = '/cgi-bin/ask'";

fn deploy(stage: &Stage) {
    let dir = tempfile::tempdir().unwrap();
    let files = [("www/cgi-bin/ask", ASK.to_owned()), ("www/page", "a customer's page".to_owned())];
    let command = ["httpd", "-f", "-p", "8080", "-h", "/www"];
    let archive = image::busybox_with_scripts(dir.path(), "sites:1", &command, &files);
    stage.ok_at("node-1", &["image", "load", archive.to_str().unwrap()]);

    let manifest = dir.path().join("nodectl.toml");
    std::fs::write(&manifest, MANIFEST).unwrap();
    stage.ok_at("node-1", &["deploy", "-f", manifest.to_str().unwrap()]);
}

#[test]
fn only_approved_names_within_the_rate_get_a_certificate_and_reach_the_app() {
    if !has_tools(TOOLS) {
        return;
    }
    with_nodes(2, |stage| {
        deploy(stage);
        let address = stage.addresses()["node-2"];
        let pebble = Pebble::start(stage, address, 80, false);
        stage.ok_at("node-1", &["ingress", "set", "--on-demand-rate=2"]);
        let get = |url: &str| {
            let ports = format!("--connect-to :8443:{address}:443 --connect-to ::{address}:");
            pebble.curl(&format!("--cacert root.pem {ports} --location {url}"))
        };

        for unknown in 0..20 {
            get(&format!("https://unknown-{unknown}.test/page")).unwrap_err();
        }
        wait_for_text("a customer's page", || get("https://shop.one.test/page"));
        wait_for_text("a customer's page", || get("http://shop.two.test/page"));
        get("https://shop.three.test/page").unwrap_err();

        assert_eq!(pebble.log().matches("Added order").count(), 2);
        let listed = stage.ok_at("node-1", &["ingress", "cert", "ls"]);
        assert!(listed.contains("shop.two.test") && !listed.contains("unknown"), "{listed}");
    });
}
