//! `install.sh` against a release on a local web server.

#[path = "support/skipped.rs"]
mod skipped;

use sha2::{Digest, Sha256};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Output};

const PLATFORM: &str = if cfg!(target_arch = "x86_64") { "linux-amd64" } else { "linux-arm64" };

struct Release {
    dir: tempfile::TempDir,
    url: String,
}

impl Release {
    /// Serves a release whose binary is this shell script.
    fn with(program: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let root = dir.path().to_owned();
        std::thread::spawn(move || serve(listener, root));

        let release = Self { dir, url };
        release.publish(program);
        release
    }

    fn publish(&self, program: &str) {
        let name = format!("nodectl-9.1.0-{PLATFORM}");
        let mut tar = tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), Default::default()));
        for (path, content) in
            [("nodectl", format!("#!/bin/sh\n{program}\n")), ("man1/nodectl.1", "page".into())]
        {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o755);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(1);
            tar.append_data(&mut header, format!("{name}/{path}"), content.as_bytes()).unwrap();
        }
        let tarball = tar.into_inner().unwrap().finish().unwrap();

        let (own, other) = (hex::encode(Sha256::digest(&tarball)), "0".repeat(64));
        fs::write(
            self.path("SHA256SUMS"),
            format!("{other}  nodectl-9.1.0-darwin-arm64.tar.gz\n{own}  {name}.tar.gz\n"),
        )
        .unwrap();
        fs::write(self.path(&format!("{name}.tar.gz")), tarball).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn install(&self) -> Output {
        let mut sh = Command::new("sh");
        sh.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/install.sh"))
            .arg(&self.url)
            .arg("--prefix")
            .arg(self.path("a prefix"));
        sh.env("no_proxy", "127.0.0.1").output().unwrap()
    }

    /// Asserts that an installation fails with `reason`, and leaves the first version in place.
    fn expect_refusal(&self, reason: &str) {
        let output = self.install();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && stderr.contains(reason), "{stderr}");

        assert_eq!(fs::read_dir(self.path("a prefix/bin")).unwrap().count(), 1);
        assert!(fs::read_to_string(self.path("a prefix/bin/nodectl")).unwrap().contains("first"));
    }
}

fn serve(listener: TcpListener, root: PathBuf) {
    for mut stream in listener.incoming().flatten() {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let file = head[0].split(' ').nth(1).unwrap().trim_start_matches('/');

        let (status, body) = fs::read(root.join(file)).map_or((404, Vec::new()), |body| (200, body));
        write!(stream, "HTTP/1.0 {status} X\r\nContent-Length: {}\r\n\r\n", body.len()).unwrap();
        stream.write_all(&body).unwrap();
    }
}

#[test]
fn release_is_installed_with_its_man_pages() {
    if !skipped::has_programs(&["curl", "tar", "gzip", "awk"]) {
        return;
    }
    let release = Release::with("echo nodectl 9.1.0");
    let output = release.install();

    assert!(String::from_utf8_lossy(&output.stdout).starts_with("installed nodectl 9.1.0 as "), "{output:?}");
    assert!(release.path("a prefix/share/man/man1/nodectl.1").exists());
}

#[test]
fn bad_release_leaves_the_installed_one() {
    if !skipped::has_programs(&["curl", "tar", "gzip", "awk"]) {
        return;
    }
    let release = Release::with("echo first");
    assert!(release.install().status.success());

    release.publish("exit 1");
    release.expect_refusal("could not install and run");

    let tarball = release.path(&format!("nodectl-9.1.0-{PLATFORM}.tar.gz"));
    fs::write(&tarball, "damaged").unwrap();
    release.expect_refusal("does not match its checksum");

    fs::remove_file(&tarball).unwrap();
    release.expect_refusal("could not download");

    fs::write(release.path("SHA256SUMS"), "<html>sign in</html>").unwrap();
    release.expect_refusal("lists no tarball for linux-");
}
