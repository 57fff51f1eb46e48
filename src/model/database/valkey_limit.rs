//! Protects a Valkey whose release allows more data than is safe while it rewrites its log, as those of 0.7 do.
//!
//! A new release would restart it, so the leader lowers the limit of the running server instead.

use super::activity::Memory;
use super::settings;
use crate::app::ProcessSpec;

/// The data limits of a Valkey whose release allows too much.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExcessiveLimit {
    /// The limit with which the server starts.
    initial_bytes: u64,
    /// The limit of a new database with the same memory.
    safe_bytes: u64,
}

impl ExcessiveLimit {
    /// `None` if the limit is safe, or if the process is no Valkey.
    pub fn of(process: &ProcessSpec) -> Option<Self> {
        let initial_bytes = initial_limit(process)?;
        let safe_bytes = settings::valkey_data_bytes(process.memory_bytes, None);
        (initial_bytes > safe_bytes).then_some(Self { initial_bytes, safe_bytes })
    }

    /// The limit to set now. `None` if the server has ever come near it, since it would then refuse writes that it
    /// accepts today, or if a client has set a limit of its own.
    pub fn lowered(self, memory: Memory) -> Option<u64> {
        let at_peak =
            Memory { used_bytes: memory.peak_bytes, limit_bytes: self.safe_bytes, evicts: false, ..memory };
        (memory.limit_bytes == self.initial_bytes && !at_peak.is_short(false)).then_some(self.safe_bytes)
    }

    /// The member's memory at which the limit would be safe, if the server holds more than is safe now.
    pub fn needed_memory_bytes(self, memory: Memory) -> Option<u64> {
        let is_at_risk = memory.limit_bytes == self.initial_bytes && memory.used_bytes > self.safe_bytes;
        is_at_risk.then(|| settings::valkey_memory_bytes(self.initial_bytes))
    }
}

/// The `--maxmemory` of the process's command.
pub(super) fn initial_limit(process: &ProcessSpec) -> Option<u64> {
    let words = process.command.iter().flatten();
    words.skip_while(|word| *word != "--maxmemory").nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(maxmemory: &str) -> Option<ExcessiveLimit> {
        let command = ["valkey-server", "--maxmemory", maxmemory].map(str::to_owned).to_vec();
        ExcessiveLimit::of(&ProcessSpec {
            command: Some(command),
            memory_bytes: 256_000_000,
            ..ProcessSpec::default()
        })
    }

    #[test]
    fn old_limit_is_lowered_unless_the_data_has_needed_it() {
        assert_eq!(limit("100000000"), None);

        let old = limit("153600000").unwrap();
        for (case, used_mb, peak_mb, limit_bytes, lowered, needed) in [
            ("small", 5, 20, 153_600_000, Some(100_000_000), None),
            ("lowered already", 5, 20, 100_000_000, None, None),
            ("large at times", 5, 120, 153_600_000, None, None),
            ("nearly at the safe limit", 90, 90, 153_600_000, None, None),
            ("above it", 120, 120, 153_600_000, None, Some(390_000_000)),
            ("a client's limit", 5, 20, 200_000_000, None, None),
        ] {
            let memory = Memory {
                used_bytes: used_mb * 1_000_000,
                peak_bytes: peak_mb * 1_000_000,
                limit_bytes,
                evicts: false,
            };
            assert_eq!(old.lowered(memory), lowered, "{case}");
            assert_eq!(old.needed_memory_bytes(memory), needed, "{case}");
        }
    }
}
