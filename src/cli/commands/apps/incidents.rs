//! `nodectl why --since`: the periods in which an app was slow, failing or down.

use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Out, Tone, plain, units};
use crate::time::At;
use nodectl_proto::v1::history_client::HistoryClient;
use nodectl_proto::v1::{
    HistoryMark, Incident, IncidentLine, IncidentPath, IncidentsReply, IncidentsRequest, TimePeriod,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The events that come before the log lines, so that the likeliest of both are within the first lines.
const LEADING_EVENTS: usize = 2;

/// The rows of each list that a short report has for its worst incident.
const OF_WORST: Limits = Limits { events: 2, new_lines: 2, last_lines: 5, paths: 2 };
const OF_OTHERS: Limits = Limits { events: 1, new_lines: 0, last_lines: 2, paths: 0 };

struct Limits {
    events: usize,
    new_lines: usize,
    last_lines: usize,
    paths: usize,
}

/// An empty `target` stands for everything that the caller may see.
pub async fn run(
    out: &Out,
    client: &Client,
    target: &str,
    since: At,
    until: Option<At>,
    is_verbose: bool,
) -> anyhow::Result<()> {
    At::explain(Some(since), "--since", out);
    At::explain(until, "--until", out);
    let app = target.split_once('/').map_or(target, |(app, _)| app);
    if app != target {
        out.note(format!("the history covers all processes of {app}"));
    }

    let message = IncidentsRequest {
        app: app.to_owned(),
        since_ms: Some(since.ms()),
        until_ms: until.map(At::ms),
        all_tenants: true,
        ..Default::default()
    };
    let reply = HistoryClient::new(client.channel().await?).incidents(request(message)).await;
    let reply = reply.map_err(from_status)?.into_inner();

    if out.is_json() { out.json(&to_json(app, &reply)) } else { print(out, app, &reply, is_verbose) }
}

/// Keeps the main details of the worst incident, and the likeliest event and last lines of each other one. A further event or a
/// warning that several incidents share is kept once.
fn shorten(incidents: &[Incident]) -> Vec<Incident> {
    let worst = (0..incidents.len()).max_by_key(|at| incidents[*at].errors + incidents[*at].slow_requests);
    let leading: BTreeSet<_> = incidents
        .iter()
        .filter_map(|incident| incident.coincided.first())
        .map(|it| (it.at_ms, &it.message))
        .collect();

    let mut warnings = BTreeSet::new();
    let mut shortened = Vec::new();
    for (at, incident) in incidents.iter().enumerate() {
        let limits = if Some(at) == worst { OF_WORST } else { OF_OTHERS };
        let further =
            incident.coincided.iter().skip(1).filter(|it| !leading.contains(&(it.at_ms, &it.message)));
        let events = incident.coincided.first().into_iter().chain(further);

        let mut short = incident.clone();
        short.coincided = events.take(limits.events).cloned().collect();
        short.new_lines.truncate(limits.new_lines);
        short.last_lines.drain(..incident.last_lines.len().saturating_sub(limits.last_lines));
        short.paths.truncate(limits.paths);
        short.warnings.retain(|warning| warnings.insert(warning.clone()));
        shortened.push(short);
    }
    shortened
}

fn print(out: &Out, app: &str, reply: &IncidentsReply, is_verbose: bool) -> anyhow::Result<()> {
    let incidents = match reply.incidents.len() + reply.omitted as usize {
        0 if reply.warnings.is_empty() => "no incidents".to_owned(),
        0 => "no incidents in the records that could be read".to_owned(),
        1 => "1 incident".to_owned(),
        count => format!("{count} incidents"),
    };
    let range = describe_period(reply.range.unwrap_or_default());
    let subject = if app.is_empty() { String::new() } else { format!("{app} had ") };
    out.line(format!(
        "{subject}{incidents} from {range} (requests: {}, 5xx: {})",
        reply.requests, reply.errors
    ))?;
    reply.maintenance.iter().try_for_each(|line| out.prose(plain(line), 2))?;
    if reply.omitted > 0 {
        out.line(format!(
            "these are the {} worst or newest; for the others, choose a shorter range",
            reply.incidents.len()
        ))?;
    }
    for warning in &reply.warnings {
        out.line(format!("warning: {}", plain(warning)))?;
    }
    for period in &reply.unmeasured {
        out.line(format!("no server recorded metrics from {}", describe_period(*period)))?;
    }

    let shown = if is_verbose { reply.incidents.clone() } else { shorten(&reply.incidents) };
    for incident in &shown {
        print_incident(out, incident, app.is_empty())?;
    }
    if !reply.incidents.is_empty() && !reply.clients.is_empty() {
        out.line("")?;
    }
    reply.clients.iter().try_for_each(|line| out.prose(plain(line), 2))?;
    if shown != reply.incidents {
        out.note("`--verbose` shows all details");
    }
    let last = reply.incidents.iter().rfind(|incident| !app.is_empty() && !incident.paths.is_empty());
    if let Some(period) = last.and_then(|incident| incident.period) {
        let since = units::rfc3339(period.from_ms);
        let until = units::rfc3339(period.until_ms);
        out.next(format!("nodectl logs {app} --access --since {since} --until {until}"));
    }
    Ok(())
}

/// The app, the node or the cluster that had the incident.
fn subject_of(incident: &Incident) -> String {
    match (incident.tenant.as_str(), incident.app.as_str(), incident.node.as_str()) {
        (_, "", "") => "cluster".to_owned(),
        (_, "", node) => format!("node {node}"),
        ("default", app, _) => app.to_owned(),
        (tenant, app, _) => format!("{tenant}/{app}"),
    }
}

fn print_incident(out: &Out, incident: &Incident, names_subject: bool) -> anyhow::Result<()> {
    let period = incident.period.unwrap_or_default();
    let subject = if names_subject { format!("{}, ", subject_of(incident)) } else { String::new() };
    let heading = format!("{subject}{}: {}", describe_period(period), incident.symptoms.join(", "));
    out.line("")?;
    out.line(out.paint.paint(Tone::Bold, &plain(&heading)))?;
    out.line(format!("  {}", plain(&incident.summary)))?;
    if !incident.origin.is_empty() {
        out.line(format!("  {}", plain(&incident.origin)))?;
    }

    let has_quotes = !incident.new_lines.is_empty() || !incident.last_lines.is_empty();
    let events = &incident.coincided;
    let (leading, others) =
        events.split_at(if has_quotes { events.len().min(LEADING_EVENTS) } else { events.len() });
    match describe_marks(leading, period).as_slice() {
        [only] => out.verbatim().line(format!("  coincided: {}", plain(only)))?,
        several => print_list(out, "coincided, likeliest first", several.to_vec())?,
    }
    print_list(out, "new in the logs, the first of each pattern", describe_lines(&incident.new_lines))?;
    print_list(out, &format!("last lines of {}", incident.last_lines_of), incident.last_lines.clone())?;
    print_list(out, "also coincided", describe_marks(others, period))?;
    print_list(out, "worst paths", incident.paths.iter().map(describe_path).collect())?;
    if events.is_empty() && !has_quotes {
        out.line("  no recorded event coincided")?;
    }

    incident.warnings.iter().try_for_each(|warning| out.line(format!("  warning: {}", plain(warning))))
}

/// Prints nothing without rows.
fn print_list(out: &Out, title: &str, rows: Vec<String>) -> anyhow::Result<()> {
    if !rows.is_empty() {
        out.line(format!("  {}:", plain(title)))?;
    }
    rows.iter().try_for_each(|row| out.verbatim().line(format!("    {}", plain(row))))
}

fn describe_marks(marks: &[HistoryMark], period: TimePeriod) -> Vec<String> {
    let width = marks.iter().map(|mark| mark.kind.len()).max().unwrap_or(0);
    let describe = |mark: &HistoryMark| {
        let by = if mark.by.is_empty() { String::new() } else { format!(", by {}", mark.by) };
        let message = crate::advice::qualify(&mark.message);
        format!("{}  {:<width$}  {message}{by}", time_near(mark.at_ms, period.from_ms), mark.kind)
    };
    marks.iter().map(describe).collect()
}

fn describe_lines(lines: &[IncidentLine]) -> Vec<String> {
    let count = |line: &IncidentLine| {
        let more = if line.is_count_partial { "+" } else { "" };
        match line.earlier_count {
            0 => format!("{}{more}x", line.count),
            earlier => format!("{}{more}x ({earlier}x before)", line.count),
        }
    };
    let count_width = lines.iter().map(|line| count(line).len()).max().unwrap_or(0);
    let source_width = lines.iter().map(|line| line.source.len()).max().unwrap_or(0);
    let describe = |line: &IncidentLine| {
        format!("{:>count_width$}  {:<source_width$}  {}", count(line), line.source, line.text)
    };
    lines.iter().map(describe).collect()
}

fn describe_path(path: &IncidentPath) -> String {
    let mut counts = Vec::new();
    if path.errors > 0 {
        counts.push(format!("{} failed", path.errors));
    }
    if path.slow_requests > 0 {
        counts.push(format!("{} slow, up to {}", path.slow_requests, units::duration(path.slowest_ms)));
    }
    format!("{} {}: {}", path.method, path.path, counts.join(", "))
}

fn describe_period(period: TimePeriod) -> String {
    format!("{} to {} UTC", time_near(period.from_ms, 0), time_near(period.until_ms, period.from_ms))
}

/// `2026-11-21 13:10:21`, without the date if that is also the date of `other_ms`.
fn time_near(at_ms: u64, other_ms: u64) -> String {
    const DAY_MS: u64 = 86_400_000;
    let skipped = if at_ms / DAY_MS == other_ms / DAY_MS { 11 } else { 0 };
    units::rfc3339(at_ms).replace('T', " ").chars().take(19).skip(skipped).collect()
}

fn to_json(app: &str, reply: &IncidentsReply) -> Value {
    json!({
        "target": app,
        "range": reply.range.map(period_to_json),
        "step_ms": reply.step_ms,
        "requests": reply.requests,
        "errors": reply.errors,
        "incidents": reply.incidents.iter().map(incident_to_json).collect::<Value>(),
        "omitted": reply.omitted,
        "maintenance": reply.maintenance,
        "clients": reply.clients,
        "warnings": reply.warnings,
        "unmeasured": reply.unmeasured.iter().copied().map(period_to_json).collect::<Value>(),
    })
}

fn incident_to_json(incident: &Incident) -> Value {
    let paths = incident.paths.iter().map(|path| {
        json!({
            "method": path.method,
            "path": path.path,
            "errors": path.errors,
            "slow_requests": path.slow_requests,
            "slowest_ms": path.slowest_ms,
        })
    });
    let coincided = incident.coincided.iter().map(|mark| {
        json!({
            "at": units::rfc3339(mark.at_ms),
            "kind": mark.kind,
            "message": mark.message,
            "by": Some(&mark.by).filter(|by| !by.is_empty()),
        })
    });
    let new_lines = incident.new_lines.iter().map(|line| {
        json!({
            "source": line.source,
            "text": line.text,
            "first_at": units::rfc3339(line.first_at_ms),
            "count": line.count,
            "is_count_partial": line.is_count_partial,
            "earlier_count": line.earlier_count,
        })
    });

    json!({
        "period": incident.period.map(period_to_json),
        "symptoms": incident.symptoms,
        "summary": incident.summary,
        "requests": incident.requests,
        "errors": incident.errors,
        "slow_requests": incident.slow_requests,
        "paths": paths.collect::<Value>(),
        "coincided": coincided.collect::<Value>(),
        "new_lines": new_lines.collect::<Value>(),
        "warnings": incident.warnings,
        "tenant": incident.tenant,
        "app": incident.app,
        "node": incident.node,
        "origin": incident.origin,
        "last_lines": incident.last_lines,
        "last_lines_of": incident.last_lines_of,
    })
}

fn period_to_json(period: TimePeriod) -> Value {
    json!({"from": units::rfc3339(period.from_ms), "until": units::rfc3339(period.until_ms)})
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incident(errors: u64, events: &[&str]) -> Incident {
        let mark = |message: &&str| HistoryMark { message: (*message).to_owned(), ..HistoryMark::default() };
        Incident {
            errors,
            coincided: events.iter().map(mark).collect(),
            last_lines: (1..=10).map(|number| number.to_string()).collect(),
            paths: vec![IncidentPath::default(); 5],
            warnings: vec!["a node is down".into()],
            ..Incident::default()
        }
    }

    #[test]
    fn short_report_details_the_worst_incident_and_repeats_nothing() {
        let incidents = [
            incident(3, &["deploy failed", "backup"]),
            incident(90, &["prices is slow", "deploy failed", "traffic", "backup"]),
            incident(1, &["crash", "deploy failed"]),
        ];
        let short = shorten(&incidents);

        let events = |at: usize| Vec::from_iter(short[at].coincided.iter().map(|mark| mark.message.as_str()));
        assert_eq!(events(0), ["deploy failed"]);
        assert_eq!(events(1), ["prices is slow", "traffic"]);
        assert_eq!(events(2), ["crash"]);
        assert_eq!(short[1].last_lines, ["6", "7", "8", "9", "10"]);
        assert_eq!(Vec::from_iter(short.iter().map(|it| it.paths.len())), [0, 2, 0]);
        assert_eq!(Vec::from_iter(short.iter().map(|it| it.warnings.len())), [1, 0, 0]);
    }
}
