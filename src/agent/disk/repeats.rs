//! Keeps a writer from flapping when its own stop frees the space. Pure.

use nodectl_model::backoff::Backoff;
use nodectl_model::ids::InstanceId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const HOLD_MIN: Backoff = Backoff::from_secs(1, 300);
/// An instance that is held again within this time after its last hold has ended is repeating itself.
const REPEAT_WINDOW: Duration = Duration::from_secs(60);

/// The recent holds of each instance: their number in a row, and the earliest end of the last one.
#[derive(Default)]
pub(super) struct Repeats(BTreeMap<InstanceId, (u32, Instant)>);

impl Repeats {
    /// Notes a hold. It lasts for a minimum time, which counts from now: a hold that waits for somebody to free
    /// the disk has usually served it by then.
    pub fn note(&mut self, instance: InstanceId, now: Instant) {
        self.0.retain(|_, (_, until)| now.saturating_duration_since(*until) < REPEAT_WINDOW);
        let earlier = self.0.get(&instance).map_or(0, |(count, _)| *count);
        self.0.insert(instance, (earlier.saturating_add(1), now + HOLD_MIN.delay(earlier)));
    }

    pub fn may_resume(&self, instance: InstanceId, now: Instant) -> bool {
        self.0.get(&instance).is_none_or(|(_, until)| now >= *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_holds_in_quick_succession_grow_longer() {
        let instance = InstanceId(1);
        let mut repeats = Repeats::default();
        let mut now = Instant::now();
        let held_seconds = [0, 5, 5, 5, 60].map(|running_seconds| {
            now += Duration::from_secs(running_seconds);
            repeats.note(instance, now);
            let held_at = now;
            while !repeats.may_resume(instance, now) {
                now += Duration::from_secs(1);
            }
            (now - held_at).as_secs()
        });
        assert_eq!(held_seconds, [1, 2, 4, 8, 1]);
    }
}
