//! Images for tests: busybox, as `docker save` would write it.

use sha2::{Digest, Sha256};
use std::path::{Path, PathBuf};

/// A docker-save archive of busybox that runs `command`, named `name`.
pub fn busybox(dir: &Path, name: &str, command: &[&str]) -> PathBuf {
    // As process 1, httpd ignores SIGTERM, so every stop would wait out the grace period.
    let is_httpd = command.iter().any(|word| *word == "httpd" || word.contains("exec httpd"));
    busybox_with_stop_signal(dir, name, command, is_httpd.then_some("SIGKILL"))
}

pub fn busybox_with_stop_signal(dir: &Path, name: &str, command: &[&str], signal: Option<&str>) -> PathBuf {
    let config =
        serde_json::json!({ "Env": ["PATH=/bin"], "Cmd": command, "WorkingDir": "/", "StopSignal": signal });
    busybox_with_config(dir, name, &config)
}

pub fn busybox_with_config(dir: &Path, name: &str, config: &serde_json::Value) -> PathBuf {
    archive(dir, name, config, &[] as &[(&str, String)])
}

/// With further executable files, by path. The command is stopped with SIGKILL.
pub fn busybox_with_scripts(dir: &Path, name: &str, command: &[&str], scripts: &[(&str, String)]) -> PathBuf {
    let config = serde_json::json!({ "Env": ["PATH=/bin"], "Cmd": command, "StopSignal": "SIGKILL" });
    archive(dir, name, &config, scripts)
}

/// With further executable files of any content, and without a command.
pub fn busybox_with_files(dir: &Path, name: &str, files: &[(String, Vec<u8>)]) -> PathBuf {
    archive(dir, name, &serde_json::json!({ "Env": ["PATH=/bin"] }), files)
}

fn archive(
    dir: &Path,
    name: &str,
    config: &serde_json::Value,
    scripts: &[(impl AsRef<str>, impl AsRef<[u8]>)],
) -> PathBuf {
    let layer = layer(scripts);
    let config = serde_json::json!({
        "architecture": if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" },
        "os": "linux",
        "config": config,
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{}", hex::encode(Sha256::digest(&layer)))] },
    })
    .to_string();

    let config_name = format!("{}.json", hex::encode(Sha256::digest(config.as_bytes())));
    let manifest =
        serde_json::json!([{ "Config": config_name, "RepoTags": [name], "Layers": ["layer.tar"] }])
            .to_string();

    let path = dir.join("image.tar");
    let mut tar = tar::Builder::new(std::fs::File::create(&path).expect("an archive"));
    for (name, data) in [
        (config_name.as_str(), config.as_bytes()),
        ("layer.tar", layer.as_slice()),
        ("manifest.json", manifest.as_bytes()),
    ] {
        append(&mut tar, name, data, 0o644);
    }

    tar.finish().expect("the archive ends");
    path
}

fn append<W: std::io::Write>(tar: &mut tar::Builder<W>, name: &str, data: &[u8], mode: u32) {
    let mut header = tar::Header::new_gnu();
    header.set_size(data.len() as u64);
    header.set_mode(mode);
    tar.append_data(&mut header, name, data).expect("an entry");
}

fn layer(scripts: &[(impl AsRef<str>, impl AsRef<[u8]>)]) -> Vec<u8> {
    let busybox = std::fs::read(crate::busybox::busybox().expect("a busybox")).expect("readable");
    let mut tar = tar::Builder::new(Vec::new());
    append(&mut tar, "bin/busybox", &busybox, 0o755);

    for applet in [
        "sh", "httpd", "cat", "echo", "sleep", "hostname", "id", "ls", "kill", "ps", "wget", "nc", "env",
        "stty",
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        header.set_mode(0o777);
        tar.append_link(&mut header, format!("bin/{applet}"), "busybox").expect("a link");
    }

    append(&mut tar, "etc/passwd", b"root:x:0:0:root:/root:/bin/sh\napp:x:1000:1000::/:/bin/sh\n", 0o644);
    append(&mut tar, "etc/group", b"root:x:0:\napp:x:1000:\n", 0o644);
    for (dir, mode) in [("tmp/", 0o1777), ("www/", 0o755)] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_size(0);
        header.set_mode(mode);
        tar.append_data(&mut header, dir, std::io::empty()).expect("a folder");
    }

    append(
        &mut tar,
        "www/cgi-bin/who",
        b"#!/bin/sh\necho 'Content-Type: text/plain'\necho\nhostname\n",
        0o755,
    );

    // `/cgi-bin/slow?12` answers after so many seconds.
    append(
        &mut tar,
        "www/cgi-bin/slow",
        b"#!/bin/sh\nsleep $QUERY_STRING\necho 'Content-Type: text/plain'\necho\nhostname\n",
        0o755,
    );
    append(&mut tar, "www/index.html", b"hello from busybox\n", 0o644);

    for (path, script) in scripts {
        append(&mut tar, path.as_ref(), script.as_ref(), 0o755);
    }

    tar.into_inner().expect("the layer ends")
}
