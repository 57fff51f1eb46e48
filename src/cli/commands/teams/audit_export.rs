//! The JSON lines of `nodectl audit`, and their comparison with the cluster's log.

use crate::output::units;
use nodectl_model::audit::chain::{Hash, Link};
use nodectl_model::audit::{AuditEntry, AuditOutcome, Position};
use nodectl_model::ids::TenantName;
use nodectl_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const OUTCOMES: [(&str, AuditOutcome); 4] = [
    ("ok", AuditOutcome::Ok),
    ("failed", AuditOutcome::Failed),
    ("refused", AuditOutcome::Refused),
    ("unknown", AuditOutcome::Unknown),
];

/// One line of an export. Version 0.2 wrote neither `origin` nor `chain`.
#[derive(Serialize, Deserialize)]
pub struct Line {
    id: String,
    at: String,
    user: String,
    credential: Option<String>,
    origin: Option<String>,
    source: Option<String>,
    tenant: Option<String>,
    method: String,
    app: Option<String>,
    target: Option<String>,
    detail: Option<String>,
    outcome: String,
    reason: Option<String>,
    count: u32,
    chain: Option<Chain>,
    /// The first and the last line of its export have an extent. Version 0.3 wrote none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    verifiable: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    extent: Option<Extent>,
}

/// The bounds of an export, which reveal lines that were removed from an end of it or of one of its chains.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Extent {
    first_at_ms: u64,
    first_id: String,
    last_at_ms: u64,
    heads: Vec<Head>,
}

/// The newest exported link of a chain.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Head {
    tenant: Option<String>,
    sequence: u64,
    hash: String,
}

#[derive(Serialize, Deserialize)]
struct Chain {
    sequence: u64,
    previous: String,
    hash: String,
}

/// The lines for `entries`, which are oldest first. An export that `has_gaps` by a filter cannot be verified.
pub fn lines(entries: &[AuditEntry], has_gaps: bool) -> impl Iterator<Item = Line> {
    let extent = Extent::of(entries).filter(|_| !has_gaps);
    entries.iter().enumerate().map(move |(index, entry)| Line {
        verifiable: extent.is_some(),
        extent: extent.as_ref().filter(|_| index == 0 || index == entries.len() - 1).cloned(),
        ..Line::new(entry)
    })
}

impl Line {
    fn new(entry: &AuditEntry) -> Self {
        let optional = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let outcome = OUTCOMES.iter().find(|(_, outcome)| *outcome == entry.outcome);
        Self {
            id: format!("{:016x}", entry.id),
            at: units::rfc3339(entry.at.unix_ms),
            user: entry.user.clone(),
            credential: optional(&entry.credential),
            origin: optional(&entry.origin),
            source: optional(&entry.source),
            tenant: entry.tenant.as_ref().map(ToString::to_string),
            method: entry.method.clone(),
            app: optional(&entry.app),
            target: optional(&entry.target),
            detail: optional(&entry.detail),
            outcome: outcome.map_or("unknown", |(word, _)| word).to_owned(),
            reason: optional(&entry.reason),
            count: entry.count,
            chain: entry.link.map(|link| Chain {
                sequence: link.sequence,
                previous: hex::encode(link.previous),
                hash: hex::encode(link.hash),
            }),
            verifiable: false,
            extent: None,
        }
    }

    /// The error is the name of an invalid field.
    fn into_entry(self) -> Result<AuditEntry, &'static str> {
        let at: jiff::Timestamp = self.at.parse().map_err(|_| "at")?;
        let outcome = OUTCOMES.iter().find(|(word, _)| *word == self.outcome).ok_or("outcome")?.1;
        Ok(AuditEntry {
            id: u64::from_str_radix(&self.id, 16).map_err(|_| "id")?,
            at: Timestamp::from_unix_ms(at.as_millisecond().try_into().map_err(|_| "at")?),
            user: self.user,
            credential: self.credential.unwrap_or_default(),
            origin: self.origin.unwrap_or_default(),
            source: self.source.unwrap_or_default(),
            tenant: self.tenant.as_deref().map(TenantName::new).transpose().map_err(|_| "tenant")?,
            method: self.method,
            app: self.app.unwrap_or_default(),
            target: self.target.unwrap_or_default(),
            detail: self.detail.unwrap_or_default(),
            outcome,
            reason: self.reason.unwrap_or_default(),
            count: self.count,
            link: self.chain.map(|chain| chain.to_link().ok_or("chain")).transpose()?,
        })
    }
}

impl Extent {
    /// `None` if there are no entries.
    fn of(entries: &[AuditEntry]) -> Option<Self> {
        let (first_at, first_id) = entries.iter().map(AuditEntry::position).min()?;
        let last_at_ms = entries.iter().map(|entry| entry.at.unix_ms).max()?;

        let mut links: Vec<_> =
            entries.iter().filter_map(|entry| Some((&entry.tenant, entry.link?))).collect();
        links.sort_by_key(|(_, link)| link.sequence);
        let head = |(tenant, link): (&Option<TenantName>, Link)| Head {
            tenant: tenant.as_ref().map(ToString::to_string),
            sequence: link.sequence,
            hash: hex::encode(link.hash),
        };
        let heads = BTreeMap::from_iter(links).into_iter().map(head).collect();
        Some(Self { first_at_ms: first_at.unix_ms, first_id: format!("{first_id:016x}"), last_at_ms, heads })
    }

    fn starts_after(&self, entry: &AuditEntry) -> bool {
        (entry.at.unix_ms, &format!("{:016x}", entry.id)) < (self.first_at_ms, &self.first_id)
    }

    /// Whether `entry` is within the export's period, and its log had it when the export was made.
    fn includes(&self, entry: &AuditEntry) -> bool {
        let tenant = entry.tenant.as_ref().map(TenantName::as_str);
        let precedes = |head: &Head| head.tenant.as_deref() == tenant && sequence(entry) <= head.sequence;
        !self.starts_after(entry) && entry.at.unix_ms <= self.last_at_ms && self.heads.iter().any(precedes)
    }
}

impl Chain {
    fn to_link(&self) -> Option<Link> {
        let hash = |text: &str| Hash::try_from(hex::decode(text).ok()?).ok();
        Some(Link { sequence: self.sequence, previous: hash(&self.previous)?, hash: hash(&self.hash)? })
    }
}

/// The content of a file, which may be several exports in a row.
#[derive(Default)]
pub struct Export {
    pub entries: Vec<AuditEntry>,
    extents: Vec<Extent>,
    expects_extent: bool,
}

impl Export {
    /// The error is the name of an invalid field.
    pub fn push(&mut self, mut line: Line) -> Result<(), &'static str> {
        self.expects_extent |= line.verifiable;
        self.extents.extend(line.extent.take());
        self.entries.push(line.into_entry()?);
        Ok(())
    }
}

/// The counts are of the export's entries, except the last two.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct Comparison {
    pub confirmed: usize,
    pub amended: usize,
    /// No longer in the log.
    pub dropped: usize,
    /// In the log, before the export's first entry.
    pub older: usize,
    /// In the log, and stored after the export.
    pub newer: usize,
    pub problems: Vec<String>,
}

/// Compares an export with the `log`, from which the limits have removed `dropped_count` entries.
pub fn compare(export: &Export, log: &[AuditEntry], dropped_count: u64) -> Comparison {
    let stored: BTreeMap<Position, &AuditEntry> = log.iter().map(|entry| (entry.position(), entry)).collect();
    let predecessors: BTreeSet<Hash> = log.iter().filter_map(|entry| Some(entry.link?.previous)).collect();
    let is_displaced = |entry: &AuditEntry| {
        entry.link.is_some_and(|link| link.sequence > 1 && predecessors.contains(&link.previous))
    };

    let (mut result, mut absent) = (Comparison::default(), BTreeMap::new());
    for entry in &export.entries {
        match stored.get(&entry.position()) {
            _ if entry.is_altered() => result.report(entry, "does not match its hash in the export"),
            Some(current) if is_same(entry, current) => result.confirmed += 1,
            Some(current) if is_amended(entry, current) => result.amended += 1,
            Some(_) => result.report(entry, "differs between the export and the log"),
            None if is_displaced(entry) => result.report(entry, "has another entry in its place in the log"),
            None => _ = absent.insert(entry.position(), entry),
        }
    }

    if absent.len() as u64 > dropped_count {
        absent.values().for_each(|entry| result.report(entry, "is in the export, but not in the log"));
    } else {
        result.dropped = absent.len();
    }
    result.add_unexported(export, log);
    result
}

impl Comparison {
    fn add_unexported(&mut self, export: &Export, log: &[AuditEntry]) {
        if export.expects_extent && export.extents.is_empty() {
            self.problems
                .push("the export has lost its first and last lines, which record its extent".into());
        }

        let exported: BTreeSet<Position> = export.entries.iter().map(AuditEntry::position).collect();
        let own = Extent::of(&export.entries);
        let extents = || export.extents.iter().chain(&own);
        for entry in log.iter().filter(|entry| !exported.contains(&entry.position())) {
            if extents().any(|extent| extent.includes(entry)) {
                self.report(entry, "is in the log, but missing from the export");
            } else if extents().all(|extent| extent.starts_after(entry)) {
                self.older += 1;
            } else {
                self.newer += 1;
            }
        }
    }

    fn report(&mut self, entry: &AuditEntry, problem: &str) {
        let at = units::rfc3339(entry.at.unix_ms);
        self.problems.push(format!("entry {:016x} ({} at {at}) {problem}", entry.id, entry.method));
    }
}

/// 0 without a link.
fn sequence(entry: &AuditEntry) -> u64 {
    entry.link.map_or(0, |link| link.sequence)
}

fn is_same(exported: &AuditEntry, current: &AuditEntry) -> bool {
    *exported == AuditEntry { link: exported.link.and(current.link), ..current.clone() }
}

/// A later version may have more refusals counted, a late failure, or the result of an upload.
fn is_amended(exported: &AuditEntry, current: &AuditEntry) -> bool {
    let mut expected = AuditEntry { link: current.link, ..exported.clone() };
    expected.count = exported.count.max(current.count);
    if exported.link.is_some() && current.outcome != AuditOutcome::Ok {
        (expected.outcome, expected.reason) = (current.outcome, current.reason.clone());
    }
    if exported.link.is_some() && exported.detail.is_empty() && !current.detail.is_empty() {
        (expected.target, expected.detail) = (current.target.clone(), current.detail.clone());
    }

    sequence(current) > sequence(exported) && expected == *current
}

#[cfg(test)]
mod tests {
    use super::*;

    fn linked(entry: AuditEntry, sequence: u64, previous: Hash) -> AuditEntry {
        AuditEntry { link: Some(Link { sequence, previous, hash: entry.hash(sequence, &previous) }), ..entry }
    }

    fn log_of(ids: &[u64]) -> Vec<AuditEntry> {
        let mut log: Vec<AuditEntry> = Vec::new();
        for (sequence, &id) in (1..).zip(ids) {
            let at = Timestamp::from_unix_ms(1_700_000_000_000 + id);
            let entry = AuditEntry { id, at, user: "ann".into(), count: 1, ..AuditEntry::default() };
            log.push(linked(entry, sequence, log.last().map_or([0; 32], |last| last.link.unwrap().hash)));
        }
        log
    }

    fn read(lines: impl IntoIterator<Item = Line>) -> Export {
        let mut export = Export::default();
        for line in lines {
            export.push(serde_json::from_str(&serde_json::to_string(&line).unwrap()).unwrap()).unwrap();
        }
        export
    }

    /// Compares an export without an extent, as version 0.3 wrote it.
    fn compare(export: &[AuditEntry], log: &[AuditEntry], dropped_count: u64) -> Comparison {
        super::compare(&read(export.iter().map(Line::new)), log, dropped_count)
    }

    #[test]
    fn lines_that_were_removed_from_any_end_or_chain_are_found() {
        let of_tenant = |entry: AuditEntry| {
            let link = entry.link.unwrap();
            linked(
                AuditEntry { tenant: TenantName::new("billing").ok(), ..entry },
                link.sequence,
                link.previous,
            )
        };
        let mut log = log_of(&[1, 3, 5, 7]);
        log.extend(log_of(&[2, 4, 8]).into_iter().map(of_tenant));
        log.sort_by_key(AuditEntry::position);

        // The export has the entries 2, 3, 4, 5 and 7.
        for (removed, problem_count) in
            [(&[][..], 0), (&[2], 1), (&[0], 1), (&[4], 1), (&[0, 2], 2), (&[1, 3, 4], 3), (&[0, 4], 1)]
        {
            let kept = lines(&log[1..6], false).enumerate().filter(|(index, _)| !removed.contains(index));
            let comparison = super::compare(&read(kept.map(|(_, line)| line)), &log, 0);
            assert_eq!(comparison.problems.len(), problem_count, "{removed:?}: {comparison:?}");
        }
    }

    fn only_problem(export: &[AuditEntry], log: &[AuditEntry], dropped_count: u64) -> String {
        let problems = compare(export, log, dropped_count).problems;
        assert_eq!(problems.len(), 1, "{problems:?}");
        problems[0].split_once(") ").unwrap().1.to_owned()
    }

    #[test]
    fn a_line_is_read_back_unchanged() {
        let entry = log_of(&[7]).remove(0);
        let text = serde_json::to_string(&Line::new(&entry)).unwrap();
        assert_eq!(serde_json::from_str::<Line>(&text).unwrap().into_entry(), Ok(entry));
    }

    #[test]
    fn an_export_matches_a_log_that_has_grown_shrunk_or_been_amended() {
        let mut log = log_of(&[1, 2, 3, 4, 5]);
        let export = log[1..4].to_vec();
        let failed = AuditEntry { outcome: AuditOutcome::Failed, ..log[1].clone() };
        log[1] = linked(failed, 6, log[4].link.unwrap().hash);
        log.remove(2);

        let expected =
            Comparison { confirmed: 1, amended: 1, dropped: 1, older: 1, newer: 1, problems: vec![] };
        assert_eq!(compare(&export, &log, 1), expected);
    }

    #[test]
    fn an_export_of_version_0_2_is_compared_by_content() {
        let log = log_of(&[1, 2]);
        let mut export: Vec<_> = log.iter().map(|entry| AuditEntry { link: None, ..entry.clone() }).collect();
        assert_eq!(compare(&export, &log, 0), Comparison { confirmed: 2, ..Comparison::default() });

        export[0].user = "bob".into();
        assert_eq!(only_problem(&export, &log, 0), "differs between the export and the log");
    }

    #[test]
    fn changes_to_the_export_or_the_log_are_found() {
        let log = log_of(&[1, 2, 3]);
        let mut edited = log.clone();
        edited[1].user = "bob".into();
        assert_eq!(only_problem(&edited, &log, 0), "does not match its hash in the export");

        let gap = [log[0].clone(), log[2].clone()];
        assert_eq!(only_problem(&gap, &log, 0), "is in the log, but missing from the export");
        assert_eq!(only_problem(&log, &gap, 0), "is in the export, but not in the log");

        let rewritten = log_of(&[1, 2, 4]);
        assert_eq!(only_problem(&log, &rewritten, 9), "has another entry in its place in the log");
    }
}
