//! Fits a build step into the free memory, chooses a command to kill when none is left, and explains an OOM
//! kill. Pure.

use nodectl_model::resources::Bytes;

/// Left free for the node, and for apps that grow during the step.
const RESERVE_BYTES: u64 = 64_000_000;
/// Enough for a shell command, so that a crowded server still runs small steps.
const MIN_STEP_BYTES: u64 = 32_000_000;
/// Below this, the kernel evicts the code of running programs. It is less than the reserve, so that a build
/// step reaches its own limit first.
const EXHAUSTED_BYTES: u64 = RESERVE_BYTES / 2;

/// The memory limit of a build step that starts while the host has `available_bytes` free.
pub(super) fn step_limit(limit_bytes: u64, available_bytes: Option<u64>) -> u64 {
    let free = available_bytes.map(|bytes| bytes.saturating_sub(RESERVE_BYTES).max(MIN_STEP_BYTES));
    limit_bytes.min(free.unwrap_or(u64::MAX))
}

pub(super) fn is_exhausted(available_bytes: u64) -> bool {
    available_bytes < EXHAUSTED_BYTES
}

/// The command to kill on an exhausted host, given the bytes that each uses: the largest, unless it is small.
pub(super) fn choose_victim<K: Ord>(usage: impl IntoIterator<Item = (K, u64)>) -> Option<K> {
    let (bytes, command) = usage.into_iter().map(|(command, bytes)| (bytes, command)).max()?;
    (bytes > MIN_STEP_BYTES).then_some(command)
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
    fn step_at_its_limit_does_not_exhaust_the_host() {
        assert!(!is_exhausted(300 * MB - step_limit(400 * MB, Some(300 * MB))));
        assert!(is_exhausted(10 * MB));
    }

    #[test]
    fn only_the_largest_command_is_killed_and_never_a_small_one() {
        assert_eq!(choose_victim([("job", 90 * MB), ("hog", 400 * MB), ("shell", MB)]), Some("hog"));
        assert_eq!(choose_victim([("shell", MB), ("step", 32 * MB)]), None);
        assert_eq!(choose_victim::<&str>([]), None);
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
