//! The time that a restore names.

use crate::Fault;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::time::Timestamp;

/// The clocks of a client and the cluster may differ by a minute, and a time may stand for the end of its minute.
const AHEAD_MAX_MS: u64 = 120_000;

/// Refuses a time in the future, which would select the newest data. `u64::MAX` asks for that.
pub(crate) fn check_not_future(at_ms: Option<u64>, now: Timestamp) -> Result<(), Fault> {
    match at_ms.filter(|at_ms| (now.unix_ms + AHEAD_MAX_MS..u64::MAX).contains(at_ms)) {
        Some(at_ms) => Err(Fault::Invalid(format!("{} is in the future", format_time(at_ms, "UTC")))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_is_refused_but_not_the_newest_or_a_fast_clock() {
        let now = Timestamp::from_unix_ms(1_000_000);
        for at_ms in [None, Some(0), Some(1_060_000), Some(u64::MAX)] {
            assert_eq!(check_not_future(at_ms, now), Ok(()));
        }
        let refusal = Fault::Invalid("1970-01-01T01:00:00Z is in the future".into());
        assert_eq!(check_not_future(Some(3_600_000), now), Err(refusal));
    }
}
