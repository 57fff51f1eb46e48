//! Deploys every manifest of README.md unchanged, with a stand-in under each image name.

use crate::containers::{deploy, load, set_secret};
use crate::harness::{Node, on_own_network};
use crate::postgres_image;
use nodectl_model::app::{AppSpec, Check};
use nodectl_model::manifest;
use serde_json::{Value, json};

#[test]
fn every_manifest_in_the_readme_deploys() {
    let Some(postgres) = postgres_image::archive() else { return };
    on_own_network(move || {
        let readme = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/README.md")).unwrap();
        let blocks: Vec<&str> = readme
            .split("```")
            .filter_map(|block| block.strip_prefix("toml\n"))
            .filter(|block| !block.starts_with("# nodectl-cluster.toml"))
            .collect();
        assert!(!blocks.is_empty());

        let node = Node::start();
        node.ok(&["image", "load", postgres.to_str().unwrap()]);
        for block in blocks {
            let manifest =
                manifest::parse("README.md", block).unwrap_or_else(|errors| panic!("{block}{errors:?}"));
            let image = manifest.image.as_deref().expect("the manifest names an image");
            load(&node, image, stand_in(image, &manifest.spec));
            create_config_and_secrets(&node, &manifest.spec);
            for used in &manifest.spec.network.databases {
                node.ok(&["db", "add", "postgres", used.database.as_str(), "--image", postgres_image::TAG]);
            }
            let output = deploy(&node, block).unwrap();
            assert!(!output.contains("the image's VOLUME"), "{block}{output}");

            // As in "db.internal:5432" in a comment.
            for address in block
                .split([' ', ',', '\n'])
                .filter(|word| word.starts_with(&format!("{}.internal:", manifest.app)))
            {
                assert!(output.contains(address), "{block}{output}");
            }
            node.ok(&["app", "rm", manifest.app.as_str(), "--volumes"]);
        }
    });
}

fn create_config_and_secrets(node: &Node, spec: &AppSpec) {
    for set in spec.config_sets() {
        node.ok(&["config", "set", "--set", set.as_str()]);
    }
    for process in spec.processes.values() {
        let files = process.secret_files.iter().map(|file| &file.secret);
        for secret in spec.secrets.values().chain(process.secrets.values()).chain(files) {
            set_secret(node, secret.name.as_str());
        }
    }
}

/// An image that ignores its command, listens on $PORT and passes the spec's health checks.
fn stand_in(image: &str, spec: &AppSpec) -> Value {
    let mut script = "[ $NODECTL_PROCESS = release ] && exit 0\n".to_owned();
    for process in spec.processes.values() {
        let file = match &process.health.check {
            Check::Http { path } => format!("/www{path}/index.html"),
            Check::Command { command } => format!("/stubs/{}", command[0]),
            Check::Tcp | Check::Grpc { .. } => continue,
        };
        script +=
            &format!("f={file}; busybox mkdir -p ${{f%/*}}; echo '#!/bin/sh' >$f; busybox chmod +x $f\n");
    }
    script += "exec httpd -f -p ${PORT:-8080} -h /www";

    let volumes = image.starts_with("postgres:").then(|| json!({"/var/lib/postgresql/data": {}}));
    json!({"Entrypoint": ["sh", "-c", script], "Env": ["PATH=/bin:/stubs"], "Volumes": volumes})
}
