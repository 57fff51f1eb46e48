//! A real S3 server for tests: seaweedfs, from `PATH` or from where `.ci/install` puts it.

use crate::harness::{text, wait_for};
use crate::stage::SOON;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

pub const PORT: u16 = 8333;
pub const BUCKET: &str = "backups";
const ACCESS_KEY: &str = "tester";
const SECRET_KEY: &str = "not-a-secret";

pub struct S3 {
    server: Child,
    directory: PathBuf,
}

impl S3 {
    pub fn is_installed() -> bool {
        Command::new(program()).arg("version").output().is_ok()
    }

    /// Serves the data in `directory` on every address of the calling thread's network, which must be the
    /// test's own.
    pub fn start(directory: &Path) -> S3 {
        fs::create_dir_all(directory).unwrap();
        let identity = serde_json::json!({
            "name": "tester",
            "credentials": [{ "accessKey": ACCESS_KEY, "secretKey": SECRET_KEY }],
            "actions": ["Admin", "Read", "Write", "List"],
        });
        fs::write(directory.join("s3.json"), format!(r#"{{"identities": [{identity}]}}"#)).unwrap();
        let credentials = format!("AWS_ACCESS_KEY_ID={ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY={SECRET_KEY}\n");
        fs::write(directory.join("credentials"), credentials).unwrap();

        // Its parts talk over sockets with fixed names in /tmp, so each server needs a /tmp of its own.
        let log = File::create(directory.join("log")).unwrap();
        let server = Command::new("unshare")
            .args(["--mount", "sh", "-c", r#"mount --bind . /tmp && exec "$@""#, "sh"])
            .arg(program())
            .args(["server", "-dir=/tmp", "-ip=127.0.0.1", "-ip.bind=0.0.0.0", "-master.telemetry=false"])
            .args(["-master.volumeSizeLimitMB=256", "-volume.max=100", "-volume.port=8090"])
            .args(["-s3", "-s3.config=/tmp/s3.json"])
            .current_dir(directory)
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();

        let s3 = S3 { server, directory: directory.to_owned() };
        wait_for("the bucket", 2 * SOON, || request("GET").or_else(|_| request("PUT")));
        s3
    }

    /// For `--credentials`.
    pub fn credentials_file(&self) -> String {
        self.directory.join("credentials").to_str().unwrap().to_owned()
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

fn program() -> PathBuf {
    let installed = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/seaweedfs/bin/weed");
    if installed.exists() { installed } else { "weed".into() }
}

fn request(method: &str) -> Result<(), String> {
    let output = Command::new("curl")
        .args(["-fsS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", "-X", method])
        .args(["-u", &format!("{ACCESS_KEY}:{SECRET_KEY}"), &format!("http://127.0.0.1:{PORT}/{BUCKET}")])
        .output()
        .map_err(|error| error.to_string())?;
    if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
}
