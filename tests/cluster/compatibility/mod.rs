//! Holds this version to the stored data of every release, and to the interfaces and running nodes of the previous one.

mod data;
#[cfg(target_arch = "x86_64")]
mod floor;
mod former_defaults;
mod interfaces;
// The fixtures' images are for amd64.
#[cfg(target_arch = "x86_64")]
mod running;
mod upgrades;

use crate::harness::{Node, wait_for};
use crate::stage::SOON;
use std::fs::File;
use std::path::{Path, PathBuf};

#[derive(Clone, Copy)]
struct Release {
    version: &'static str,
    feature_level: u32,
}

const V0_1: Release = Release { version: "0.1", feature_level: 1 };
const V0_2: Release = Release { version: "0.2", feature_level: 2 };
const V0_3: Release = Release { version: "0.3", feature_level: 3 };
const V0_4: Release = Release { version: "0.4", feature_level: 4 };
const V0_5: Release = Release { version: "0.5", feature_level: 5 };
const V0_6: Release = Release { version: "0.6", feature_level: 6 };
const V0_7: Release = Release { version: "0.7", feature_level: 7 };
const V0_8: Release = Release { version: "0.8", feature_level: 8 };
const RELEASES: [Release; 8] = [V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8];
const PREVIOUS: Release = V0_8;

impl Release {
    fn fixture(self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/fixtures/release-{}/{name}", self.version))
    }

    fn unpack(self) -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        let archive = flate2::read::GzDecoder::new(File::open(self.fixture("data.tar.gz")).unwrap());
        tar::Archive::new(archive).unpack(directory.path()).unwrap();
        directory
    }
}

/// Deploys busybox httpd as the app `shop`.
fn deploy_shop(node: &Node) {
    let httpd = ["httpd", "-f", "-p", "8080", "-h", "/www"];
    let archive = crate::image::busybox(node.data.parent().unwrap(), "shop:1", &httpd);
    node.ok(&["image", "load", archive.to_str().unwrap()]);
    node.ok(&["deploy", "--image", "shop:1", "--name", "shop"]);
}

fn is_level_raised(node: &Node) -> bool {
    node.ok(&["events", "-A"]).contains("feature level raised to 9")
}

fn wait_for_new_level(node: &Node) {
    wait_for("the new feature level", SOON, || is_level_raised(node).then_some(()).ok_or_else(String::new));
}
