//! HTTPS, trusted proxies and public TCP ports on one node, checked with curl and OpenSSL.

use crate::harness::{HTTP, Node, on_own_network, signal, text, wait_for};
use crate::image;
use crate::stage::SOON;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

/// Answers each request with its own head.
const ECHO: &str = r#"head=; while read -r line && [ ${#line} -gt 1 ]; do head="$head$line\n"; done
printf 'HTTP/1.0 200 OK\r\n\r\n%b' "$head""#;
pub const HEALTH: &str = "/.well-known/nodectl/health";

/// Whether the test can run nodes and all of `tools`; reports the test as skipped if not.
pub fn has_tools(tools: &[&str]) -> bool {
    crate::selection::can_run_nodes() && crate::skipped::has_programs(tools)
}

/// Runs a command line, split at spaces, in `dir`. Returns its output, or its errors if it fails.
pub fn tool(dir: &Path, line: &str) -> Result<String, String> {
    let mut words = line.split_whitespace();
    let output = Command::new(words.next().unwrap())
        .args(words)
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(format!("{line}: {}", text(&output.stderr)))
    }
}

pub fn curl(dir: &Path, arguments: &str) -> Result<String, String> {
    tool(dir, &format!("curl --silent --show-error --noproxy * --max-time 30 {arguments}"))
}

/// Waits until `get` returns text with `expected` in it.
pub fn wait_for_text(expected: &str, mut get: impl FnMut() -> Result<String, String>) -> String {
    wait_for(expected, SOON, || get().and_then(|got| if got.contains(expected) { Ok(got) } else { Err(got) }))
}

struct Site {
    node: Node,
    dir: tempfile::TempDir,
}

impl Site {
    fn start() -> Self {
        let site = Self { node: Node::start(), dir: tempfile::tempdir().unwrap() };
        let command = ["busybox", "nc", "-ll", "-p", "8080", "-e", "/bin/sh", "-c", ECHO];
        let archive = image::busybox_with_stop_signal(site.dir.path(), "echo:1", &command, Some("SIGKILL"));
        site.node.ok(&["image", "load", archive.to_str().unwrap()]);
        std::fs::copy(site.node.data.join("local-ca.pem"), site.dir.path().join("ca.pem")).unwrap();
        site
    }

    fn nodectl(&self, line: &str) -> Result<String, String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let output = self.node.command(&words).current_dir(self.dir.path()).output().unwrap();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    fn deploy(&self, app: &str, sections: &str) -> Result<String, String> {
        let manifest =
            format!("app = \"{app}\"\nimage = \"echo:1\"\n[process.web]\nport = 8080\n{sections}\n");
        std::fs::write(self.dir.path().join("app.toml"), manifest).unwrap();
        self.nodectl("deploy -f app.toml")
    }

    fn tool(&self, line: &str) -> String {
        tool(self.dir.path(), line).unwrap()
    }

    fn curl(&self, arguments: &str) -> Result<String, String> {
        curl(self.dir.path(), &format!("{arguments} --connect-to ::127.0.0.1:"))
    }

    fn proxy_pid(&self) -> i32 {
        let processes = self.node.processes();
        *processes.iter().find(|(_, line)| line.contains("proxy")).expect("a proxy runs").0
    }
}

fn with_site(test: fn(&mut Site)) {
    if has_tools(&["curl", "openssl"]) {
        on_own_network(move || test(&mut Site::start()));
    }
}

fn raw_request(address: &str, prefix: &str) -> Result<String, String> {
    let exchange = || {
        let mut stream = TcpStream::connect(address)?;
        let head =
            "GET / HTTP/1.1\r\nHost: shop.test\r\nX-Forwarded-Proto: https\r\nConnection: close\r\n\r\n";
        stream.write_all(format!("{prefix}{head}").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    exchange().map_err(|error| error.to_string())
}

#[test]
fn dev_serves_https_and_keeps_serving_through_restarts() {
    with_site(|site| {
        const GET: &str = "--cacert ca.pem --include https://shop.localhost:8443/";
        assert!(site.deploy("shop", "").unwrap().contains("https://shop.localhost:8443/"));
        wait_for_text("x-forwarded-proto: https", || site.curl(GET));
        assert!(site.curl(&format!("--tlsv1.3 {GET}")).unwrap().starts_with("HTTP/2 200"));
        assert!(site.curl(&format!("--tls-max 1.2 --http1.1 {GET}")).unwrap().starts_with("HTTP/1.1 200"));
        let sessions = site.tool("openssl s_client -connect 127.0.0.1:8443 -tls1_2 -reconnect");
        assert!(sessions.contains("Reused, TLSv1.2"), "{sessions}");
        if TcpListener::bind("[::1]:0").is_ok() {
            for url in [GET, "http://shop.localhost:8080/"] {
                assert!(
                    site.curl(&format!("--connect-to ::[::1]: {url}"))
                        .unwrap()
                        .contains("x-forwarded-for: ::1")
                );
            }
        }

        let proxy = site.proxy_pid();
        site.node.kill();
        assert!(site.curl(GET).unwrap().starts_with("HTTP/2 200"));
        site.node.start_again(&[]);
        assert_eq!(site.proxy_pid(), proxy);
        signal(proxy, libc::SIGKILL);
        wait_for_text("HTTP/2 200", || site.curl(GET));
    });
}

#[test]
fn uploaded_certificates_are_served_for_the_cluster_domain_and_stored_encrypted() {
    with_site(|site| {
        site.deploy("shop", "[[route]]\nhost = \"www.apps.test\"").unwrap();
        site.nodectl("ingress set --domain apps.test --domain-tls manual").unwrap();
        assert!(site.nodectl("status shop").unwrap().contains("https://shop.apps.test:8443/"));
        assert!(site.deploy("www", "").unwrap_err().contains("app shop has a route for it"));
        wait_for_text("location: https://shop.apps.test:8443/a?b", || {
            site.curl("--include http://shop.apps.test:8080/a?b")
        });

        site.tool("openssl genrsa -traditional -out rsa.key 2048");
        site.tool("openssl ecparam -genkey -name secp384r1 -out ec.key");
        for kind in ["rsa", "ec"] {
            site.tool(&format!("openssl req -x509 -key {kind}.key -out {kind}.pem -subj /CN={kind} -addext subjectAltName=DNS:*.apps.test"));
            site.nodectl(&format!("ingress cert add --cert {kind}.pem --key {kind}.key")).unwrap();
            wait_for_text("host: shop.apps.test", || {
                site.curl(&format!("--cacert {kind}.pem https://shop.apps.test:8443/"))
            });
        }
        assert!(
            site.nodectl("ingress cert add --cert rsa.pem --key ec.key")
                .unwrap_err()
                .contains("does not match")
        );
        assert_eq!(site.node.json(&["ingress", "cert", "ls"])["certificates"].as_array().unwrap().len(), 1);
        assert!(!site.nodectl("secret ls").unwrap().contains("apps.test"));
        let stored =
            |text: &str| !crate::workers::holders(&site.node.data.join("raft"), text.as_bytes()).is_empty();
        assert!(stored("BEGIN CERTIFICATE") && !stored("PRIVATE KEY"));

        site.nodectl("secret rotate-key").unwrap();
        site.node.interrupt();
        site.node.start_again(&[]);
        wait_for_text("host: shop.apps.test", || site.curl("--cacert ec.pem https://shop.apps.test:8443/"));
        site.nodectl("ingress cert rm *.apps.test").unwrap();
        wait_for_text("host: shop.apps.test", || site.curl("--cacert ca.pem https://shop.apps.test:8443/"));
    });
}

#[test]
fn only_trusted_load_balancers_may_name_the_client() {
    with_site(|site| {
        const HEADER: &str = "PROXY TCP4 192.0.2.7 127.0.0.1 5000 80\r\n";
        site.deploy("shop", "[[route]]\nhost = 'shop.test'").unwrap();
        assert!(site.nodectl("ingress set --proxy-protocol").unwrap_err().contains("needs trusted-proxies"));
        site.nodectl("ingress set --trusted-proxies 127.0.0.1 --proxy-protocol on").unwrap();
        let relayed = wait_for_text("x-forwarded-for: 192.0.2.7", || raw_request(HTTP, HEADER));
        assert!(relayed.contains("x-forwarded-proto: http\r"), "{relayed}");
        assert!(raw_request(HTTP, "").unwrap().contains("x-forwarded-proto: https"));
        assert!(
            site.curl("--haproxy-protocol --cacert ca.pem https://shop.localhost:8443/")
                .unwrap()
                .contains("GET /")
        );
        let local_name_for = |client: &str| {
            site.curl(&format!("--include --header X-Forwarded-For:{client} http://shop.localhost:8080/"))
                .unwrap()
        };
        assert!(local_name_for("192.168.0.7").starts_with("HTTP/1.1 200"));
        assert!(local_name_for("192.0.2.7").starts_with("HTTP/1.1 403"));

        site.nodectl("ingress set --trusted-proxies 192.0.2.0/24").unwrap();
        wait_for_text("x-forwarded-proto: http\r", || raw_request(HTTP, ""));
        wait_for_text("HTTP/1.1 400", || raw_request(HTTP, HEADER));
        assert!(local_name_for("192.168.0.7").starts_with("HTTP/1.1 403"));

        let health = || {
            site.curl(&format!("--cacert ca.pem --write-out %{{http_code}} https://127.0.0.1:8443{HEALTH}"))
        };
        assert_eq!(health().unwrap(), "ok\n200");
    });
}

#[test]
fn a_public_tcp_port_opens_when_it_is_free_and_closes_with_its_app() {
    with_site(|site| {
        const ADDRESS: &str = "127.0.0.1:993";

        let holder = TcpListener::bind(ADDRESS).unwrap();
        assert!(
            site.deploy("shop", "[[tcp]]\npublic_port = 993").unwrap().contains("tcp://shop.localhost:993")
        );

        wait_for_text("public port 993 is closed", || site.nodectl("status shop"));
        drop(holder);
        wait_for_text("not HTTP\r\nGET /", || raw_request(ADDRESS, "not HTTP\r\n"));
        assert!(
            site.deploy("blog", "[[tcp]]\npublic_port = 993").unwrap_err().contains("belongs to app shop")
        );

        site.deploy("shop", "").unwrap();
        wait_for("the port to be free", SOON, || {
            TcpListener::bind(ADDRESS).map_err(|error| error.to_string())
        });
    });
}

#[test]
fn a_taken_https_port_stops_the_node_only_if_it_was_chosen() {
    on_own_network(|| {
        let _holder = TcpListener::bind("127.0.0.1:8443").unwrap();
        let mut node = Node::start();
        assert_eq!(crate::harness::get("any", HEALTH).unwrap().status, 200);
        node.interrupt();
        let chosen =
            node.run(&["dev", "--https", "127.0.0.1:8443", "--data-dir", node.data.to_str().unwrap()]);
        assert!(
            !chosen.status.success() && text(&chosen.stderr).contains("127.0.0.1:8443 is in use"),
            "{chosen:?}"
        );
        assert_eq!(node.traces(), [""; 0]);
    });
}
