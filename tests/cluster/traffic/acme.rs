//! Automatic certificates on several nodes. The CA is Pebble, on the nodes' private network.

use super::https::{HEALTH, curl, has_tools, tool, wait_for_text};
use crate::harness::wait_for;
use crate::stage::{SOON, Stage, with_nodes};
use crate::workers;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::process::{Child, Command};

pub(crate) const TOOLS: &[&str] = &["pebble", "pebble-challtestsrv", "curl", "openssl"];
const EAB_KEY: &str = "bm90LWEtcmVhbC1rZXktanVzdC1mb3ItdGhpcy10ZXN0LTAx";

/// The CA and its name server.
pub(crate) struct Pebble {
    dir: tempfile::TempDir,
    address: Ipv4Addr,
    processes: Vec<Child>,
}

impl Pebble {
    /// Moves this thread into the nodes' network and points the cluster at a new CA there. Every
    /// name resolves to `target`; the CA validates http-01 at `http_port`.
    pub fn start(stage: &Stage, target: Ipv4Addr, http_port: u16, needs_eab: bool) -> Self {
        Self::start_with_resolver(stage, target, http_port, needs_eab, "127.0.0.1:8053")
    }

    /// The CA asks the name server at `resolver` instead.
    pub fn start_with_resolver(
        stage: &Stage,
        target: Ipv4Addr,
        http_port: u16,
        needs_eab: bool,
        resolver: &str,
    ) -> Self {
        stage.inside().enter();
        let [a, b, c, _] = target.octets();
        let address = Ipv4Addr::new(a, b, c, 1);
        let mut pebble = Self { dir: tempfile::tempdir().unwrap(), address, processes: Vec::new() };
        let dir = pebble.dir.path().to_owned();
        tool(&dir, "ip link set lo up").unwrap();

        let api = rcgen::generate_simple_self_signed([address.to_string()]).unwrap();
        fs::write(dir.join("api.pem"), api.cert.pem()).unwrap();
        fs::write(dir.join("api.key"), api.signing_key.serialize_pem()).unwrap();

        let config = serde_json::json!({ "pebble": {
            "listenAddress": format!("{address}:14000"), "managementListenAddress": format!("{address}:15000"),
            "certificate": "api.pem", "privateKey": "api.key", "httpPort": http_port, "tlsPort": 443,
            "externalAccountBindingRequired": needs_eab, "externalAccountMACKeys": { "kid-1": EAB_KEY },
        }});
        fs::write(dir.join("config.json"), config.to_string()).unwrap();
        pebble.spawn(
            "pebble-challtestsrv",
            &format!("-defaultIPv4={target} -defaultIPv6= -http01= -https01= -tlsalpn01="),
        );
        pebble.spawn("pebble", &format!("-config config.json -dnsserver {resolver}"));
        wait_for("Pebble", SOON, || {
            pebble.curl(&format!("--cacert api.pem -fo root.pem https://{address}:15000/roots/0"))
        });
        pebble.configure(stage);

        pebble
    }

    fn spawn(&mut self, program: &str, arguments: &str) {
        let log = File::create(self.dir.path().join(format!("{program}.log"))).unwrap();
        let mut command = Command::new(program);
        // Turn off Pebble's random delays, nonce rejections and reuse of validations.
        command.envs([
            ("PEBBLE_VA_NOSLEEP", "1"),
            ("PEBBLE_WFE_NONCEREJECT", "0"),
            ("PEBBLE_AUTHZREUSE", "0"),
        ]);
        command
            .args(arguments.split(' '))
            .current_dir(self.dir.path())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.processes.push(command.spawn().unwrap());
    }

    fn configure(&self, stage: &Stage) {
        let directory = format!("--acme-directory=https://{}:14000/dir", self.address);
        let roots = format!("--acme-ca={}", self.dir.path().join("api.pem").display());
        stage.ok_at("node-1", &["ingress", "set", &directory, &roots, "--acme-email=ops@example.com"]);
    }

    pub fn curl(&self, arguments: &str) -> Result<String, String> {
        curl(self.dir.path(), arguments)
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("pebble.log")).unwrap()
    }

    /// The leaf that `node` presents for `host`, if it chains to this CA.
    pub fn served(&self, node: Ipv4Addr, host: &str) -> Result<String, String> {
        let verify = format!("-CAfile root.pem -verify_return_error -verify_hostname {host}");
        let session = tool(
            self.dir.path(),
            &format!("openssl s_client -connect {node}:443 -servername {host} {verify}"),
        )?;
        session.split("CERTIFICATE-----").nth(1).map(str::to_owned).ok_or(session)
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
        for process in &mut self.processes {
            let _ = (process.kill(), process.wait());
        }
    }
}

#[test]
fn a_new_leader_finishes_the_order_and_renews_without_a_restart() {
    const HOST: &str = "shop.apps.test";
    if !has_tools(TOOLS) {
        return;
    }
    with_nodes(3, |stage| {
        workers::everywhere(stage, "node-1", "shop", "count = 3");
        let (leader, mut survivors) = (stage.leader(), stage.addresses());
        survivors.remove(&leader);
        let (follower, &address) = survivors.first_key_value().unwrap();
        let pebble = Pebble::start(stage, address, 80, false);
        stage.ok_at(follower, &["ingress", "set", "--domain", "apps.test"]);
        // The leader fetches the authorization once the order is in the replicated state.
        wait_for_text("POST /authZ/", || Ok(pebble.log()));
        stage.chaos(&format!("kill {leader}"));

        let first = wait_for("the certificate", SOON, || pebble.served(address, HOST));
        for node in survivors.values() {
            wait_for_text(&first, || pebble.served(*node, HOST));
            let get =
                format!("--cacert root.pem --connect-to ::{node}: --location --include http://{HOST}/ ");
            let get = format!("--connect-to :8443:{node}:443 {get}");
            wait_for_text("HTTP/2 200", || pebble.curl(&get));
        }
        assert_eq!(pebble.log().matches("Added order").count(), 1);

        stage.ok_at(follower, &["ingress", "cert", "renew", HOST]);
        wait_for("the renewal", SOON, || {
            let served = pebble.served(address, HOST).expect("every handshake succeeds during a renewal");
            if served == first { Err("the first certificate".into()) } else { Ok(()) }
        });
    });
}

/// The nodes cannot resolve the name, as with split DNS, so only the visitor shows that it has arrived.
#[test]
fn the_first_visitor_ends_the_wait_after_failed_validations() {
    const HOST: &str = "shop.apps.test";
    if !has_tools(TOOLS) {
        return;
    }
    with_nodes(2, |stage| {
        workers::everywhere(stage, "node-1", "shop", "count = 1");
        let address = stage.addresses()["node-2"];
        let pebble = Pebble::start(stage, address, 80, false);
        let point_at = |ip: Ipv4Addr| {
            let set = format!("--data {{\"ip\":\"{ip}\"}} http://127.0.0.1:8055/set-default-ipv4");
            wait_for("the name server", SOON, || pebble.curl(&set));
        };

        point_at(pebble.address);
        stage.ok_at("node-1", &["ingress", "set", "--domain", "apps.test"]);
        wait_for_text(" min, or run", || Ok(stage.ok_at("node-1", &["ingress", "cert", "ls"])));
        point_at(address);
        wait_for("the certificate", SOON, || pebble.served(address, HOST));
    });
}

#[test]
fn why_asks_for_the_external_account_and_setting_it_gets_the_certificate() {
    const HOST: &str = "shop.apps.test";
    if !has_tools(TOOLS) {
        return;
    }
    with_nodes(3, |stage| {
        workers::everywhere(stage, "node-1", "shop", "count = 1");
        let address = stage.addresses()["node-1"];
        let pebble = Pebble::start(stage, address, 80, true);
        stage.ok_at("node-1", &["ingress", "set", "--domain", "apps.test"]);
        wait_for_text("--acme-eab-kid", || Ok(stage.ok_at("node-1", &["why", "shop"])));

        let key_file = pebble.dir.path().join("eab.key");
        fs::write(&key_file, format!("{EAB_KEY}\n")).unwrap();
        let key_option = format!("--acme-eab-key-file={}", key_file.display());
        stage.ok_at("node-1", &["ingress", "set", "--acme-eab-kid=kid-1", &key_option]);
        wait_for("the certificate", SOON, || pebble.served(address, HOST));

        let options = stage.ok_at("node-1", &["ingress", "show", "-o", "json"]);
        assert!(options.contains("/my-account/") && !options.contains(EAB_KEY), "{options}");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_worker_answers_tls_alpn_when_port_80_is_blocked() {
    const HOST: &str = "shop.example.test";
    if !has_tools(TOOLS) {
        return;
    }
    with_nodes(6, |stage| {
        let worker = workers::worker(stage);
        let address = stage.addresses()[&worker];
        let pebble = Pebble::start(stage, address, 81, false);
        let sections = format!("[[route]]\nhost = \"{HOST}\"\ntls = \"auto\"\n[[tcp]]\npublic_port = 9000");
        workers::everywhere(stage, "node-1", "shop", &sections);
        wait_for_text("is pending: http-01 validation failed", || {
            Ok(stage.ok_at("node-1", &["status", "shop"]))
        });
        wait_for("the certificate", SOON, || pebble.served(address, HOST));
        let projection = stage.socket(&worker).with_file_name("projection");
        assert!(fs::exists(&projection).unwrap());
        assert!(!workers::holders(projection.parent().unwrap(), b"PRIVATE KEY").contains(&projection));

        for node in stage.addresses().values() {
            wait_for_text("200 OK", || pebble.curl(&format!("--include http://{node}:9000/")));
        }
        stage.ok_at("node-1", &["node", "drain", &worker]);
        wait_for_text("draining\n503", || {
            pebble.curl(&format!("--write-out %{{http_code}} http://{address}{HEALTH}"))
        });
    });
}
