//! The time that a page covers: a `range` that ends now, or the bounds `from` and `until` in Unix milliseconds.

use crate::pages::Context;
use crate::widgets::{self, local_time, rfc_3339};
use maud::{Html, html};

#[derive(Clone, Copy)]
pub(super) struct Range {
    pub name: &'static str,
    pub title: &'static str,
    pub window_ms: u64,
}

const HOUR: Range = Range { name: "1h", title: "Last hour", window_ms: 3_600_000 };
pub(super) const DAY: Range = Range { name: "24h", title: "Last 24 hours", window_ms: 24 * HOUR.window_ms };
const MONTH: Range = Range { name: "30d", title: "Last 30 days", window_ms: 30 * DAY.window_ms };
const RANGES: [Range; 6] = [
    Range { name: "10m", title: "Last 10 minutes", window_ms: 600_000 },
    HOUR,
    Range { name: "12h", title: "Last 12 hours", window_ms: 12 * HOUR.window_ms },
    DAY,
    Range { name: "7d", title: "Last 7 days", window_ms: 7 * DAY.window_ms },
    MONTH,
];

#[derive(Clone, Copy)]
pub(super) struct Period {
    /// With bounds, the shortest range that contains them.
    pub range: Range,
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
}

impl Period {
    pub fn of(context: &Context) -> Self {
        let since_ms = context.field("from").parse::<u64>().ok();
        let until_ms = since_ms.and(context.field("until").parse::<u64>().ok());
        let range = match since_ms.map(|ms| context.now_ms.saturating_sub(ms)) {
            Some(age_ms) => RANGES.into_iter().find(|range| range.window_ms >= age_ms).unwrap_or(MONTH),
            None => RANGES.into_iter().find(|range| range.name == context.field("range")).unwrap_or(HOUR),
        };
        Self { range, since_ms, until_ms }
    }

    pub fn title(self) -> &'static str {
        if self.since_ms.is_some() { "Selected period" } else { self.range.title }
    }

    /// The same period in the CLI.
    pub fn flags(self) -> String {
        let since = self.since_ms.map_or(self.range.name.to_owned(), rfc_3339);
        let until = self.until_ms.map(|ms| format!(" --until {}", rfc_3339(ms))).unwrap_or_default();
        format!("--since {since}{until}")
    }

    /// The bounds, and a link to each range. The links keep the tab, and the URL's fields that `kept` names.
    pub fn links(self, context: &Context, kept: &[&str]) -> Html {
        let url = |range: &str| {
            let mut fields = vec![("tab", context.field("tab")), ("range", range)];
            fields.extend(kept.iter().map(|name| (*name, context.field(name))));
            widgets::url(&context.path, &fields)
        };
        html! {
            @if let Some(since_ms) = self.since_ms {
                span class="dim" {
                    (local_time(since_ms)) " to " @if let Some(ms) = self.until_ms { (local_time(ms)) } @else { "now" }
                }
                a id="zoom-out" href=(url(context.field("range"))) { "Zoom out" }
            }
            span class="ranges" { @for range in RANGES {
                @let is_current = self.since_ms.is_none() && range.name == self.range.name;
                a href=(url(range.name)) title=(range.title) aria-current=[is_current.then_some("true")] { (range.name) }
            } }
        }
    }
}

/// A tab of `path`, for the period of the open page.
pub(super) fn tab_url(context: &Context, path: &str, tab: &str) -> String {
    let mut fields = vec![("tab", tab)];
    fields.extend(["range", "from", "until"].map(|name| (name, context.field(name))));
    widgets::url(path, &fields)
}
