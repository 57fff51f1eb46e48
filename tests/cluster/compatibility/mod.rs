//! Holds this version to the interfaces and the stored data of version 0.1.0.

mod data;
mod interfaces;
mod upgrades;

use std::path::{Path, PathBuf};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/release-0.1").join(name)
}

/// Deploys busybox httpd as the app `shop`.
fn deploy_shop(node: &crate::harness::Node) {
    let httpd = ["httpd", "-f", "-p", "8080", "-h", "/www"];
    let archive = crate::image::busybox(node.data.parent().unwrap(), "shop:1", &httpd);
    node.ok(&["image", "load", archive.to_str().unwrap()]);
    node.ok(&["deploy", "--image", "shop:1", "--name", "shop"]);
}
