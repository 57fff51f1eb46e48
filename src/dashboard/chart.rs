//! Time series as SVG line charts.

use crate::widgets;
use maud::{Markup, html};
use nodectl_proto::v1::HistoryMark;

const WIDTH: u64 = 720;
const HEIGHT: f64 = 100.0;
/// The parts of a chart that can be clicked.
const SLICES: u64 = 24;

/// The time axis that several charts share.
pub(super) struct Chart<'a> {
    pub end_ms: u64,
    pub window_ms: u64,
    pub step_ms: u64,
    pub marks: &'a [HistoryMark],
    /// The app whose requests a click opens; empty for no links.
    pub app: &'a str,
}

impl Chart<'_> {
    /// `points` are times and values, oldest first.
    pub fn render(&self, title: &str, points: &[(u64, f64)], format: fn(f64) -> String) -> Markup {
        let peak = points.iter().map(|(_, value)| *value).fold(0.0, f64::max);
        let latest = points.last().filter(|(at, _)| at + 4 * self.step_ms >= self.end_ms);
        let latest = latest.map_or("–".to_owned(), |(_, value)| format(*value));
        let summary = if points.is_empty() { "no data".to_owned() } else { format!("peak {}", format(peak)) };

        html! { figure {
            figcaption { span class="dim" { (title) } strong { (latest) } }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img" aria-label={ (title) ", " (summary) } {
                @if !self.app.is_empty() { (self.links(points)) }
                @for mark in self.marks {
                    @if let Some(x) = self.x(mark.at_ms) {
                        path class="marker" data-kind=(mark.kind) d={ "M" (x) " 0V" (HEIGHT) } {
                            title { (widgets::rfc_3339(mark.at_ms)) " " (mark.message) }
                        }
                    }
                }
                path class="line" d=(self.path(points, peak)) {}
            }
            p class="dim" { span { "−" (length(self.window_ms)) } span { (summary) } span { "now" } }
        } }
    }

    /// A link to the request log for each slice that has a value above zero.
    fn links(&self, points: &[(u64, f64)]) -> Markup {
        let slice_ms = self.window_ms.div_ceil(SLICES).next_multiple_of(self.step_ms);
        let used = points.iter().filter(|(_, value)| *value > 0.0);
        let mut starts: Vec<u64> = used.map(|(at_ms, _)| at_ms - at_ms % slice_ms).collect();
        starts.dedup();

        html! { @for from_ms in starts {
            @let left = self.x(from_ms).unwrap_or(0);
            @let right = self.x(from_ms + slice_ms).unwrap_or(0);
            a href=(requests_url(self.app, from_ms, from_ms + slice_ms)) tabindex="-1" aria-hidden="true" {
                rect x=(left) width=(right - left) height=(HEIGHT) {
                    title { "Requests from " (widgets::rfc_3339(from_ms)) }
                }
            }
        } }
    }

    fn x(&self, at_ms: u64) -> Option<u64> {
        let offset_ms = (at_ms + self.window_ms).checked_sub(self.end_ms)?;
        Some((offset_ms * WIDTH / self.window_ms).min(WIDTH))
    }

    /// Missing samples leave a gap, and a lone sample is a dot.
    fn path(&self, points: &[(u64, f64)], peak: f64) -> String {
        let (mut path, mut previous_ms) = (String::new(), None);
        for &(at_ms, value) in points {
            let Some(x) = self.x(at_ms) else { continue };
            let share = if peak > 0.0 { value / peak } else { 0.0 };
            let y = (HEIGHT - 2.0 - share * (HEIGHT - 10.0)).round();
            let is_joined = previous_ms.is_some_and(|previous: u64| at_ms <= previous + 2 * self.step_ms);
            path += &if is_joined { format!("L{x} {y}") } else { format!("M{x} {y}h0") };
            previous_ms = Some(at_ms);
        }

        path
    }
}

pub(super) fn requests_url(app: &str, from_ms: u64, until_ms: u64) -> String {
    let from = from_ms.to_string();
    let until = until_ms.to_string();
    widgets::url(&format!("apps/{app}"), &[("tab", "requests"), ("from", &from), ("until", &until)])
}

fn length(ms: u64) -> String {
    match ms / 60_000 {
        minutes @ 0..=60 => format!("{minutes} min"),
        minutes @ 61..=1440 => format!("{} h", minutes / 60),
        minutes => format!("{} d", minutes / 1440),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_gaps_where_samples_are_missing() {
        let chart = Chart { end_ms: 1720, window_ms: 720, step_ms: 10, marks: &[], app: "" };
        let points = [(900, 1.0), (1000, 0.0), (1010, 2.0), (1500, 1.0)];
        assert_eq!(chart.path(&points, 2.0), "M0 98h0L10 8M500 53h0");
        assert_eq!(chart.path(&[(1000, 0.0)], 0.0), "M0 98h0");
    }
}
