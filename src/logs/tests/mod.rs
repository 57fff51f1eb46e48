//! Tests of the archive as a whole, on spool files as shims write them.

mod collection;
mod exporter;
mod refill;
mod requests;
mod retention;
mod search;
mod sinks;

use crate::{Archive, Disk, Gap, Instance, Line, NANOS_PER_MS, Query, Summary};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

/// 2027-01-15T08:00:00Z.
const NOW_MS: u64 = 1_800_000_000_000;
const MINUTE_MS: u64 = 60_000;
const EMPTY_DISK: Disk = Disk { allowed_bytes: 1 << 40 };

struct Node {
    dir: tempfile::TempDir,
    archive: Arc<Archive>,
}

/// The spool files of one container of `web`.
struct Container {
    dir: PathBuf,
    key: String,
    file: u32,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { archive: Arc::new(Archive::new(dir.path(), NOW_MS)), dir }
    }

    fn restart(&mut self) {
        self.archive = Arc::new(Archive::new(self.dir.path(), NOW_MS));
        self.archive.load(NOW_MS).unwrap();
    }

    /// The instance's id is also its release and its time of creation.
    fn start(&self, app: &str, slot: u32, instance: u64) -> Container {
        let facts = Instance { app: app.into(), release: instance, created_ms: instance };
        self.archive.set_instances([(instance, facts)].into(), NOW_MS);

        let dir = self.dir.path().join(format!("logs/{app}/web/{slot}"));
        std::fs::create_dir_all(&dir).unwrap();
        Container { dir, key: format!("{}-{instance}.1", NOW_MS + instance), file: 0 }
    }

    fn collect(&self, app: &str) {
        while self.archive.collect(app, NOW_MS).unwrap() {}
    }

    fn run(&self, query: Query) -> (Vec<Line>, Summary) {
        let mut search = self.archive.search(query, NOW_MS).unwrap();
        let (mut lines, mut summary) = (Vec::new(), None::<Summary>);
        while let Some(page) = search.step().unwrap() {
            if let Some(new) = page.summary {
                match &mut summary {
                    Some(first) => first.gaps.extend(new.gaps),
                    None => summary = Some(new),
                }
            }
            assert!(summary.is_some() || page.lines.is_empty());
            lines.extend(page.lines);
        }
        (lines, summary.unwrap())
    }

    fn texts(&self, query: Query) -> Vec<String> {
        self.run(query).0.iter().map(|line| String::from_utf8_lossy(&line.text).into_owned()).collect()
    }

    fn gaps(&self, app: &str) -> Vec<Gap> {
        self.run(all(app)).1.gaps
    }
}

impl Container {
    fn path(&self) -> PathBuf {
        self.dir.join(format!("{}.{:06}.log", self.key, self.file))
    }

    fn write_raw(&self, bytes: &[u8]) {
        std::fs::File::options()
            .append(true)
            .create(true)
            .open(self.path())
            .unwrap()
            .write_all(bytes)
            .unwrap();
    }

    /// `fields` is such as `stdout F`.
    fn write_entry(&self, at_ms: u64, fields: &str, text: &[u8]) {
        self.write_raw(&[format!("{} {fields} ", stamp(at_ms)).as_bytes(), text, b"\n"].concat());
    }

    fn write(&self, at_ms: u64, text: &str) {
        self.write_entry(at_ms, "stdout F", text.as_bytes());
    }

    /// Writes numbered lines of about 64 bytes that hardly compress.
    fn flood(&self, at_ms: u64, numbers: std::ops::Range<u64>) {
        let stamp = stamp(at_ms);
        let noise =
            |number: u64| u128::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        let lines =
            numbers.map(|n| format!("{stamp} stdout F {n} {:x}{:x}\n", noise(n), noise(n).wrapping_pow(3)));
        self.write_raw(lines.collect::<String>().as_bytes());
    }
}

fn stamp(at_ms: u64) -> String {
    format!("{:.9}", jiff::Timestamp::from_millisecond(at_ms as i64).unwrap())
}

fn nanos(at_ms: u64) -> u64 {
    at_ms * NANOS_PER_MS
}

fn all(app: &str) -> Query {
    Query { app: app.into(), ..Query::default() }
}

/// The numbers that [`Container::flood`] wrote.
fn numbers(texts: &[String]) -> Vec<u64> {
    texts.iter().map(|text| text.split(' ').next().unwrap().parse().unwrap()).collect()
}
