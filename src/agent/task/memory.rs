//! Fits a build step into the free memory, and explains an OOM kill. Pure.

use nodectl_model::resources::Bytes;

/// Left free for the node, and for apps that grow during the step.
const RESERVE_BYTES: u64 = 64_000_000;
/// Enough for a shell command, so that a crowded server still runs small steps.
const MIN_STEP_BYTES: u64 = 32_000_000;

/// The memory limit of a build step that starts while the host has `available_bytes` free.
pub(super) fn step_limit(limit_bytes: u64, available_bytes: Option<u64>) -> u64 {
    let free = available_bytes.map(|bytes| bytes.saturating_sub(RESERVE_BYTES).max(MIN_STEP_BYTES));
    limit_bytes.min(free.unwrap_or(u64::MAX))
}

/// Says whether the command or its host ran out of memory. `granted_bytes` is the limit of the container,
/// which may be below the task's `limit_bytes`.
pub(super) fn explain_kill(limit_bytes: u64, granted_bytes: u64, reached_limit: bool) -> String {
    const ADVICE: &str = "stop other work on it, or add memory";

    let (limit, granted) = (Bytes(limit_bytes), Bytes(granted_bytes));
    if !reached_limit {
        format!("the host ran out of memory before the command reached its limit of {limit}; {ADVICE}")
    } else if granted_bytes < limit_bytes {
        format!(
            "the host ran out of memory: only {granted} were free for this step (limit {limit}); {ADVICE}"
        )
    } else {
        format!("out of memory (limit {limit}); raise it with --memory")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn step_gets_its_limit_or_the_free_memory() {
        for (limit, available, expected) in [
            (400, Some(2000), 400),
            (400, Some(264), 200),
            (400, Some(10), 32),
            (16, Some(10), 16),
            (400, None, 400),
        ] {
            assert_eq!(step_limit(limit * MB, available.map(|free| free * MB)), expected * MB);
        }
    }

    #[test]
    fn higher_limit_is_advised_only_if_it_would_help() {
        assert_eq!(
            explain_kill(32 * MB, 32 * MB, true),
            "out of memory (limit 32 MB); raise it with --memory"
        );
        for (granted, reached_limit) in [(200, true), (400, false), (200, false)] {
            let message = explain_kill(400 * MB, granted * MB, reached_limit);
            assert!(message.starts_with("the host ran out") && !message.contains("--memory"), "{message}");
        }
    }
}
