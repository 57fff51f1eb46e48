//! nginx and HAProxy in front of a node, with the files of `ingress backends` and the manual's settings.

use super::https::{curl, has_tools, tool, wait_for_text};
use crate::harness::*;
use crate::image;
use std::fs;
use std::process::{Child, Command};

const HAPROXY: &str = "defaults
  mode http
  timeout connect 5s
  timeout client 20s
  timeout server 20s
frontend web
  bind 127.0.0.1:8001
  bind 127.0.0.1:8002 ssl crt both.pem
  default_backend nodectl
";

struct Balancer(Child);

impl Drop for Balancer {
    fn drop(&mut self) {
        signal(self.0.id() as i32, libc::SIGTERM);
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "long: just test-full"]
fn balancers_report_https_drop_forged_headers_and_outlast_a_slow_app() {
    if !has_tools(&["curl", "openssl", "nginx", "haproxy"]) {
        return;
    }
    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
        let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap();
        let scripts = [
            ("www/cgi-bin/env", "#!/bin/sh\necho Content-Type: text/plain; echo; busybox env".to_owned()),
            ("www/cgi-bin/slow", "#!/bin/sh\nbusybox sleep 20".to_owned()),
        ];
        let command = ["busybox", "httpd", "-f", "-p", "8080", "-h", "/www"];
        let archive = image::busybox_with_scripts(dir, "shop", &command, &scripts);
        node.ok(&["image", "load", archive.to_str().unwrap()]);
        node.ok(&["deploy", "--image", "shop", "--name", "shop", "--port", "8080"]);
        node.ok(&["ingress", "set", "--trusted-proxies", "127.0.0.1/32"]);

        // A standalone node has no address, so it gets a public one, which the lists then lose.
        let name = node.json(&["node", "ls"])["nodes"][0]["name"].as_str().unwrap().to_owned();
        node.ok(&["node", "label", &name, "public-address=203.0.113.1"]);
        let list = |format: &str| {
            let file = dir.join(format);
            let flags = ["--once", "--public", "--port", "8080"];
            node.ok(&[&["ingress", "backends", format, file.to_str().unwrap()][..], &flags].concat());
            read(format).replace("203.0.113.1", "127.0.0.1")
        };

        tool(dir, "openssl req -x509 -newkey ed25519 -nodes -subj /CN=shop -keyout key -out certificate")
            .unwrap();
        write("both.pem", &(read("certificate") + &read("key")));
        write("haproxy.conf", &format!("{HAPROXY}{}", list("haproxy")));

        // nginx never gives up its only server, so the node is listed twice.
        let twice = |line: &str| format!("{line}\n").repeat(if line.contains("server ") { 2 } else { 1 });
        let upstream: String = list("nginx").lines().map(twice).collect();
        let manual = include_str!("../../../docs/dns.md");
        let location = manual.split("```nginx").nth(1).unwrap().split("```").next().unwrap();
        let paths =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path spool;"));
        write(
            "nginx.conf",
            &format!(
                "daemon off; pid nginx.pid; events {{}} http {{ access_log off; {}\n{upstream}\
                 server {{ listen 127.0.0.1:8003; proxy_read_timeout 1s; {location} }} }}",
                paths.concat()
            ),
        );

        let start = |program, flags: &[&str]| {
            Balancer(Command::new(program).args(flags).current_dir(dir).spawn().unwrap())
        };
        let _haproxy = start("haproxy", &["-f", "haproxy.conf"]);
        let _nginx = start("nginx", &["-p", dir.to_str().unwrap(), "-e", "stderr", "-c", "nginx.conf"]);
        let ask = |url: &str| {
            let forged = "-H X-Forwarded-Host:forged -H X-Forwarded-Proto:forged -H Forwarded:host=forged";
            curl(dir, &format!("--insecure --interface 127.0.0.9 -H Host:shop.localhost {forged} {url}"))
        };
        for (scheme, port) in [("http", 8001), ("https", 8002), ("http", 8003)] {
            let seen =
                wait_for_text("HTTP_HOST", || ask(&format!("{scheme}://127.0.0.1:{port}/cgi-bin/env")));
            assert!(seen.contains(&format!("HTTP_X_FORWARDED_PROTO={scheme}\n")), "{port}: {seen}");
            assert!(!seen.contains("forged"), "{port}: {seen}");
        }

        assert!(ask("http://127.0.0.1:8003/cgi-bin/slow").unwrap().contains("504"));
        assert!(ask("http://127.0.0.1:8003/cgi-bin/env").unwrap().contains("HTTP_HOST"));
    });
}
