//! Notices when the host processes of `dev --no-isolation` write. A file event does not name its process, so the
//! kernel's counters stand in. Start at [`AppWrites::recent`].

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A change is reported up to a burst and a scan after its write.
const RECENT: Duration = Duration::from_millis(1500);
/// In the environment of each instance's shim. An app may overwrite its own environment with its title.
const MARKER: &[u8] = b"NODECTL_HOST_PROCESS=";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Writes {
    None,
    /// Perhaps only to a log or a socket. The kernel does not tell for a tmpfs, or a page that was changed before.
    Some,
    ToDisk,
}

#[derive(Default)]
pub(super) struct AppWrites {
    processes: BTreeMap<u32, Process>,
    wrote_at: Option<Instant>,
    wrote_to_disk_at: Option<Instant>,
}

#[derive(Clone, Copy, Default)]
struct Process {
    is_app: bool,
    output_bytes: u64,
    disk_bytes: u64,
}

impl AppWrites {
    /// The writes of the last moments. Call [`Self::sample`] regularly in between.
    pub fn recent(&mut self) -> Writes {
        self.sample();
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| at.elapsed() < RECENT);
        match (is_recent(self.wrote_to_disk_at), is_recent(self.wrote_at)) {
            (true, _) => Writes::ToDisk,
            (_, true) => Writes::Some,
            _ => Writes::None,
        }
    }

    pub fn sample(&mut self) {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());

        let earlier = std::mem::take(&mut self.processes);
        for pid in pids {
            let known = earlier.get(&pid).copied();
            let before =
                known.unwrap_or_else(|| Process { is_app: self.is_below_shim(pid), ..Process::default() });
            let after = if before.is_app { read_counters(pid).unwrap_or(before) } else { before };

            if after.output_bytes > before.output_bytes {
                self.wrote_at = Some(Instant::now());
            }
            if after.disk_bytes > before.disk_bytes {
                self.wrote_to_disk_at = Some(Instant::now());
            }
            self.processes.insert(pid, after);
        }
    }

    /// The shim itself does not count, because it writes the app's log.
    fn is_below_shim(&self, pid: u32) -> bool {
        let Some(parent) = field(&format!("/proc/{pid}/status"), "PPid:") else { return false };
        let has_marker = |bytes: Vec<u8>| bytes.split(|byte| *byte == 0).any(|it| it.starts_with(MARKER));
        u32::try_from(parent).is_ok_and(|parent| self.processes.get(&parent).is_some_and(|it| it.is_app))
            || fs::read(format!("/proc/{parent}/environ")).is_ok_and(has_marker)
    }
}

/// They include the children that the process has waited for.
fn read_counters(pid: u32) -> Option<Process> {
    let path = format!("/proc/{pid}/io");
    Some(Process {
        is_app: true,
        output_bytes: field(&path, "wchar:")?,
        disk_bytes: field(&path, "write_bytes:")?,
    })
}

fn field(path: &str, name: &str) -> Option<u64> {
    fs::read_to_string(path).ok()?.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok()
}
