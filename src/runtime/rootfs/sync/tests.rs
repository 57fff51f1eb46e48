//! Uploads that are applied to a volume in which containers have written.

use super::*;

struct Volume(tempfile::TempDir);

impl Volume {
    fn new() -> Self {
        let volume = Self(tempfile::tempdir().unwrap());
        fs::create_dir(volume.path("")).unwrap();
        volume
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("volume").join(name)
    }

    /// Starts `process` with the upload of that name. A file without a name is the upload itself.
    fn start(&self, process: &str, upload: &str, files: &[(&str, &str)]) -> Vec<PathBuf> {
        let upload = self.0.path().join(upload);
        for (name, text) in files {
            write(&upload.join(name).components().collect::<PathBuf>(), text);
        }
        apply(&Upload::open(&upload).unwrap(), &File::open(self.path("")).unwrap().into(), process, None)
            .unwrap()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_else(|_| "absent".into())
    }
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

#[test]
fn an_upload_replaces_no_write_and_its_revert_leaves_the_files_as_they_were() {
    // The first upload, the container's version, the second upload, the result, and the number of conflicts.
    const NONE: &str = "absent";
    for (first, written, second, result, conflicts) in [
        ("one", "one", "two", "two", 0),
        ("one", "app", "one", "app", 0),
        ("one", "app", "two", "app", 1),
        ("one", "app", "app", "app", 0),
        ("one", NONE, "one", NONE, 0),
        ("one", NONE, "two", "two", 0),
        ("one", NONE, NONE, NONE, 0),
        ("one", "one", NONE, NONE, 0),
        ("one", "app", NONE, "app", 0),
        (NONE, "app", NONE, "app", 0),
        (NONE, "app", "two", "app", 1),
        (NONE, "app", "app", "app", 0),
    ] {
        let volume = Volume::new();
        let files = |text| {
            [("other", ""), ("dir/file", text)].into_iter().filter(|it| it.1 != NONE).collect::<Vec<_>>()
        };
        volume.start("web", "1", &files(first));
        match written {
            NONE => fs::remove_dir_all(volume.path("files/dir")).unwrap(),
            text => write(&volume.path("files/dir/file"), text),
        }

        let case = format!("{first}, {written}, {second}");
        for _ in 0..2 {
            assert_eq!(volume.start("web", "2", &files(second)).len(), conflicts, "{case}");
            assert_eq!(volume.read("files/dir/file"), result, "{case}");

            assert!(volume.start("web", "1", &[]).is_empty(), "{case}");
            assert_eq!(volume.read("files/dir/file"), written, "{case}, reverted");
        }
    }
}

#[test]
fn a_change_of_mode_keeps_the_written_content() {
    let volume = Volume::new();
    volume.start("web", "1", &[("a", "one")]);
    write(&volume.path("files/a"), "app");
    let source = volume.0.path().join("2/a");
    write(&source, "one");
    fs::set_permissions(source, fs::Permissions::from_mode(0o755)).unwrap();

    assert!(volume.start("web", "2", &[]).is_empty());

    assert_eq!(volume.read("files/a"), "app");
    assert_eq!(fs::metadata(volume.path("files/a")).unwrap().mode() & 0o777, 0o755);
}

#[test]
fn a_conflict_lasts_until_the_file_is_deleted_or_both_sides_agree() {
    let volume = Volume::new();
    volume.start("web", "1", &[("a", "one"), ("b", "one")]);
    write(&volume.path("files/a"), "app");
    write(&volume.path("files/b"), "app");
    assert_eq!(volume.start("web", "2", &[("a", "two"), ("b", "two")]), ["a", "b"].map(PathBuf::from));

    fs::remove_file(volume.path("files/a")).unwrap();
    assert_eq!(volume.start("web", "2", &[]), [PathBuf::from("b")]);
    assert_eq!(volume.read("files/a"), "two");

    assert!(volume.start("web", "3", &[("b", "app")]).is_empty());
    assert!(volume.start("web", "4", &[("b", "four")]).is_empty());
    assert_eq!(volume.read("files/b"), "four");
}

#[test]
fn a_directory_with_written_files_is_not_replaced_by_a_file() {
    let volume = Volume::new();
    volume.start("web", "1", &[("dir/a", "one")]);
    write(&volume.path("files/dir/b"), "app");

    assert_eq!(volume.start("web", "2", &[("dir", "two")]), [PathBuf::from("dir")]);
    assert!(volume.start("web", "1", &[]).is_empty());
    assert_eq!(["files/dir/a", "files/dir/b"].map(|name| volume.read(name)), ["one", "app"]);
}

#[test]
fn a_database_with_a_journal_counts_as_changed() {
    let volume = Volume::new();
    volume.start("web", "1", &[("a.db", "SQLite format 3\0one")]);
    write(&volume.path("files/a.db-wal"), "app");

    volume.start("web", "2", &[("a.db", "SQLite format 3\0two"), ("a.db-wal", "two")]);

    assert_eq!(
        ["files/a.db", "files/a.db-wal"].map(|name| volume.read(name)),
        ["SQLite format 3\0one", "app"]
    );
}

#[test]
fn the_revert_of_an_interrupted_upload_undoes_its_writes() {
    let volume = Volume::new();
    volume.start("web", "1", &[("a", "one")]);

    // The run ends after its writes, and before it stores the result.
    let upload = volume.0.path().join("2");
    write(&upload.join("b"), "two");
    let directory = OwnedFd::from(File::open(volume.path("")).unwrap());
    let run = Run { volume: &directory, upload: &upload };
    run.merge(&mut run.read_state().unwrap(), list(&upload).unwrap(), false).unwrap();
    assert_eq!(["files/a", "files/b"].map(|name| volume.read(name)), ["absent", "two"]);

    assert!(volume.start("web", "1", &[]).is_empty());
    assert_eq!(["files/a", "files/b"].map(|name| volume.read(name)), ["one", "absent"]);
}

#[test]
fn imported_files_are_mounted_even_if_they_have_the_names_of_the_layout() {
    let volume = Volume::new();
    let imported = ["users", "state.json", "files/a"];
    imported.iter().for_each(|name| write(&volume.path(name), "imported"));

    for _ in 0..2 {
        volume.start("web", "1", &[("users", "one"), ("code", "one")]);
        assert_eq!(imported.map(|name| volume.read(&format!("files/{name}"))), ["imported"; 3]);
        assert_eq!(volume.read("files/code"), "one");
    }
}

#[test]
fn an_imported_single_file_is_mounted() {
    let volume = Volume::new();
    write(&volume.path("users.json"), "imported");
    volume.start("web", "1", &[("", "one")]);
    assert_eq!(volume.read("files"), "imported");
}

#[test]
fn the_state_of_version_0_4_is_read() {
    let volume = Volume::new();
    write(&volume.path("files"), "one");
    let hash = blake3::hash(b"one");
    let state =
        format!(r#"{{"uploads":{{"web":"/1"}},"entries":{{"66696c6573":{{"File":["{hash}",420]}}}}}}"#);
    write(&volume.path("state.json"), &state);

    assert!(volume.start("web", "2", &[("", "two")]).is_empty());
    assert_eq!(volume.read("files"), "two");
}

#[test]
fn an_interrupted_write_of_a_single_file_is_finished_or_reverted() {
    // The content after the interruption, the next upload, the result, and the number of conflicts.
    for (left, next, result, conflicts) in [
        ("", "2", "two", 0),
        ("tw", "2", "two", 0),
        ("t\0\0", "2", "two", 0),
        ("one", "2", "two", 0),
        ("tw", "1", "one", 0),
        ("app", "2", "app", 1),
        ("two, app", "2", "two, app", 1),
    ] {
        let volume = Volume::new();
        volume.start("web", "1", &[("", "one")]);

        let upload = volume.0.path().join("2");
        write(&upload, "two");
        let directory = OwnedFd::from(File::open(volume.path("")).unwrap());
        let run = Run { volume: &directory, upload: &upload };
        run.merge(&mut run.read_state().unwrap(), list(&upload).unwrap(), false).unwrap();
        write(&volume.path("staged"), "two");
        write(&volume.path("files"), left);

        assert_eq!(volume.start("web", next, &[]).len(), conflicts, "{left:?}, {next}");
        assert_eq!(volume.read("files"), result, "{left:?}, {next}");
    }
}

#[test]
fn a_single_file_keeps_its_inode() {
    let volume = Volume::new();
    volume.start("web", "1", &[("", "one")]);
    let inode = fs::metadata(volume.path("files")).unwrap().ino();

    volume.start("web", "2", &[("", "two")]);

    assert_eq!(volume.read("files"), "two");
    assert_eq!(fs::metadata(volume.path("files")).unwrap().ino(), inode);
}

#[test]
fn a_restart_does_not_undo_the_deploy_of_another_process_but_a_rollback_does() {
    let volume = Volume::new();
    volume.start("web", "1", &[("a", "one")]);
    volume.start("worker", "1", &[]);
    volume.start("web", "2", &[("a", "two")]);

    volume.start("worker", "1", &[]);
    assert_eq!(volume.read("files/a"), "two");

    volume.start("web", "1", &[]);
    assert_eq!(volume.read("files/a"), "one");
}

#[test]
fn a_link_in_place_of_a_directory_is_not_followed() {
    let volume = Volume::new();
    volume.start("web", "1", &[("dir/a", "one"), ("dir/b", "one")]);
    let outside = volume.0.path().join("outside");
    fs::rename(volume.path("files/dir"), &outside).unwrap();
    symlink(&outside, volume.path("files/dir")).unwrap();

    let conflicts = volume.start("web", "2", &[("dir/a", "two")]);

    assert_eq!(conflicts, [PathBuf::from("dir/a")]);
    assert_eq!(["a", "b"].map(|name| fs::read_to_string(outside.join(name)).unwrap()), ["one", "one"]);
}
