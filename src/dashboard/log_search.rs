//! Searches the stored logs of an app, as the URL of its logs tab asks.

use super::live::Events;
use super::logs;
use super::pages::Context;
use super::widgets::{quote, rfc_3339};
use futures_util::StreamExt;
use nodectl_model::time_zones;
use nodectl_proto::{rpc, v1};
use serde_json::{Value, json};
use tonic::Status;

/// The newest matches are shown.
const LINES_MAX: u32 = 1000;

pub(super) fn is_search(context: &Context) -> bool {
    !context.field("search").is_empty()
}

/// Sends the result at once, so that a tab either has all of it or asks again.
pub(super) async fn send(context: &Context, target: &str, events: &Events) {
    let (lines, notices) = match search(context, target).await {
        Ok(found) => found,
        Err(error) => (Vec::new(), vec![format!("The search failed: {}", error.message())]),
    };
    events.send("log-found", json!({"lines": lines, "notice": notices.join("\n")})).await;
}

async fn search(context: &Context, target: &str) -> Result<(Vec<Value>, Vec<String>), Status> {
    let request = request(context, target)?;
    let mut replies = context.client.stream(rpc::logs::SEARCH, request).await?;

    let (mut lines, mut notices) = (Vec::new(), Vec::new());
    while let Some(reply) = replies.next().await.transpose()? {
        notices.extend(reply.missing.iter().map(describe));
        for found in &reply.lines {
            let instance = found.target.split_once('/').map_or("", |(_, instance)| instance);
            let release = if found.release == 0 { String::new() } else { format!(" v{}", found.release) };
            let source = format!("{instance}{release} {}", found.node);
            lines.push(json!([found.at_unix_nanos.to_string(), source, logs::text(&found.line)]));
        }
    }

    if lines.len() >= LINES_MAX as usize {
        notices.push(format!("These are the newest {LINES_MAX} matches. Set Until to see earlier ones."));
    }
    Ok((lines, notices))
}

fn request(context: &Context, target: &str) -> Result<v1::SearchLogsRequest, Status> {
    let release = context.field("release").trim().trim_start_matches(['v', 'V']);
    let release = Some(release).filter(|text| !text.is_empty()).map(str::parse::<u64>).transpose();
    let release =
        release.map_err(|_| Status::invalid_argument("the release must be a number, such as v12"))?;

    let zone = context.field("zone");
    Ok(v1::SearchLogsRequest {
        target: target.to_owned(),
        since_ms: time_ms(context.field("from"), zone)?,
        until_ms: time_ms(context.field("until"), zone)?,
        grep: context.field("text").to_owned(),
        ignore_case: true,
        fixed_string: context.field("regex").is_empty(),
        release,
        node: context.field("node").trim().to_owned(),
        tail: Some(LINES_MAX),
        ..Default::default()
    })
}

/// Reads the value of a `datetime-local` field in the browser's time zone.
pub(super) fn time_ms(text: &str, zone: &str) -> Result<Option<u64>, Status> {
    if text.is_empty() {
        return Ok(None);
    }

    let zone = if zone.is_empty() { "UTC" } else { zone };
    let time = time_zones::database().get(zone).and_then(|zone| zone.to_timestamp(text.parse()?));
    let time =
        time.map_err(|_| Status::invalid_argument(format!("{text:?} is not a time in the zone {zone}")))?;
    Ok(Some(u64::try_from(time.as_millisecond()).unwrap_or(0)))
}

fn describe(missing: &v1::MissingLogs) -> String {
    let node = if missing.node.is_empty() { String::new() } else { format!(" of {}", missing.node) };
    let from = missing.from_ms.map(|at| format!(" from {}", rfc_3339(at))).unwrap_or_default();
    let until = missing.until_ms.map(|at| format!(" until {}", rfc_3339(at))).unwrap_or_default();
    format!("Lines{node}{from}{until} may be missing: {}", missing.reason)
}

/// The same search in the CLI.
pub(super) fn command(context: &Context, target: &str) -> String {
    let request = request(context, target).unwrap_or_default();
    let mut words = vec![format!("nodectl logs {} -n {LINES_MAX}", quote(target))];
    if !request.grep.is_empty() {
        words.push(format!(
            "-i{} --grep={}",
            if request.fixed_string { "F" } else { "" },
            quote(&request.grep)
        ));
    }

    words.extend(request.since_ms.map(|at| format!("--since {}", rfc_3339(at))));
    words.extend(request.until_ms.map(|at| format!("--until {}", rfc_3339(at))));
    words.extend(request.release.map(|release| format!("--release {release}")));
    if !request.node.is_empty() {
        words.push(format!("--node {}", quote(&request.node)));
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_in_the_zone_of_the_browser() {
        let read = |text, zone| time_ms(text, zone).ok().flatten().map(rfc_3339);
        assert_eq!(read("2026-07-01T12:30", "Europe/Berlin").as_deref(), Some("2026-07-01T10:30:00Z"));
        assert_eq!(read("2026-07-01T12:30", "").as_deref(), Some("2026-07-01T12:30:00Z"));
        assert_eq!(read("2026-07-01T12:30", "Asia/Calcutta").as_deref(), Some("2026-07-01T07:00:00Z"));
        assert!(time_ms("noon", "").is_err());
    }
}
