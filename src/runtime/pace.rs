//! Slows down a container that floods its writable layer while a neighbour answers requests.
//!
//! The kernel's own threads write out what a container dirtied. They are in nobody's group, and most kernels interrupt
//! them for nobody: each holds a processor for a millisecond at a time. Control groups v1 don't know whose buffered
//! writes are, so the writer is held back where both kinds can: at the processor, and never below what it reserved.
//!
//! Who has a volume to write to may flood for a while, since a database must not be held in a checkpoint. Who names its
//! own `cpu_max` is left alone.

use crate::runtime::cgroup::{Place, value_of};
use crate::runtime::launch::{MountSource, Order};
use std::fs;

/// Bytes a second: more than a line of 1 Gbit/s brings, and so little that under 1 % of answers meet those threads.
const MOST: u64 = 150_000_000;
/// What who has a volume may write beyond that: twice the log after which PostgreSQL makes a checkpoint by default.
const BURST_BYTES: u64 = 2_000_000_000;

/// What is known of one container's writing.
pub(crate) struct Pace {
    written_bytes: i64,
    /// What it may write beyond [`MOST`], and how much of that is used up.
    burst_bytes: u64,
    excess_bytes: u64,
    /// In thousandths of a processor.
    cap: Option<u64>,
}

/// What was seen since the last look; processor time in thousandths of one.
#[derive(Clone, Copy)]
pub(crate) struct Seen {
    pub since_us: u64,
    pub taken: u64,
    pub reserved: u64,
    pub has_busy_neighbour: bool,
    /// Who wakes finds hardly an idle processor.
    pub is_crowded: bool,
    /// What all disks were given, in bytes a second. A container's own count leaps when it waits for an old child.
    pub disks_rate: u64,
}

impl Pace {
    /// `None` for who is left alone. Lifts what an earlier life of this node has set.
    pub(crate) fn of(order: &Order, group: &Place) -> Option<Self> {
        let mut writable = order.mounts.iter().filter(|mount| !mount.read_only);
        let has_volume = writable.any(|mount| matches!(mount.source, MountSource::Volume { .. }));
        if order.resources.cpu_max_milli.is_some() {
            return None;
        }
        let _ = group.cap_cpu(None);
        let burst_bytes = if has_volume { BURST_BYTES } else { 0 };
        Some(Self { written_bytes: written_bytes(group), burst_bytes, excess_bytes: 0, cap: None })
    }

    pub(crate) fn is_held(&self) -> bool {
        self.cap.is_some()
    }

    /// Whether a look would change nothing as long as it does not run.
    pub(crate) fn is_at_rest(&self) -> bool {
        !self.is_held() && self.excess_bytes == 0
    }

    /// Counts `more` bytes into a bucket that leaks [`MOST`]; whether that is full.
    fn exceeds_burst(&mut self, more: u64, since_us: u64) -> bool {
        let leaked = since_us.saturating_mul(MOST / 1_000_000);
        self.excess_bytes =
            self.excess_bytes.saturating_add(more).saturating_sub(leaked).min(self.burst_bytes);
        self.excess_bytes == self.burst_bytes
    }

    /// A kernel that refuses leaves things as they are.
    pub(crate) fn look(&mut self, group: &Place, seen: Seen) {
        let before = std::mem::replace(&mut self.written_bytes, written_bytes(group));
        let more = u64::try_from(self.written_bytes.saturating_sub(before)).unwrap_or(0);
        let rate = more.saturating_mul(1_000_000) / seen.since_us;
        let may_be_held = self.exceeds_burst(more, seen.since_us) || self.is_held();
        let cap = plan_cap(self.is_held(), rate, seen).filter(|_| may_be_held);
        if cap == self.cap || group.cap_cpu(cap).is_err() {
            return;
        }
        if !self.is_held() {
            tracing::info!(
                group = group.path,
                bytes_a_second = rate,
                "slowing down a container that floods the disk"
            );
        }
        self.cap = cap;
    }
}

/// With how much of a processor it would write [`MOST`]; `rate` in bytes a second.
fn plan_cap(is_held: bool, rate: u64, seen: Seen) -> Option<u64> {
    // Once it is held it writes less, and processors are idle: neither says that it has ended.
    let floods = if is_held { rate > MOST / 4 } else { rate.min(seen.disks_rate) > MOST && seen.is_crowded };
    (floods && seen.has_busy_neighbour).then(|| (seen.taken * MOST / rate).max(seen.reserved))
}

/// What its processes, and the children that they have waited for, gave to disks: proc_pid_io(5). A file that is
/// removed before it is written out does not count.
fn written_bytes(group: &Place) -> i64 {
    let of = |pid: &str| {
        let text = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
        i64::try_from(value_of(&text, "write_bytes:")?)
            .ok()?
            .checked_sub_unsigned(value_of(&text, "cancelled_write_bytes:")?)
    };
    fs::read_to_string(group.file("cpu", "cgroup.procs")).unwrap_or_default().lines().filter_map(of).sum()
}

/// What all disks were given since the host started: proc_vmstat(5), where it is in KiB.
pub(crate) fn disks_bytes() -> u64 {
    value_of(&fs::read_to_string("/proc/vmstat").unwrap_or_default(), "pgpgout").unwrap_or(0) * 1024
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flood_that_is_in_somebodys_way_is_held_and_keeps_what_it_reserved() {
        let seen = Seen {
            since_us: 1,
            taken: 600,
            reserved: 100,
            has_busy_neighbour: true,
            is_crowded: true,
            disks_rate: 3 * MOST,
        };
        let roomy = Seen { is_crowded: false, ..seen };
        assert_eq!(plan_cap(false, 3 * MOST, seen), Some(200));
        assert_eq!(plan_cap(false, 30 * MOST, seen), Some(100));
        assert_eq!(plan_cap(false, MOST, seen), None);
        assert_eq!(plan_cap(false, 3 * MOST, roomy), None);
        assert_eq!(plan_cap(true, 3 * MOST, Seen { has_busy_neighbour: false, ..seen }), None);
        assert_eq!(plan_cap(true, MOST / 2, Seen { taken: 200, ..roomy }), Some(400));
        assert_eq!(plan_cap(true, 0, seen), None);
        assert_eq!(plan_cap(false, 3 * MOST, Seen { disks_rate: 0, ..seen }), None);
    }

    #[test]
    fn a_burst_is_let_through_and_a_short_pause_earns_no_new_one() {
        let mut pace = Pace { written_bytes: 0, burst_bytes: 3 * MOST, excess_bytes: 0, cap: None };
        let held = [3, 3, 0, 3, 0, 0, 0, 3].map(|times| pace.exceeds_burst(times * MOST, 1_000_000));
        assert_eq!(held, [false, true, false, true, false, false, false, false]);
    }

    /// A shell writes, in a group of its own, and is said to have done so in a millisecond.
    #[test]
    fn the_kernel_is_told_when_a_flood_begins_and_ends() {
        use crate::runtime::cgroup::{Layout, layout};
        let group = Place {
            layout: layout().expect("control groups"),
            path: format!("/nodectl-pace-{}", std::process::id()),
        };
        let file = group.file("cpu", if group.layout == Layout::V1 { "cpu.cfs_quota_us" } else { "cpu.max" });
        if fs::create_dir(group.file("cpu", "")).is_err() || !file.exists() {
            let _ = fs::remove_dir(group.file("cpu", ""));
            return eprintln!("skipped: needs root, and control groups for processors");
        }
        // Beside this program is a disk; /tmp may be memory.
        let beside = std::env::current_exe().expect("a path").with_file_name("");
        let flood = tempfile::NamedTempFile::new_in(beside).expect("a file");
        let script = "echo $$ > $0; head -c 4000000 /dev/zero > $1; \
                      for i in $(seq 20); do head -c 1000000 /dev/zero > $1.gone; rm $1.gone; done; exec sleep 100 >&-";
        let mut writer = std::process::Command::new("sh")
            .args(["-c", script])
            .args([&group.file("cpu", "cgroup.procs"), flood.path()])
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("a shell");
        let _ = writer.stdout.take().map(std::io::read_to_string);
        let seen = Seen {
            since_us: 1000,
            taken: 600,
            reserved: 100,
            has_busy_neighbour: true,
            is_crowded: true,
            disks_rate: 3 * MOST,
        };
        let mut pace = Pace { written_bytes: 0, burst_bytes: 0, excess_bytes: 0, cap: None };
        let [held, free] = [(); 2].map(|()| {
            pace.look(&group, seen);
            fs::read_to_string(&file).unwrap_or_default()
        });
        group.destroy(std::time::Duration::from_secs(10)).and_then(|()| writer.wait()).expect("it ends");
        assert!(pace.written_bytes < 20_000_000, "what was removed at once counts: {}", pace.written_bytes);
        assert_eq!(held.split_whitespace().next(), Some("2000"));
        assert!(free.starts_with("-1") || free.starts_with("max"), "{free}");
    }
}
