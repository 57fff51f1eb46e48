//! Images: loading from files, folders and pipes, and looking at them.

use crate::fixtures::*;
use crate::golden::Run;
use crate::node::{Node, Step};
use nodectl_proto::v1::*;
use std::io::Write;
use std::process::Stdio;
use tonic::Status;

fn stage(stage: &str) -> Step<LoadProgress> {
    Step::Send(LoadProgress { stage: stage.into(), bytes: 5, ..LoadProgress::default() })
}

fn loading() -> Vec<Step<LoadProgress>> {
    vec![stage("receiving"), stage("verifying"), stage("unpacking"), Step::Send(loaded())]
}

#[test]
fn load_uploads_the_archive_and_suggests_the_next_command() {
    let node = Node::start();
    node.scripts.load.reply(loading());
    let data: Vec<u8> = (0..1_000_003_u32).map(|n| (n / 7) as u8).collect();
    std::fs::write(node.dir.path().join("Shop App.tar.gz"), &data).expect("written");
    node.run(&["image", "load", "Shop App.tar.gz"]).matches("image-load", &[]);
    node.run(&["image", "load", "Shop App.tar.gz", "--name", "x:1", "-o", "json"])
        .matches("image-load-json", &[]);

    let requests = node.scripts.load.requests();
    assert_eq!(requests[0].name, "shop-app");
    assert!(requests[0].data == data, "the bytes arrived as they are");
    assert_eq!(requests[1].name, "x:1");
}

#[test]
fn load_reads_an_archive_from_stdin() {
    let node = Node::start();
    node.scripts.load.reply(loading());
    let mut command = node.command(&["image", "load", "-"]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    child.stdin.take().expect("piped").write_all(b"an archive").expect("written");
    let run = Run::of_child(&command, child);
    assert_eq!(run.code, Some(0), "{}", run.stderr);
    assert_eq!(node.scripts.load.only_request().data, b"an archive");
}

#[test]
fn load_packs_an_oci_layout_directory() {
    let node = Node::start();
    node.scripts.load.reply(loading());
    node.write("layout/oci-layout", "{\"imageLayoutVersion\":\"1.0.0\"}");
    node.write("layout/index.json", "{}");
    node.write("layout/blobs/sha256/aa", "blob");
    let run = node.run(&["image", "load", "layout"]);
    assert_eq!(run.code, Some(0), "{}", run.stderr);

    let data = node.scripts.load.only_request().data;
    let mut archive = tar::Archive::new(data.as_slice());
    let names: Vec<_> = archive
        .entries()
        .expect("a tar")
        .map(|entry| entry.expect("an entry").path().expect("a path").display().to_string())
        .collect();
    assert_eq!(
        names,
        ["blobs", "blobs/sha256", "blobs/sha256/aa", "index.json", "oci-layout"].map(|name| {
            // Folders may carry a slash at their end.
            names.iter().find(|n| n.trim_end_matches('/') == name).cloned().unwrap_or_default()
        })
    );
}

#[test]
fn load_reports_missing_or_invalid_archives() {
    let node = Node::start();
    node.run(&["image", "load", "missing.tar"]).matches("image-load-missing", &[]);
    node.write("site/index.html", "hi");
    node.run(&["image", "load", "site"]).matches("image-load-site", &[]);
    node.write("bad.tar", "nonsense");
    node.scripts
        .load
        .fail(Status::invalid_argument("bad.tar is not an archive of an image: it starts with \"nons\""));
    node.run(&["image", "load", "bad.tar"]).matches("image-load-bad", &[]);
    node.scripts.load.reply(vec![stage("receiving")]);
    node.run(&["image", "load", "bad.tar"]);
    node.run(&["image", "load", "bad.tar"]).matches("image-load-cut-short", &[]);
}

fn record() -> Option<ImageRecord> {
    Some(ImageRecord {
        digest: loaded_image().digest,
        size_bytes: 12_345_678,
        platform: "linux/amd64".into(),
        loaded_at_ms: minutes_ago(),
        ..Default::default()
    })
}

#[test]
fn image_ls_shows_releases_using_each_image() {
    let node = Node::start();
    let used_by = vec!["shop v3".into(), "shop v2".into()];
    let used = NamedImage { name: "shop:1.4".into(), image: record(), used_by, ..NamedImage::default() };
    let unused =
        NamedImage { name: "registry.example/base".into(), image: record(), ..NamedImage::default() };

    let digest = format!("sha256:{}", "ab12".repeat(16));
    let nameless = NamedImage {
        image: Some(ImageRecord { digest, ..ImageRecord::default() }),
        former_name: "blog:latest".into(),
        used_by: vec!["blog v1".into()],
        ..NamedImage::default()
    };
    node.scripts.images.answer(ListImagesReply { images: vec![used, unused, nameless] });
    node.run(&["image", "ls"]).matches("image-ls", &[]);
    node.run(&["image", "ls", "-o", "json"]).matches("image-ls-json", &[]);
}

#[test]
fn image_ls_shows_holder_nodes_in_a_cluster() {
    let node = Node::start();
    let holders = vec!["node-1".into(), "node-3".into()];
    let image = NamedImage {
        name: "shop:1.4".into(),
        image: record(),
        used_by: vec!["shop v3".into()],
        holders,
        ..NamedImage::default()
    };
    node.scripts.images.answer(ListImagesReply { images: vec![image] });
    node.run(&["image", "ls"]).matches("image-ls-cluster", &[]);
}

#[test]
fn load_and_gc_report_partial_results() {
    let node = Node::start();
    let notes = vec!["only node-1 holds it now".into()];
    let done = LoadProgress {
        stage: "done".into(),
        known_files: None,
        bytes: 12,
        images: vec![loaded_image()],
        notes,
    };
    node.scripts.load.reply(vec![Step::Send(done)]);
    node.write("shop.tar", "an archive");
    node.run(&["image", "load", "shop.tar"]).matches("image-load-alone", &[]);
    let missed = vec!["node node-3 is down: run `nodectl image gc` again when it is back".into()];
    node.scripts.gc.answer(GcReply { blobs: 3, layers: 1, bytes: 4_200_000, missed });
    node.run(&["image", "gc"]).matches("image-gc-missed", &[]);
}

#[test]
fn an_image_is_inspected() {
    let node = Node::start();
    node.scripts.inspect.answer(InspectReply {
        name: "shop:1.4".into(),
        image: record(),
        layers: vec![LayerInfo {
            digest: "sha256:aa".into(),
            diff_id: "sha256:bb".into(),
            size_bytes: 999,
            media_type: "application/vnd.oci.image.layer.v1.tar+gzip".into(),
        }],
        entrypoint: vec!["/app/server".into()],
        command: vec!["--greeting".into(), "hello world".into()],
        user: "app".into(),
        working_dir: "/app".into(),
        env: vec!["PATH=/usr/bin".into()],
        exposed_ports: vec!["8080/tcp".into()],
        labels: [("team".to_owned(), "web".to_owned())].into(),
        config_json: br#"{"architecture":"amd64"}"#.as_slice().into(),
        holders: vec!["node-1".into(), "node-2".into()],
    });
    node.run(&["image", "show", "shop:1.4"]).matches("image-inspect", &[]);
    node.run(&["image", "show", "shop:1.4", "-o", "json"]).matches("image-inspect-json", &[]);
}

#[test]
fn images_are_removed_and_their_space_freed() {
    let node = Node::start();
    node.scripts.remove_image.answer(RemoveImageReply {});
    node.scripts.gc.answer(GcReply { blobs: 3, layers: 1, bytes: 4_200_000, missed: vec![] });
    node.run(&["image", "rm", "shop:1.3"]).matches("image-rm", &[]);
    node.run(&["image", "rm", "shop:1.3", "-o", "json"]).matches("image-rm-json", &[]);
    node.run(&["image", "gc", "--dry-run"]).matches("image-gc-dry-run", &[]);
    node.run(&["image", "gc"]).matches("image-gc", &[]);
    node.run(&["image", "gc", "-o", "json"]).matches("image-gc-json", &[]);
    let dry: Vec<_> = node.scripts.gc.requests().iter().map(|request| request.dry_run).collect();
    assert_eq!(dry, [true, false, false]);
}
