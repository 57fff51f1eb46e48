//! Copies between two directories, judged by `find`, `sha256sum`, `stat` and `cmp`.

use super::{Receiver, Sender};
use nodectl_base::tree::Reserve;
use nodectl_proto::v1::volume_copy_change::Kind;
use nodectl_proto::v1::{VolumeCopyBatch, VolumeCopyChange, VolumeCopyEntry};
use prost::Message;
use rustix::fs::XattrFlags;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

const BATCH_BYTES: usize = 50_000;

struct Trees {
    directory: tempfile::TempDir,
    sender: Option<Sender>,
    receiver: Receiver,
}

impl Trees {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        for name in ["source", "copy", "other"] {
            fs::create_dir(directory.path().join(name)).unwrap();
        }
        let reserve = Reserve::of(File::open(directory.path()).unwrap()).unwrap();
        let receiver = Receiver::new(&directory.path().join("copy"), reserve).unwrap();
        Self { directory, sender: None, receiver }
    }

    fn shell(&self, tree: &str, script: &str) -> String {
        let directory = self.directory.path().join(tree);
        let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs a round, and `script` in the source after its second batch. Returns the number of bytes sent.
    fn round(&mut self, script: &str) -> usize {
        let root = File::open(self.directory.path().join("source")).unwrap();
        let mut sender = Sender::start(root, self.sender.take(), false).unwrap();
        let mut wanted_offsets = Vec::new();
        let mut sizes = Vec::new();
        let mut is_over = false;
        while !is_over {
            let batch = sender.read(wanted_offsets, BATCH_BYTES).unwrap();
            assert!(batch.encoded_len() < 2 * BATCH_BYTES);
            sizes.push(batch.encoded_len());
            is_over = batch.is_last;
            wanted_offsets = self.receiver.write(batch).unwrap();
            if sizes.len() == 2 {
                self.shell("source", script);
            }
        }
        self.sender = Some(sender);
        sizes.iter().sum()
    }

    /// Changes the source, and checks that one round makes the copy equal to it.
    fn follow(&mut self, change: &str) -> usize {
        self.shell("source", change);
        let bytes = self.round("");
        let list = "{ find . -printf '%p %y %m %U:%G %n %T@ %l\\n'; find . -type f -exec sha256sum {} +; } | LC_ALL=C sort";
        assert_eq!(self.shell("copy", list), self.shell("source", list), "after {change}");
        bytes
    }
}

#[test]
fn copy_follows_every_kind_of_change_with_or_without_the_previous_round() {
    for is_interrupted in [false, true] {
        let mut trees = Trees::new();
        trees.shell("other", "echo kept >file");
        for change in [
            "mkdir -p a/b; seq 50000 >a/file; echo 1 >a.txt; ln a.txt z; ln -s gone link; mkfifo pipe
             touch \"$(printf 'not\\377text')\"; chmod 4750 z; chmod 750 .; touch -d @1000 a z",
            "echo 2 >z; touch -d @1000 z; truncate -s 200001 a/file; ln z a/b/third",
            "echo 3 >new; mv new a.txt; truncate -s 0 a/file; truncate -s 1M a/file",
            "mv a moved; ln -s ../other a; rm pipe z; mkdir pipe",
            "rm -r a moved; mkdir a; echo 4 >a/file; echo 5 >moved",
        ] {
            trees.follow(change);
            if is_interrupted {
                trees.sender = None;
            }
        }
        assert_eq!(trees.shell("other", "cat *"), "kept\n");
    }
}

#[test]
fn only_changed_blocks_are_sent_even_after_an_interruption() {
    let mut trees = Trees::new();
    assert!(trees.follow("head -c 18000000 /dev/urandom >db") > 18_000_000);
    assert!(trees.follow("echo row | dd of=db bs=1 seek=17000000 conv=notrunc") < 40_000);

    trees.sender = None;
    assert!(trees.follow("echo row >>db") < 40_000);
}

#[test]
fn next_round_repairs_the_changes_made_during_a_round() {
    let mut trees = Trees::new();
    trees.shell("source", "echo 1 >a; seq 200000 >db; mkdir z; echo 1 >z/file");
    trees.round("echo 2 >a; seq 7 90000 >db; mv z b");
    trees.follow("");
    assert_eq!(trees.shell("copy", "cat a b/file; head -1 db"), "2\n1\n7\n");
}

#[test]
fn repeated_writes_to_one_mapped_page_are_copied() {
    const SCRIPT: &str = "import mmap, sys
file = open(sys.argv[1], 'r+b'); mapping = mmap.mmap(file.fileno(), 0)
for line in sys.stdin: mapping[0] += 1; print(flush=True)";
    if !crate::skipped::has_programs(&["python3"]) {
        return;
    }

    let mut trees = Trees::new();
    trees.follow("truncate -s 1M db");
    let mut command = Command::new("python3");
    command.args(["-c", SCRIPT]).arg(trees.directory.path().join("source/db"));
    let mut app = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = app.stdin.take().unwrap();
    let mut output = BufReader::new(app.stdout.take().unwrap());

    // A write to a page that is already dirty leaves the timestamps as they are.
    for expected in 1..=3_u8 {
        writeln!(input).unwrap();
        output.read_line(&mut String::new()).unwrap();
        trees.round("");
        assert_eq!(fs::read(trees.directory.path().join("copy/db")).unwrap()[0], expected);
    }

    drop(input);
    app.wait().unwrap();
}

#[test]
fn holes_stay_and_removed_attributes_go() {
    if !crate::skipped::has_programs(&["cmp"]) {
        return;
    }
    let mut trees = Trees::new();
    let source = trees.directory.path().join("source/disk");
    let copy = trees.directory.path().join("copy/disk");
    trees.shell("source", "truncate -s 100G disk; echo end >>disk");
    rustix::fs::setxattr(&source, "user.old", b"red", XattrFlags::empty()).unwrap();
    assert!(trees.round("") < 1000);

    rustix::fs::removexattr(&source, "user.old").unwrap();
    rustix::fs::setxattr(&source, "user.new", b"blue", XattrFlags::empty()).unwrap();
    trees.round("");

    trees.shell("copy", "cmp -i 100G disk ../source/disk; [ $(stat -c %b disk) -lt 1000 ]");
    let mut value = [0_u8; 4];
    assert!(rustix::fs::getxattr(&copy, "user.old", &mut value[..]).is_err());
    rustix::fs::getxattr(&copy, "user.new", &mut value[..]).unwrap();
    assert_eq!(&value, b"blue");
}

#[test]
fn paths_that_leave_the_copy_are_refused() {
    let mut trees = Trees::new();
    trees.shell("copy", "ln -s ../other link");
    for path in ["../other/file", "link/file"] {
        let entry = VolumeCopyEntry { path: path.into(), mode: 0o100_644, ..Default::default() };
        let changes = vec![VolumeCopyChange { kind: Some(Kind::Entry(entry)) }];
        assert!(trees.receiver.write(VolumeCopyBatch { changes, ..Default::default() }).is_err());
    }
    assert_eq!(trees.shell("other", "ls"), "");
}
