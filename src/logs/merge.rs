//! Merges the results of several nodes into one, in time order. The caller does the reading.

use crate::query::Tail;
use std::collections::{BTreeMap, VecDeque};

/// Inputs are numbered from zero, and each delivers its items in time order.
pub struct Merge<T> {
    /// The inputs that may have more, with their unmerged items and times.
    inputs: BTreeMap<usize, VecDeque<(u64, T)>>,
}

impl<T> Merge<T> {
    pub fn new(inputs: usize) -> Self {
        Self { inputs: (0..inputs).map(|input| (input, VecDeque::new())).collect() }
    }

    /// An input that must be fed or closed before the next item is known.
    pub fn starved(&self) -> Option<usize> {
        self.inputs.iter().find(|(_, items)| items.is_empty()).map(|(input, _)| *input)
    }

    pub fn feed(&mut self, input: usize, items: impl IntoIterator<Item = (u64, T)>) {
        self.inputs.entry(input).or_default().extend(items);
    }

    /// Ends a starved input.
    pub fn close(&mut self, input: usize) {
        self.inputs.remove(&input);
    }

    /// The earliest item; `None` if an input is starved or all are closed.
    pub fn pop(&mut self) -> Option<T> {
        // `None` sorts first, so a starved input wins and yields nothing.
        let earliest = self.inputs.values_mut().min_by_key(|items| items.front().map(|(time, _)| *time))?;
        earliest.pop_front().map(|(_, item)| item)
    }
}

/// Reduces the tails of several nodes to one. Each node says beforehand how many lines it will send, so the
/// oldest can be dropped as they pass.
pub struct Surplus {
    tail: Option<Tail>,
    remaining: BTreeMap<String, u64>,
}

impl Surplus {
    pub fn new(tail: Option<Tail>) -> Self {
        Self { tail, remaining: BTreeMap::new() }
    }

    pub fn expect(&mut self, counts: &BTreeMap<String, u64>) {
        for (group, count) in counts {
            *self.remaining.entry(group.clone()).or_default() += count;
        }
    }

    /// Whether the next merged line, of the instance with this `PROCESS.SLOT`, belongs to the tail.
    pub fn admits(&mut self, label: &str, instance: u64) -> bool {
        let Some(tail) = self.tail else { return true };
        let Some(remaining) = self.remaining.get_mut(&tail.scope.group(label, instance)) else { return true };
        *remaining = remaining.saturating_sub(1);
        *remaining < u64::from(tail.lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TailScope;

    #[test]
    fn no_item_passes_before_every_input_has_shown_its_next() {
        let mut merge = Merge::new(2);
        merge.feed(0, [(1, 'a'), (5, 'c')]);
        assert_eq!((merge.pop(), merge.starved()), (None, Some(1)));

        merge.feed(1, [(3, 'b')]);
        assert_eq!([merge.pop(), merge.pop(), merge.pop()], [Some('a'), Some('b'), None]);
        merge.close(1);
        assert_eq!(merge.pop(), Some('c'));
    }

    #[test]
    fn a_slot_that_moved_has_one_tail() {
        let mut surplus = Surplus::new(Some(Tail { lines: 2, scope: TailScope::Slot }));
        surplus.expect(&[("web.1".into(), 2), ("web.2".into(), 1)].into());
        surplus.expect(&[("web.1".into(), 1)].into());

        let admitted = ["web.1", "web.2", "web.1", "web.1"].map(|label| surplus.admits(label, 7));
        assert_eq!(admitted, [false, true, true, true]);
    }
}
