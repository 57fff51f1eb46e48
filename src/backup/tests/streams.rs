//! A stream of changing files is as of one moment, or fails.

use super::*;
use std::io::Read;

/// Rewrites a file just before each pause.
struct Rewriter(PathBuf);

impl Writers for Rewriter {
    fn are_running(&mut self) -> bool {
        true
    }

    fn pause(&mut self, _: Duration) -> Result<Pause, String> {
        fs::write(&self.0, "at the pause").unwrap();
        Ok(Pause::Frozen { pids: Vec::new(), elapsed: Duration::ZERO })
    }

    fn resume(&mut self) -> bool {
        true
    }
}

fn contents(captured: Captured) -> Result<Vec<String>, Error> {
    let mut texts = Vec::new();
    captured.read(&mut |_, file| {
        if let Some(mut file) = file {
            let mut text = String::new();
            file.read_to_string(&mut text)?;
            texts.push(text);
        }
        Ok(())
    })?;
    Ok(texts)
}

fn volume() -> tempfile::TempDir {
    let volume = tempfile::tempdir().unwrap();
    fs::write(volume.path().join("cold"), "cold").unwrap();
    fs::write(volume.path().join("hot"), "hot").unwrap();
    volume
}

fn capture_one(volume: &Path, options: &Options, writers: &mut dyn Writers) -> Captured {
    capture(vec![File::open(volume).unwrap()], Copies::All, options, writers).unwrap().remove(0)
}

#[test]
fn stream_has_the_files_of_the_pause_whatever_happens_later() {
    let volume = volume();
    let scratch = tempfile::tempdir().unwrap();
    let options = Options {
        scratch: Some(scratch.path().to_owned()),
        reserve_bytes: 0,
        max_pause: Duration::from_secs(30),
    };

    let captured = capture_one(volume.path(), &options, &mut Rewriter(volume.path().join("hot")));
    fs::remove_file(volume.path().join("cold")).unwrap();
    fs::write(volume.path().join("hot"), "too late").unwrap();

    assert_eq!(contents(captured).unwrap(), ["cold", "at the pause"]);
}

#[test]
fn stream_without_room_for_copies_fails_only_if_a_file_changes() {
    let volume = volume();
    let captured = capture_one(volume.path(), &Options::default(), &mut NoWriters);
    assert_eq!(contents(captured).unwrap(), ["cold", "hot"]);

    let captured = capture_one(volume.path(), &Options::default(), &mut NoWriters);
    fs::write(volume.path().join("hot"), "too late").unwrap();
    assert!(contents(captured).unwrap_err().to_string().contains("too little free space"));
}

#[test]
fn stream_that_can_restart_copies_only_the_recently_written_files() {
    let volume = volume();
    let root = || File::open(volume.path()).unwrap();
    if !nodectl_base::tree::settle::stamps_mapped_writes(&root()) {
        return skipped("needs ext4, XFS or btrfs");
    }
    File::open(volume.path().join("cold")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let options = Options {
        scratch: Some(scratch.path().to_owned()),
        reserve_bytes: 0,
        max_pause: Duration::from_secs(30),
    };
    let capture_recent =
        || capture(vec![root()], Copies::Recent, &options, &mut NoWriters).unwrap().remove(0);

    let captured = capture_recent();
    fs::write(volume.path().join("hot"), "too late").unwrap();
    assert_eq!(contents(captured).unwrap(), ["cold", "hot"]);

    let captured = capture_recent();
    fs::write(volume.path().join("cold"), "too late").unwrap();
    assert!(contents(captured).unwrap_err().to_string().contains("only the recently written"));
}
