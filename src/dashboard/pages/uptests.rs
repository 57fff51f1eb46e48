//! The latest uptest results of an app's instances.

use super::Context;
use crate::widgets::{self, badge, outcome};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

pub(super) async fn render(context: &Context, target: &str) -> Vec<Html> {
    let request = v1::UptestRequest { target: target.to_owned(), ..Default::default() };
    let (action, body) = match context.sample(rpc::uptests::GET, request).await {
        Ok(report) if report.configured => {
            (context.button("Run uptests", "uptest-run", &[("target", target)]), table(report.runs))
        }
        Ok(_) => (html! {}, html! { p class="empty" { "The manifest defines no uptests." } }),
        Err(error) => (html! {}, widgets::unavailable(&error)),
    };
    vec![widgets::section("Uptests", action, body)]
}

fn table(mut runs: Vec<v1::UptestRun>) -> Html {
    runs.sort_by_key(|run| run.passed);
    let mut rows = runs.iter().map(|run| {
        html! { tr id={ "uptest-" (run.instance) } {
            td { (widgets::link("apps", &run.instance)) }
            td { (badge(outcome(run.passed))) }
            td { "v" (run.release) }
            td { (widgets::time(run.finished_at_ms)) }
            td class="wrap wide" { @for result in &run.results {
                details {
                    summary {
                        (badge((outcome(result.passed).0, result.name.as_str()))) " " span class="dim" {
                            (result.message) " " (result.duration_ms) " ms"
                        }
                    }
                    pre { @if result.output.is_empty() { "No output." } @else { (result.output) } }
                }
            } }
        } }
    });

    widgets::table(&["Instance", "Result", "Release", "Tested", "Tests"], "No results yet.", &mut rows)
}
