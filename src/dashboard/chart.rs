//! Time series as SVG line charts.

use maud::{Markup, html};

const WIDTH: u64 = 720;
const HEIGHT: f64 = 100.0;

/// The time axis that several charts share.
pub(super) struct Chart<'a> {
    pub end_ms: u64,
    pub window_ms: u64,
    pub step_ms: u64,
    /// Times to mark, each with a description.
    pub markers: &'a [(u64, &'a str)],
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
                @for (at, description) in self.markers {
                    @if let Some(x) = self.x(*at) {
                        path class="marker" d={ "M" (x) " 0V" (HEIGHT) } { title { (description) } }
                    }
                }
                path class="line" d=(self.path(points, peak)) {}
            }
            p class="dim" { span { "−" (self.window_ms / 60_000) " min" } span { (summary) } span { "now" } }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_gaps_where_samples_are_missing() {
        let chart = Chart { end_ms: 1720, window_ms: 720, step_ms: 10, markers: &[] };
        let points = [(900, 1.0), (1000, 0.0), (1010, 2.0), (1500, 1.0)];
        assert_eq!(chart.path(&points, 2.0), "M0 98h0L10 8M500 53h0");
        assert_eq!(chart.path(&[(1000, 0.0)], 0.0), "M0 98h0");
    }
}
