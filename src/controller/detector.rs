//! Adaptive failure detector over node heartbeat times (Hayashibara et al., "The φ accrual failure
//! detector", 2004). Pure: the caller supplies times and acts on the result.
//!
//! A node's φ measures how unlikely its silence is: at 1, one in ten silences of this length is only a late
//! heartbeat; at 8, one in a hundred million. Intervals are modelled as normally distributed, with a minimum
//! deviation so that a steady network does not make the detector oversensitive. Regardless of history, a node
//! is never suspected before `least` and always after `most`.

use nodectl_model::cluster::Session;
use nodectl_model::ids::NodeId;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The expected heartbeat interval, assumed until a node has a history.
    pub interval: Duration,
    /// A shorter silence is never suspected.
    pub least: Duration,
    /// A longer silence is always suspected.
    pub most: Duration,
    /// The φ threshold for suspicion.
    pub phi: f64,
    /// The number of intervals kept per node.
    pub window: usize,
}

impl Settings {
    /// Defaults for heartbeats every `interval`: two missed and a slow third are tolerated; ten missed are
    /// not.
    pub fn for_interval(interval: Duration) -> Self {
        Self { interval, least: interval * 3, most: interval * 10, phi: 8.0, window: 100 }
    }
}

/// A change in a node's suspicion state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    Suspected { node: NodeId, silent_for: Duration },
    Trusted(NodeId),
}

/// Tracks heartbeats and suspects nodes that miss them.
#[derive(Clone, Debug)]
pub struct Detector {
    settings: Settings,
    nodes: BTreeMap<NodeId, History>,
}

#[derive(Clone, Debug, Default)]
struct History {
    last_ms: u64,
    intervals_ms: VecDeque<u64>,
    /// Sums of the stored intervals and of their squares. Integers, to avoid rounding drift.
    sum: u128,
    squares: u128,
    is_suspect: bool,
    session: Option<Session>,
}

impl Detector {
    pub fn new(settings: Settings) -> Self {
        Self { settings, nodes: BTreeMap::new() }
    }

    /// Starts watching a node, counting its silence from `at`. An existing history is kept.
    pub fn watch(&mut self, node: NodeId, at: Timestamp) {
        self.nodes.entry(node).or_insert_with(|| History { last_ms: at.unix_ms, ..History::default() });
    }

    /// Stops watching a removed node.
    pub fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// The watched nodes.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.nodes.keys().copied()
    }

    /// Records a heartbeat. A timestamp older than the latest is treated as the latest, because a delayed
    /// heartbeat adds no information.
    pub fn heartbeat(&mut self, node: NodeId, at: Timestamp) -> Option<Transition> {
        let (window, most) = (self.settings.window, self.settings.most);
        let known = self.nodes.contains_key(&node);
        let history = self.nodes.entry(node).or_default();
        let interval = at.unix_ms.saturating_sub(history.last_ms);
        // An outage is not a sample of heartbeat delay.
        if known && interval > 0 && !history.is_suspect && u128::from(interval) <= most.as_millis() {
            history.remember(interval, window);
        }
        history.last_ms = history.last_ms.max(at.unix_ms);
        std::mem::take(&mut history.is_suspect).then_some(Transition::Trusted(node))
    }

    /// Counts a new session of a watched node as a sign of life. Heartbeats from before its claim
    /// are ignored, so the node would otherwise be marked down again until the next one.
    pub fn observe_session(&mut self, node: NodeId, session: Session, at: Timestamp) {
        if let Some(history) = self.nodes.get_mut(&node)
            && history.session.replace(session) != Some(session)
        {
            history.last_ms = history.last_ms.max(at.unix_ms);
            history.is_suspect = false;
        }
    }

    /// Marks and returns the nodes that have become suspect by `now`, ordered by id.
    pub fn suspect(&mut self, now: Timestamp) -> Vec<Transition> {
        let mut found = Vec::new();
        for (node, history) in &mut self.nodes {
            let silence = history.silence(now);
            if !history.is_suspect && history.is_surprising(silence, &self.settings) {
                history.is_suspect = true;
                found.push(Transition::Suspected { node: *node, silent_for: silence });
            }
        }
        found
    }

    pub fn is_suspect(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|history| history.is_suspect)
    }

    /// The time since the node's last heartbeat.
    pub fn silence(&self, node: NodeId, now: Timestamp) -> Option<Duration> {
        self.nodes.get(&node).map(|history| history.silence(now))
    }

    /// The node's φ at `now`, or `None` if it is not watched.
    pub fn phi(&self, node: NodeId, now: Timestamp) -> Option<f64> {
        self.nodes.get(&node).map(|history| history.phi(history.silence(now), &self.settings))
    }

    /// The exact millisecond at which the next node becomes suspect if no heartbeats arrive.
    pub fn next_at(&self) -> Option<Timestamp> {
        let trusted = self.nodes.values().filter(|history| !history.is_suspect);
        trusted.map(|history| history.suspect_at(&self.settings)).min()
    }

    /// Trusts all nodes as of `now`, because a new leader has not received any heartbeats yet.
    pub fn restart(&mut self, now: Timestamp) {
        for history in self.nodes.values_mut() {
            history.last_ms = history.last_ms.max(now.unix_ms);
            history.is_suspect = false;
        }
    }
}

impl History {
    fn remember(&mut self, interval_ms: u64, window: usize) {
        let interval = u128::from(interval_ms);
        self.intervals_ms.push_back(interval_ms);
        self.sum += interval;
        self.squares += interval * interval;
        while self.intervals_ms.len() > window.max(1) {
            let Some(oldest) = self.intervals_ms.pop_front().map(u128::from) else { return };
            self.sum -= oldest;
            self.squares -= oldest * oldest;
        }
    }

    fn silence(&self, now: Timestamp) -> Duration {
        Duration::from_millis(now.unix_ms.saturating_sub(self.last_ms))
    }

    fn is_surprising(&self, silence: Duration, settings: &Settings) -> bool {
        silence > settings.least && (silence > settings.most || self.phi(silence, settings) >= settings.phi)
    }

    /// Mean and standard deviation in milliseconds. The expected interval acts as a prior, which matters
    /// while the history is short.
    fn shape(&self, settings: &Settings) -> (f64, f64) {
        const ASSUMED: f64 = 5.0;
        let expected = settings.interval.as_secs_f64() * 1000.0;
        let seen = self.intervals_ms.len() as f64;
        let mean = (self.sum as f64 + ASSUMED * expected) / (seen + ASSUMED);
        let squares = self.squares as f64 + ASSUMED * expected * expected * 1.0625;
        let variance = (squares / (seen + ASSUMED) - mean * mean).max(0.0);
        (mean, variance.sqrt().max(expected / 10.0))
    }

    /// −log10 of the probability that a heartbeat arrives later than `silence`.
    fn phi(&self, silence: Duration, settings: &Settings) -> f64 {
        let (mean, deviation) = self.shape(settings);
        let y = (silence.as_secs_f64() * 1000.0 - mean) / deviation;
        // The normal distribution's tail, by a logistic curve (Bowling et al., 2009): monotone,
        // within 2 % in the middle and steeper far out, which only makes large values larger.
        let exponent = y * (1.5976 + 0.070_566 * y * y);
        if exponent > 0.0 {
            (exponent + (-exponent).exp().ln_1p()) / std::f64::consts::LN_10
        } else {
            exponent.exp().ln_1p() / std::f64::consts::LN_10
        }
    }

    fn suspect_at(&self, settings: &Settings) -> Timestamp {
        // φ is monotone in the silence, so binary search between the bounds.
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let (mut low, mut high) =
            (ms(settings.least), ms(settings.most).max(ms(settings.least)).saturating_add(1));
        while low + 1 < high {
            let middle = low + (high - low) / 2;
            if self.is_surprising(Duration::from_millis(middle), settings) {
                high = middle
            } else {
                low = middle
            }
        }

        Timestamp::from_unix_ms(self.last_ms.saturating_add(high))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NODE: NodeId = NodeId(1);

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_unix_ms(1_000_000 + ms)
    }

    fn settings() -> Settings {
        Settings::for_interval(Duration::from_secs(1))
    }

    /// A detector that received heartbeats at these intervals, and the time of the last one.
    fn after(intervals: &[u64]) -> (Detector, u64) {
        let mut detector = Detector::new(settings());
        let mut now = 0;
        detector.heartbeat(NODE, at(now));
        for interval in intervals {
            now += interval;
            detector.heartbeat(NODE, at(now));
        }
        (detector, now)
    }

    fn suspected_after(detector: &Detector, last: u64) -> u64 {
        detector.next_at().expect("it is trusted").unix_ms - at(last).unix_ms
    }

    #[test]
    fn only_a_new_session_clears_suspicion() {
        let mut detector = Detector::new(Settings::for_interval(Duration::from_secs(1)));
        detector.watch(NodeId(1), Timestamp::default());
        for (seconds, session, is_suspect) in [(0, 1, false), (60, 1, true), (61, 2, false), (120, 2, true)] {
            let now = Timestamp::from_unix_ms(seconds * 1000);
            detector.observe_session(NodeId(1), Session(session), now);
            detector.suspect(now);
            assert_eq!(detector.is_suspect(NodeId(1)), is_suspect, "after {seconds} s");
        }
    }

    #[test]
    fn jittery_heartbeats_delay_suspicion() {
        let (steady, last) = after(&[1000; 50]);
        let steady = suspected_after(&steady, last);
        let (shaky, last) = after(&[200, 2800].repeat(25));
        let shaky = suspected_after(&shaky, last);
        assert!(steady <= 3001, "{steady}");
        assert!(shaky > steady && shaky <= 10_001, "{shaky}");
    }

    #[test]
    fn heartbeat_clears_suspicion_and_the_outage_does_not_skew_intervals() {
        let (mut detector, last) = after(&[1000; 20]);
        let before = suspected_after(&detector, last);
        assert_eq!(detector.suspect(at(last + 60_000)).len(), 1);
        assert_eq!(detector.suspect(at(last + 61_000)), [], "told once");
        assert_eq!(detector.heartbeat(NODE, at(last + 62_000)), Some(Transition::Trusted(NODE)));
        assert_eq!(detector.heartbeat(NODE, at(last + 63_000)), None);
        assert_eq!(suspected_after(&detector, last + 63_000), before);
    }

    #[test]
    fn node_without_heartbeats_is_suspected_after_the_maximum_timeout() {
        let mut detector = Detector::new(settings());
        detector.watch(NODE, at(0));
        assert_eq!(detector.suspect(at(3000)), []);
        let silent_for = Duration::from_millis(10_001);
        assert_eq!(detector.suspect(at(10_001)), [Transition::Suspected { node: NODE, silent_for }]);
        detector.forget(NODE);
        assert_eq!(detector.next_at(), None);
    }

    #[test]
    fn new_leader_resets_all_heartbeat_timers() {
        let (mut detector, last) = after(&[1000; 20]);
        detector.suspect(at(last + 60_000));
        detector.restart(at(last + 60_000));
        assert!(!detector.is_suspect(NODE));
        assert_eq!(detector.suspect(at(last + 62_000)), []);
        assert_eq!(detector.suspect(at(last + 80_000)).len(), 1);
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn suspicion_timeout_stays_within_bounds(intervals in prop::collection::vec(0..20_000u64, 0..200)) {
            let (mut detector, last) = after(&intervals);
            prop_assert_eq!(detector.suspect(at(last + 3000)), []);
            prop_assert_eq!(detector.suspect(at(last + 10_001)).len(), 1);
        }

        #[test]
        fn phi_grows_with_silence(
            intervals in prop::collection::vec(1..5000u64, 0..100), one in 0..20_000u64, more in 0..20_000u64,
        ) {
            let (detector, last) = after(&intervals);
            let phi = |ms| detector.phi(NODE, at(last + ms)).expect("watched");
            prop_assert!(phi(one) <= phi(one + more));
            prop_assert!(phi(one).is_finite() && phi(one) >= 0.0);
        }

        #[test]
        fn next_deadline_is_exactly_the_suspicion_time(intervals in prop::collection::vec(1..5000u64, 0..100)) {
            let (detector, _) = after(&intervals);
            let told = detector.next_at().expect("trusted").unix_ms;
            let before = Timestamp::from_unix_ms(told - 1);
            prop_assert_eq!(detector.clone().suspect(before), []);
            prop_assert_eq!(detector.clone().suspect(Timestamp::from_unix_ms(told)).len(), 1);
        }

        #[test]
        fn reordered_and_duplicate_heartbeats_cause_no_false_suspicion(
            times in prop::collection::vec((0..3u128, 0..100_000u64), 0..200),
        ) {
            let mut detector = Detector::new(settings());
            let mut last: BTreeMap<NodeId, u64> = BTreeMap::new();
            for (node, ms) in times {
                let node = NodeId(node);
                detector.heartbeat(node, at(ms));
                let latest = last.entry(node).or_default();
                *latest = ms.max(*latest);
                let silence = detector.silence(node, at(*latest + 5));
                prop_assert_eq!(silence, Some(Duration::from_millis(5)));
                prop_assert!(!detector.is_suspect(node));
            }
            prop_assert_eq!(detector.nodes().count(), last.len());
        }
    }
}
