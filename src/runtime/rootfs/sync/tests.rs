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
    fn start(&self, process: &str, upload: &str, files: &[(&str, &str)]) -> Vec<String> {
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
fn only_the_changes_of_an_upload_are_applied_and_no_write_is_lost() {
    // The first upload, the container's version, the second upload, the result, and the replaced version.
    const NONE: &str = "absent";
    let (local, live) = ("SQLite format 3\0local", "SQLite format 3\0live");
    for (first, written, second, result, replaced) in [
        ("one", "one", "two", "two", NONE),
        ("one", "app", "one", "app", NONE),
        ("one", "app", "two", "two", "app"),
        ("one", NONE, "one", NONE, NONE),
        ("one", NONE, "two", "two", NONE),
        ("one", "one", NONE, NONE, NONE),
        ("one", "app", NONE, "app", NONE),
        (NONE, "app", NONE, "app", NONE),
        (NONE, "app", "two", "two", "app"),
        ("SQLite format 3\0", live, local, live, NONE),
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

        volume.start("web", "2", &files(second));

        let found = (volume.read("files/dir/file"), volume.read("replaced/1/files/dir/file"));
        assert_eq!(found, (result.into(), replaced.into()), "{first}, {written}, {second}");
    }
}

#[test]
fn a_single_file_keeps_its_inode() {
    let volume = Volume::new();
    volume.start("web", "1", &[("", "one")]);
    write(&volume.path("files"), "app");
    let inode = fs::metadata(volume.path("files")).unwrap().ino();

    let notes = volume.start("web", "2", &[("", "two")]);

    assert_eq!((volume.read("files"), volume.read("replaced/1/files")), ("two".into(), "app".into()));
    assert_eq!(fs::metadata(volume.path("files")).unwrap().ino(), inode);
    assert!(notes[0].ends_with("replaced/1/files"), "{notes:?}");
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

    volume.start("web", "2", &[("dir/a", "two")]);

    assert_eq!(volume.read("files/dir/a"), "two");
    assert_eq!(["a", "b"].map(|name| fs::read_to_string(outside.join(name)).unwrap()), ["one", "one"]);
}
