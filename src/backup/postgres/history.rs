//! The history of a timeline: the earlier timelines that it continues, and where each of them ends.

use super::parse_lsn;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct History {
    pub timeline: u32,
    /// Each ancestor with the position at which the next timeline begins, oldest first.
    ancestors: Vec<(u32, u64)>,
}

impl History {
    pub fn first(timeline: u32) -> Self {
        Self { timeline, ancestors: Vec::new() }
    }

    /// Reads the content of a history file, which is empty for a first timeline.
    pub fn parse(timeline: u32, text: &str) -> Option<Self> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let entry = |line: &str| -> Option<(u32, u64)> {
            let mut fields = line.split_whitespace();
            Some((fields.next()?.parse().ok()?, parse_lsn(fields.next()?)?))
        };
        let mut ancestors: Vec<(u32, u64)> = lines.map(entry).collect::<Option<_>>()?;

        // A server that is promoted before it has reached its target timeline lists forks that it never passed.
        let mut limit = u64::MAX;
        for (_, end) in ancestors.iter_mut().rev() {
            limit = limit.min(*end);
            *end = limit;
        }
        Some(Self { timeline, ancestors })
    }

    pub fn file_name(timeline: u32) -> String {
        format!("{timeline:08X}.history")
    }

    pub fn text(&self) -> String {
        let line = |(timeline, end): &(u32, u64)| {
            format!("{timeline}\t{:X}/{:X}\tpromoted\n", end >> 32, end & 0xFFFF_FFFF)
        };
        self.ancestors.iter().map(line).collect()
    }

    /// The timeline that wrote the byte at `lsn`.
    pub fn owner(&self, lsn: u64) -> u32 {
        self.ancestors.iter().find(|(_, end)| lsn < *end).map_or(self.timeline, |(timeline, _)| *timeline)
    }

    /// The position up to which the WAL of `timeline` is part of this history; `None` if none of it is.
    pub fn end_of(&self, timeline: u32) -> Option<u64> {
        let ancestor = self.ancestors.iter().find(|(ancestor, _)| *ancestor == timeline);
        ancestor.map(|(_, end)| *end).or((timeline == self.timeline).then_some(u64::MAX))
    }

    /// The history of one of its timelines.
    pub fn until(&self, timeline: u32) -> Self {
        let older = self.ancestors.iter().filter(|(ancestor, _)| *ancestor < timeline);
        Self { timeline, ancestors: older.copied().collect() }
    }

    /// Oldest first.
    pub fn timelines(&self) -> impl Iterator<Item = u32> {
        self.ancestors.iter().map(|(timeline, _)| *timeline).chain([self.timeline])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_position_belongs_to_the_timeline_that_wrote_it() {
        let text = "1\t0/3000060\tno recovery target specified\n\n3\t1/A0\tno recovery target specified\n";
        let history = History::parse(5, text).unwrap();

        assert_eq!([0x300_005F, 0x300_0060, 0x1_0000_00A0].map(|lsn| history.owner(lsn)), [1, 3, 5]);
        assert_eq!([1, 2, 5].map(|it| history.end_of(it)), [Some(0x300_0060), None, Some(u64::MAX)]);
        assert_eq!(history.until(3).text(), "1\t0/3000060\tpromoted\n");
        assert_eq!(History::parse(5, &history.text()), Some(history));
        assert_eq!(History::parse(2, "1\tnowhere"), None);
    }
}
