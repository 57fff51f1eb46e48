//! A real S3 server: SeaweedFS, on loopback in a network of its own.

use super::*;
use std::process::{Child, Stdio};

const ENDPOINT: &str = "http://127.0.0.1:8333";
const SECRET: &str = "test-secret";

struct Server {
    process: Child,
    _home: tempfile::TempDir,
}

impl Server {
    fn start() -> Self {
        let home = tempfile::tempdir_in("/var/tmp").unwrap();
        let identity = serde_json::json!({
            "name": "test", "actions": ["Admin"], "credentials": [{ "accessKey": "test", "secretKey": SECRET }]
        });
        fs::write(home.path().join("s3.json"), serde_json::json!({ "identities": [identity] }).to_string())
            .unwrap();

        // Servers with the same ports would meet at their sockets in /tmp. The program itself may be below it.
        let script = r#"exec 9<"$(command -v "$0")"; mount -t tmpfs tmpfs /tmp; exec /proc/self/fd/9 "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", script, weed()]);
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-master.peers=none", "-master.telemetry=false"]);
        command.args(["-master.volumeSizeLimitMB=64", "-volume.max=40", "-s3", "-s3.config=s3.json"]);
        command.current_dir(home.path()).stdout(Stdio::null()).stderr(Stdio::null());
        let server = Self { process: command.spawn().unwrap(), _home: home };

        wait_until("the server listens", || std::net::TcpStream::connect("127.0.0.1:8333").is_ok());
        let mut create = Command::new("curl");
        create.args(["-sf", "--noproxy", "*", "-X", "PUT", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        create.args(["--user", &format!("test:{SECRET}"), &format!("{ENDPOINT}/bucket")]);
        wait_until("the bucket exists", || create.output().unwrap().status.success());
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The copy that `.ci/install` makes, or else the one on the search path.
fn weed() -> &'static str {
    const INSTALLED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/seaweedfs/bin/weed");
    if Path::new(INSTALLED).exists() { INSTALLED } else { "weed" }
}

fn open(url: &str, secret: &str) -> Result<Store, Error> {
    open_at(ENDPOINT, url, secret)
}

pub(super) fn client() -> reqwest::Client {
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(nodectl_base::outbound::tls::provider()));
    let tls = tls
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty());
    let client = reqwest::Client::builder()
        .no_proxy()
        .no_hickory_dns()
        .tls_backend_preconfigured(tls.with_no_client_auth());
    client.build().unwrap()
}

pub(super) fn open_at(endpoint: &str, url: &str, secret: &str) -> Result<Store, Error> {
    let settings = S3Settings {
        url: url.into(),
        endpoint: endpoint.into(),
        access_key_id: "test".into(),
        secret_access_key: secret.into(),
        ..Default::default()
    };
    Store::s3(&settings, client())
}

#[test]
fn missing_credentials_are_refused_before_any_request() {
    assert!(matches!(open("s3://bucket", ""), Err(Error::Invalid(_))));
}

#[test]
fn bucket_holds_backups_and_failures_are_told_apart() {
    if ![weed(), "restic", "curl"].into_iter().all(is_installed) || !is_isolated() {
        return;
    }
    let server = Server::start();
    let claim = |url, secret| open(url, secret).unwrap().claim("owner", false);
    assert!(matches!(claim("s3://bucket", "wrong"), Err(Error::Credentials { .. })));
    assert!(matches!(claim("s3://absent/prefix", SECRET), Err(Error::NoStore { .. })));
    assert_eq!(claim("s3://bucket/my prefix/ü/", SECRET).unwrap(), "owner");

    let store = open("s3://bucket/my prefix/ü", SECRET).unwrap();
    let fixture = Fixture { repository: repository(&store), ..Fixture::new() };
    fixture.write("replaced", noise(1, 1 << 20));
    fixture.back_up();
    fixture.write("replaced", noise(2, 10 << 20));
    let snapshot = fixture.back_up();

    assert!(fixture.repository.prune(&[], Some(Retention::default())).unwrap().freed_bytes > 1 << 20);
    assert_eq!(fixture.repository.verify().unwrap().snapshots[0].damage, None);
    assert_eq!(describe(&fixture.restore(&snapshot)), describe(&fixture.volume));
    assert_eq!(store.repositories("").unwrap(), [PATH]);
    assert_eq!(store.read_file("absent").unwrap(), None);
    store.write_file("empty", Default::default()).unwrap();
    assert_eq!(store.read_file("empty").unwrap(), Some(Default::default()));

    let target = fixture.new_directory();
    for arguments in
        [&["check", "--read-data"][..], &["restore", "latest", "--target", target.to_str().unwrap()]]
    {
        let mut restic = restic(&format!("s3:{ENDPOINT}/bucket/my prefix/ü/{PATH}"));
        run(restic.env("AWS_ACCESS_KEY_ID", "test").env("AWS_SECRET_ACCESS_KEY", SECRET).args(arguments));
    }
    assert_eq!(describe(&target.join("data")), describe(&fixture.volume));

    drop(server);
    assert!(matches!(store.probe(), Err(Error::Unreachable { .. })));
}
