//! The files that outlast a container, and the order in which disk pressure takes them.

use super::*;
use nodectl_model::app::volume::layer_files::DataPath;
use std::process::Command;

const LATER: Timestamp = Timestamp::from_unix_ms(u64::MAX);

/// Boots after a container has run `script` in its layer. Returns the files in the trash, and the entry.
fn after_boot(script: &str, origin: &Origin) -> (String, Option<LayerFiles>) {
    let root = tempfile::tempdir().unwrap();
    let shell = |script: &str| {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&root).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    shell(&format!(
        r#"write() {{ mkdir -p $(dirname $1); printf "${{3:-}}" >$1; truncate -s $2 $1; }}
           mkdir -p trash scratch/a/upper; cd scratch/a/upper; {script}"#
    ));
    std::fs::write(root.path().join("scratch/a/origin"), serde_json::json!(origin).to_string()).unwrap();

    keep_dead_layers(root.path(), &root.path().join("run"));
    let entry = LayerTrash::open(root.path()).list().pop().map(|kept| kept.layer.files);
    (shell("find trash -path '*/files/*' -type f | cut -d/ -f4- | sort | xargs").trim().to_owned(), entry)
}

#[test]
fn paused_layer_keeps_its_data_of_any_size_and_loses_its_logs() {
    let script = r"touch ../paused; write app/uploads/film 400M; write app/uploads/sent.log 1
                   write app/storage/logs/debug 100M; write app/server.log 1; write tmp/part 1; write out/a 1
                   write tmp/orders 4096 'SQLite format 3\0'; write tmp/orders-wal 1";
    let (files, entry) = after_boot(script, &Origin { disposable: vec!["/out".into()], ..Origin::default() });
    assert_eq!(files, "app/uploads/film app/uploads/sent.log tmp/orders tmp/orders-wal");
    assert!(entry.unwrap().was_paused);
}

#[test]
fn paused_layer_is_kept_and_named_even_if_nothing_looks_like_data() {
    let script =
        "touch ../paused; write app/static/avatars/1 30; write app/static/avatars/a/2 12; write tmp/log 9";
    let (files, entry) = after_boot(script, &Origin { ready_at: LATER, ..Origin::default() });
    assert_eq!(files, "app/static/avatars/1 app/static/avatars/a/2");

    let paths = vec![DataPath { path: "/app/static/avatars".into(), directory: None }];
    let expected = LayerFiles { paths, bytes: 42, is_used: true, was_paused: true, ..LayerFiles::default() };
    assert_eq!(entry, Some(expected));
}

#[test]
fn any_file_that_is_written_after_the_start_up_is_kept_without_a_warning() {
    for (path, expected) in [
        ("app/static/avatars/a", (7, 0)),
        ("app/public/assets/a", (7, 0)),
        ("etc/gitea/app.ini", (7, 0)),
        ("app/node_modules/a/b", (7, 0)),
        ("tmp/uploads/a", (0, 7)),
    ] {
        let script = format!("write {path} 7");
        let (files, entry) = after_boot(&script, &Origin::default());
        let entry = entry.unwrap();
        assert_eq!((files.as_str(), entry.paths.len()), (path, 0));
        assert_eq!((entry.other_bytes, entry.temporary_bytes), expected);

        assert_eq!(after_boot(&script, &Origin { ready_at: LATER, ..Origin::default() }).1, None);
        assert_eq!(
            after_boot(&script, &Origin { disposable: vec!["/".into()], ..Origin::default() }).1,
            None
        );
    }
}

#[test]
fn pressure_takes_temporary_then_unnamed_then_named_files_and_never_paused_ones() {
    let named =
        LayerFiles { paths: vec![DataPath { path: "/db".into(), directory: None }], ..Default::default() };
    let files = [
        LayerFiles { was_paused: true, ..named.clone() },
        named,
        LayerFiles { other_bytes: 1, ..LayerFiles::default() },
        LayerFiles { temporary_bytes: 1, ..LayerFiles::default() },
    ];
    let keep =
        |(ms, files)| Kept { instance: 1, layer: KeptLayer { kept_at: Timestamp::from_unix_ms(ms), files } };
    let layers: Vec<Kept> = (1..).zip(files).map(keep).collect();

    for (count, may_empty_trash, now_ms, expected) in [
        (4, false, 5, Some(4)),
        (3, false, 700_000, None),
        (3, true, 5, None),
        (3, true, 700_000, Some(3)),
        (2, true, 700_000, Some(2)),
        (1, true, 700_000, None),
    ] {
        let evicted = evicted(&layers[..count], may_empty_trash, Timestamp::from_unix_ms(now_ms));
        assert_eq!(evicted, Vec::from_iter(expected.map(Timestamp::from_unix_ms)), "{count} layers");
    }
}
