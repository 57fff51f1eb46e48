//! Keeps the notes of a deploy few. Warnings are always printed, and do not count. Pure.

use super::warning_in;

/// The lines of notes that one command prints, including [`HINT`].
const NOTICES_MAX: usize = 3;
const HINT: &str = "`--verbose` shows the other notes";

pub struct Notice {
    pub text: String,
    /// The lowest ranks are printed first. `None` is always printed.
    pub rank: Option<usize>,
}

impl Notice {
    /// Ranks lines by their order.
    pub fn in_order(lines: impl IntoIterator<Item = String>) -> Vec<Self> {
        lines.into_iter().enumerate().map(|(rank, text)| Self { text, rank: Some(rank) }).collect()
    }
}

/// The notes that a command has printed so far.
#[derive(Debug, Default)]
pub(super) struct Budget {
    printed: usize,
    has_hint: bool,
}

impl Budget {
    /// Returns the lines to print, in their order.
    pub fn select(&mut self, notices: Vec<Notice>) -> Vec<String> {
        let mut optional = Vec::new();
        for (position, notice) in notices.iter().enumerate() {
            match notice.rank {
                _ if warning_in(&notice.text).is_some() => {}
                Some(rank) => optional.push((rank, position)),
                None => self.printed += 1,
            }
        }
        optional.sort_unstable();

        let free = NOTICES_MAX.saturating_sub(self.printed);
        let kept = if optional.len() <= free { optional.len() } else { free.saturating_sub(1) };
        let folded: Vec<usize> = optional[kept..].iter().map(|(_, position)| *position).collect();
        self.printed += kept;

        let mut lines = Vec::new();
        for (position, notice) in notices.into_iter().enumerate() {
            if !folded.contains(&position) {
                lines.push(notice.text);
            }
        }
        if !folded.is_empty() && !self.has_hint {
            self.has_hint = true;
            self.printed += 1;
            // Warnings stay last, where they are seen.
            let last_note = lines.iter().rposition(|line| warning_in(line).is_none());
            lines.insert(last_note.map_or(0, |position| position + 1), HINT.to_owned());
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranked(lines: &[&str]) -> Vec<Notice> {
        Notice::in_order(lines.iter().map(ToString::to_string))
    }

    #[test]
    fn three_notes_and_any_warnings_are_printed() {
        let lines = ["a", "warning: w", "b", "c", "warning: x"];
        assert_eq!(Budget::default().select(ranked(&lines)), lines);
    }

    #[test]
    fn further_notes_become_one_hint_for_the_whole_command() {
        let mut budget = Budget::default();
        assert_eq!(
            budget.select(ranked(&["a", "b", "c", "d", "warning: w"])),
            ["a", "b", HINT, "warning: w"]
        );
        assert_eq!(budget.select(ranked(&["e", "warning: x"])), ["warning: x"]);
    }

    #[test]
    fn note_without_a_rank_displaces_the_others() {
        let mut notices = ranked(&["a", "b", "c"]);
        notices.push(Notice { text: "this removes a route".into(), rank: None });
        assert_eq!(Budget::default().select(notices), ["a", "this removes a route", HINT]);
    }
}
