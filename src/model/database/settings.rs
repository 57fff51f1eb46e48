//! Engine settings that follow from a member's memory limit.
//!
//! A new default must not refuse the clients or the data of an existing database, so each takes its previous setting.

const MIB: u64 = 1 << 20;

/// The largest default, and the only one before version 0.8.
const POSTGRES_CONNECTIONS_MAX: u64 = 200;
/// A session's catalog caches and page tables after some work.
const CONNECTION_MIB: u64 = 3;
/// For the supervisor and the background processes.
const POSTGRES_BASE_MIB: u64 = 32;
/// The first line of settings whose connection limit follows the memory.
const SIZED_MARK: &str = "# max_connections follows the memory\n";
/// For Valkey's code and its clients' buffers.
const VALKEY_BASE_BYTES: u64 = 6_000_000;

/// Lines of `postgresql.conf`. `previous` are those of the release that ran the same data.
pub(super) fn postgres(memory_bytes: u64, previous: Option<&str>) -> String {
    let memory_mib = memory_bytes / MIB;
    let shared_mib = memory_mib / 4;
    // Every connection may use several times this much, and the limit is enforced by killing.
    let work_mib = ((memory_mib - shared_mib) / (POSTGRES_CONNECTIONS_MAX * 2)).clamp(2, 256);

    let connections = if previous.is_some_and(|lines| !lines.starts_with(SIZED_MARK)) {
        format!("max_connections = {POSTGRES_CONNECTIONS_MAX}")
    } else {
        let fitting = (memory_mib - shared_mib).saturating_sub(POSTGRES_BASE_MIB) / CONNECTION_MIB;
        format!("{SIZED_MARK}max_connections = {}", fitting.clamp(20, POSTGRES_CONNECTIONS_MAX))
    };
    let sizes = [
        ("shared_buffers", shared_mib),
        ("effective_cache_size", memory_mib * 3 / 4),
        ("maintenance_work_mem", (memory_mib / 16).clamp(16, 2048)),
        ("work_mem", work_mib),
    ];
    let mut lines = vec![connections];
    lines.extend(sizes.map(|(name, mib)| format!("{name} = {mib}MB")));
    lines.join("\n") + "\n"
}

/// The size of `/dev/shm`, in which parallel queries and index builds keep their work.
pub(super) fn postgres_shm_bytes(memory_bytes: u64) -> u64 {
    (memory_bytes / 2).max(64 * MIB)
}

/// Valkey's `maxmemory`. While it rewrites its log, every page may be copied, and the allocator wastes some more.
/// A higher `previous` limit stays while it is within the 60 % that versions before 0.8 allowed.
pub(super) fn valkey_data_bytes(memory_bytes: u64, previous: Option<u64>) -> u64 {
    let default = memory_bytes.saturating_sub(VALKEY_BASE_BYTES) / 5 * 2;
    previous.filter(|limit| *limit <= memory_bytes / 5 * 3).map_or(default, |limit| limit.max(default))
}

/// The memory, in whole megabytes, whose default limit is at least `data_bytes`.
pub(super) fn valkey_memory_bytes(data_bytes: u64) -> u64 {
    (data_bytes.div_ceil(2) * 5 + VALKEY_BASE_BYTES).next_multiple_of(1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postgres_settings_grow_with_memory() {
        assert_eq!(
            postgres(64 * 1024 * MIB, None),
            "# max_connections follows the memory\nmax_connections = 200\nshared_buffers = 16384MB\n\
             effective_cache_size = 49152MB\nmaintenance_work_mem = 2048MB\nwork_mem = 122MB\n"
        );
        let large = postgres(4096 * MIB, None);
        for (megabytes, connections) in [(128, 20), (256, 50), (512, 111), (1000, 200)] {
            let settings = postgres(megabytes * 1_000_000, Some(&large));
            assert!(settings.contains(&format!("max_connections = {connections}\n")), "{settings}");
        }
    }

    #[test]
    fn postgres_of_an_earlier_version_keeps_its_settings() {
        let old = "max_connections = 200\nshared_buffers = 128MB\neffective_cache_size = 384MB\n\
                   maintenance_work_mem = 32MB\nwork_mem = 2MB\n";
        assert_eq!(postgres(512 * MIB, Some(old)), old);
        assert!(postgres(256 * MIB, Some(old)).starts_with("max_connections = 200\n"));
    }

    #[test]
    fn valkey_keeps_a_higher_limit_that_fits() {
        for (memory_mb, previous, expected) in [
            (256, None, 100_000_000),
            (256, Some(153_600_000), 153_600_000),
            (300, Some(153_600_000), 153_600_000),
            (506, Some(153_600_000), 200_000_000),
            (131, Some(100_000_000), 50_000_000),
        ] {
            assert_eq!(valkey_data_bytes(memory_mb * 1_000_000, previous), expected);
        }
    }
}
