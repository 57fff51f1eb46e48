//! Kills a process that writes to the store, again and again: what it acknowledged is there
//! when it starts anew. 64 proposers, 1 byte to 1 MiB.

mod store_writer;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};
use store_writer::Witness;

const DIR: &str = "NODECTL_TEST_STORE_DIR";

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|n| n.parse().ok()).unwrap_or(otherwise)
}

#[test]
#[ignore = "entry point of a child process"]
fn child_process_writer() {
    store_writer::run(Path::new(&std::env::var_os(DIR).expect(DIR)), 64);
}

/// Killed when the test ends, however it ends.
struct Writer(Child);

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start(dir: &Path) -> (Writer, Receiver<String>) {
    let program = std::env::current_exe().expect("this program");
    let mut child = Command::new(program)
        .args(["--ignored", "--exact", "child_process_writer", "--nocapture", "--test-threads=1"])
        .env(DIR, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .expect("the writer starts");

    let out = child.stdout.take().expect("a pipe");
    let (lines, output_lines) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(out).lines() {
            let Ok(line) = line else { break };
            if lines.send(line).is_err() {
                break;
            }
        }
    });

    (Writer(child), output_lines)
}

/// Listens until `until`, or until the writer has nothing more to say.
fn listen(
    witness: &mut Witness,
    output_lines: &Receiver<String>,
    until: impl Fn(&Witness) -> bool,
    deadline: Instant,
) {
    while !until(witness) {
        match output_lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(line) => witness.hears(&line),
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => return,
        }
    }
}

#[test]
fn acknowledged_writes_survive_kill_9() {
    let rounds = number("NODECTL_KILL_ROUNDS", 12);
    let dir = tempfile::tempdir().expect("a folder");
    let mut witness = Witness::default();
    let mut seed = number("NODECTL_SEED", 0x2545_f491_4f6c_dd1d);
    for round in 0..rounds {
        let (mut writer, heard) = start(dir.path());
        witness.new_life();
        listen(&mut witness, &heard, |w| w.writing, Instant::now() + Duration::from_secs(60));
        assert!(witness.writing || !witness.trouble.is_empty(), "round {round}: the writer did not start");

        // On a busy machine the first write can take longer than any lifetime below.
        if round % 2 == 0 {
            let wanted = witness.acknowledged() + 3;
            let is_done = |witness: &Witness| witness.acknowledged() >= wanted || !witness.trouble.is_empty();
            listen(&mut witness, &heard, is_done, Instant::now() + Duration::from_secs(60));
        }

        // Anything from a start that wrote nothing to some thousand writes.
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;

        let lifetime = Duration::from_millis(seed % 300);
        listen(&mut witness, &heard, |_| false, Instant::now() + lifetime);
        writer.0.kill().expect("kill -9");
        writer.0.wait().expect("gone");
        listen(&mut witness, &heard, |_| false, Instant::now() + Duration::from_secs(10));
        assert!(witness.trouble.is_empty(), "round {round} (seed {seed:#x}): {:#?}", witness.trouble);
    }

    eprintln!("{rounds} kills, {} acknowledged writes, none lost", witness.acknowledged());
    assert!(witness.acknowledged() > rounds, "hardly anything was written");
}
