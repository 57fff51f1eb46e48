//! Keeps a writer from flapping when its own stop frees the space. Pure.

use nodectl_model::backoff::Backoff;
use nodectl_model::ids::InstanceId;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const HOLD_MIN: Backoff = Backoff::from_secs(1, 300);
/// An instance that is held again within this time after its last hold has ended is repeating itself.
const REPEAT_WINDOW: Duration = Duration::from_secs(600);
/// A new container cures a leak, so an app that works for this long with each one is not slowed down.
const REPLACEMENT_WINDOW: Duration = Duration::from_secs(60);

/// The recent holds of each instance: their number in a row, and the earliest end of the last one.
#[derive(Default)]
pub(super) struct Repeats(BTreeMap<InstanceId, (u32, Instant)>);

impl Repeats {
    /// Notes a hold. It lasts for a minimum time, which counts from now: a hold that waits for somebody to free
    /// the disk has usually served it by then.
    pub fn note(&mut self, instance: InstanceId, is_replacement: bool, now: Instant) {
        self.0.retain(|_, (_, until)| now.saturating_duration_since(*until) < REPEAT_WINDOW);
        let window = if is_replacement { REPLACEMENT_WINDOW } else { REPEAT_WINDOW };
        let last = self.0.get(&instance).filter(|(_, until)| now.saturating_duration_since(*until) < window);
        let earlier = last.map_or(0, |(count, _)| *count);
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
        let held_seconds = |is_replacement| {
            let instance = InstanceId(1);
            let mut repeats = Repeats::default();
            let mut now = Instant::now();
            [0, 5, 5, 60, 600].map(|running_seconds| {
                now += Duration::from_secs(running_seconds);
                repeats.note(instance, is_replacement, now);
                let held_at = now;
                while !repeats.may_resume(instance, now) {
                    now += Duration::from_secs(1);
                }
                (now - held_at).as_secs()
            })
        };
        assert_eq!(held_seconds(false), [1, 2, 4, 8, 1]);
        assert_eq!(held_seconds(true), [1, 2, 4, 1, 1]);
    }
}
