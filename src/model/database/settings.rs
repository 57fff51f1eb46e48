//! Engine settings that follow from a member's memory limit.

const MIB: u64 = 1 << 20;

/// The same at every size, because a standby refuses to run with fewer than its primary.
const POSTGRES_CONNECTIONS: u64 = 200;

/// Lines of `postgresql.conf`.
pub(super) fn postgres(memory_bytes: u64) -> String {
    let memory_mib = memory_bytes / MIB;
    let shared_mib = memory_mib / 4;
    // Every connection may use several times this much, and the limit is enforced by killing.
    let work_mib = ((memory_mib - shared_mib) / (POSTGRES_CONNECTIONS * 2)).clamp(2, 256);

    let sizes = [
        ("shared_buffers", shared_mib),
        ("effective_cache_size", memory_mib * 3 / 4),
        ("maintenance_work_mem", (memory_mib / 16).clamp(16, 2048)),
        ("work_mem", work_mib),
    ];
    let mut lines = vec![format!("max_connections = {POSTGRES_CONNECTIONS}")];
    lines.extend(sizes.map(|(name, mib)| format!("{name} = {mib}MB")));
    lines.join("\n") + "\n"
}

/// The size of `/dev/shm`, in which parallel queries and index builds keep their work.
pub(super) fn postgres_shm_bytes(memory_bytes: u64) -> u64 {
    (memory_bytes / 2).max(64 * MIB)
}

/// Valkey's `maxmemory`. The rest is for the pages that are copied while it rewrites its log.
pub(super) fn valkey_data_bytes(memory_bytes: u64) -> u64 {
    memory_bytes / 5 * 3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postgres_settings_grow_with_memory_except_for_connections() {
        assert_eq!(
            postgres(512 * MIB),
            "max_connections = 200\nshared_buffers = 128MB\neffective_cache_size = 384MB\n\
             maintenance_work_mem = 32MB\nwork_mem = 2MB\n"
        );
        assert_eq!(
            postgres(64 * 1024 * MIB),
            "max_connections = 200\nshared_buffers = 16384MB\neffective_cache_size = 49152MB\n\
             maintenance_work_mem = 2048MB\nwork_mem = 122MB\n"
        );
    }
}
