//! Follows docs/production.md. A development node with its own CA stands in for the server and Let's Encrypt, a
//! directory for the bucket, and images of Debian's packages for Docker Hub's.

use crate::harness::{Node, on_own_network, text};
use crate::postgres_image;
use crate::skipped::skipped;
use std::fs;
use std::process::Command;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// A reader is slower than the next upload of WAL.
const AWAIT_UPLOAD: &str = r#"now=$(date -u +%FT%T.999Z)
for _ in $(seq 180); do
    [ "$(nodectl db show main | sed -n 's/.*restorable from .* to //p')" \> "$now" ] && break || sleep 1
done
"#;

#[test]
#[ignore = "long: just test-full"]
fn the_production_guide_works_as_written() {
    let Some(postgres) = postgres_image::archive() else { return };
    if Command::new("umoci").arg("--version").output().is_err() {
        return skipped("needs umoci");
    }
    let images = tempfile::tempdir().unwrap();
    run(Command::new(format!("{ROOT}/tests/cluster/examples/shop-images.sh")).arg(images.path()).arg("base"));

    on_own_network(move || {
        let node = Node::start();
        let home = node.data.parent().unwrap();
        node.ok(&["image", "load", postgres.to_str().unwrap()]);
        node.ok(&[
            "image",
            "load",
            images.path().join("layout").to_str().unwrap(),
            "--name",
            "debian:12-slim",
        ]);
        run(Command::new("cp").args(["-r", "--parents", "examples/shop"]).arg(home).current_dir(ROOT));

        // curl retries, because a certificate takes a moment.
        let ca = node.data.join("local-ca.pem");
        let curlrc = format!(
            "connect-to = \":443:127.0.0.1:8443\"\ncacert = {}\nretry = 6\nretry-all-errors\n",
            ca.display()
        );
        fs::write(home.join(".curlrc"), curlrc).unwrap();

        let page = fs::read_to_string(format!("{ROOT}/docs/production.md")).unwrap();
        assert!(page.contains(&fs::read_to_string(home.join("examples/shop/nodectl.toml")).unwrap()));
        let cluster_file = home.join("examples/shop/nodectl-cluster.toml");
        let database = fs::read_to_string(&cluster_file).unwrap();
        assert!(page.contains(&database));
        fs::write(cluster_file, format!("{database}image = {:?}\n", postgres_image::TAG)).unwrap();

        let page = page
            .replace("s3://acme-backups/prod --region eu-central-1", home.join("store").to_str().unwrap())
            .replace("nodectl db restore", &format!("{AWAIT_UPLOAD}nodectl db restore"));
        assert_eq!(super::page::follow(&page, &node), 3);
        assert!(node.ok(&["db", "show", "main"]).contains("; restorable from "));

        let without_key =
            "```sh\ncurl -sS -d pot https://shop.example.com/orders\n```\n```text\nwrong API key\n```";
        assert_eq!(super::page::follow(without_key, &node), 1);
    });
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
}
