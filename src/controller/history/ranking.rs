//! Selects the marks that coincided with an incident, and puts the likeliest cause first. Pure.

use super::incidents::{BASELINE_MS, Timeline};
use super::journal::{NODE_LOST, NODE_RESTART};
use super::marks::{Mark, Weight};
use super::periods::{Period, Symptom};
use super::shared::NODE_BUSY;
use super::unrouted;
use nodectl_model::app::alert::ERROR_RATIO;
use nodectl_model::event::Fact;
use std::collections::BTreeMap;

/// A change coincides from this long before an incident, because its effect may take a while.
const CHANGE_LEAD_MS: u64 = 120_000;
/// For events that act at once.
pub(super) const EVENT_MARGIN_MS: u64 = 15_000;
const MARKS_MAX: usize = 12;

impl Timeline<'_> {
    pub(super) fn coincides(&self, mark: &Mark, period: &Period) -> bool {
        // The summary tells of a restart.
        let needs_slowness = mark.kind == NODE_BUSY || mark.explains_only_slowness;
        if mark.kind == NODE_RESTART || (needs_slowness && !period.symptoms.contains(&Symptom::Slow)) {
            return false;
        }

        let is_within = |lead_ms: u64| mark.until_ms.saturating_add(lead_ms) >= period.from_ms;
        let is_recent = match mark.weight {
            // The first request for a removed host may come at any time.
            Weight::Change if period.symptoms.contains(&Symptom::Unrouted) => {
                is_within(unrouted::COUNTED_FOR_MS)
            }
            // A quiet app shows the effect of a change only with its next request.
            Weight::Change => {
                is_within(CHANGE_LEAD_MS)
                    || (is_within(BASELINE_MS)
                        && period.symptoms.iter().any(|symptom| symptom.needs_requests())
                        && !self.has_served(mark.until_ms, period.from_ms))
            }
            _ => is_within(EVENT_MARGIN_MS),
        };
        is_recent && mark.from_ms < period.until_ms
    }

    /// Returns the best of the coinciding and the `measured` marks, and the number of those that are left out.
    pub(super) fn likeliest(&self, period: &Period, measured: Vec<Mark>) -> (Vec<Mark>, usize) {
        let coinciding = self.marks.iter().filter(|mark| self.coincides(mark, period));
        let mut marks: Vec<Mark> = coinciding.cloned().chain(measured).collect();
        marks.retain(|mark| !restates(mark, period) && !is_of_another_time(mark, period));

        // Errors matter more than the slowness that may precede them.
        let mut steps = self.points.range(period.from_ms..period.until_ms);
        let failing = steps.find(|(_, point)| period.reported.is_none() && point.failing_steps > 0);
        let onset_ms = failing.map_or(period.from_ms, |(at_ms, _)| *at_ms);
        // A deploy only applies the change that has the same time.
        marks.sort_by_cached_key(|mark| {
            let rank = self.rank(mark, period, onset_ms);
            // A lost node takes the databases on it too, but the app's own instances are the nearer cause.
            ((rank.0, rank.1, mark.kind != NODE_LOST), rank, mark.kind == "deploy")
        });

        let mut marks = fold_repeats(marks);
        let omitted = marks.len().saturating_sub(MARKS_MAX);
        marks.truncate(MARKS_MAX);
        (marks, omitted)
    }

    /// Lower is likelier. A cause is in effect when the incident begins, and precedes its consequences.
    fn rank(&self, mark: &Mark, period: &Period, onset_ms: u64) -> (Weight, bool, bool, u64, u64) {
        let is_late = mark.from_ms >= onset_ms + self.step_ms + EVENT_MARGIN_MS;
        let ended_before_ms = period.from_ms.saturating_sub(mark.until_ms);
        let was_harmless = self.has_served(mark.from_ms.saturating_add(CHANGE_LEAD_MS), period.from_ms);
        // Such a failure is still in effect, but something newer is more likely to have begun this incident.
        let was_survived = mark.weight <= Weight::Fault
            && self.has_served(mark.at_ms.saturating_add(EVENT_MARGIN_MS), period.from_ms);
        let is_the_incident = mark.symptom.is_some_and(|symptom| period.symptoms.contains(&symptom));

        // Users do many harmless things, and an old one is listed only because no request came after it.
        let is_old_call = !mark.by.is_empty() && mark.fact == Fact::Other && ended_before_ms > CHANGE_LEAD_MS;
        if is_old_call && !period.symptoms.contains(&Symptom::Unrouted) {
            return (
                mark.weight.max(Weight::Circumstance),
                true,
                mark.is_of_neighbour,
                ended_before_ms,
                mark.at_ms,
            );
        }

        let weight = match mark.weight {
            weight if is_the_incident => weight.min(Weight::Fault),
            Weight::Outage | Weight::Fault if is_late => Weight::Effect,
            Weight::Change if is_late => Weight::Circumstance,
            Weight::Outage | Weight::Fault if was_harmless => Weight::Circumstance,
            Weight::Outage | Weight::Fault if ended_before_ms > 0 || was_survived => Weight::Change,
            Weight::Change
                if self.has_served(mark.until_ms.saturating_add(EVENT_MARGIN_MS), period.from_ms) =>
            {
                Weight::Circumstance
            }
            weight => weight,
        };
        let distance_ms = if was_harmless || was_survived {
            period.from_ms.saturating_sub(mark.from_ms)
        } else {
            onset_ms.saturating_sub(mark.until_ms)
        };
        (weight, is_late, mark.is_of_neighbour, distance_ms, mark.at_ms)
    }

    /// Whether a step that began in this time had requests, and was neither failing nor slow.
    fn has_served(&self, from_ms: u64, until_ms: u64) -> bool {
        let mut points = self.points.range(from_ms.min(until_ms)..until_ms).map(|(_, point)| point);
        points.any(|point| point.requests() > 0 && point.failing_steps == 0 && point.slow_steps == 0)
    }
}

/// Whether the mark is an alert of an earlier incident, or came after the alert that this incident consists of.
fn is_of_another_time(mark: &Mark, period: &Period) -> bool {
    let lead_ms = if mark.weight == Weight::Routine { 0 } else { CHANGE_LEAD_MS };
    let is_old_alert =
        mark.rule().is_some() && mark.weight >= Weight::Circumstance && mark.at_ms + lead_ms < period.from_ms;
    let alert = period.headline.as_ref().filter(|headline| headline.symptom == Some(Symptom::Alert));
    is_old_alert || alert.is_some_and(|alert| mark.from_ms > alert.at_ms + EVENT_MARGIN_MS)
}

/// Whether the mark says no more than the incident's summary or its log lines.
fn restates(mark: &Mark, period: &Period) -> bool {
    match &period.headline {
        _ if mark.symptom == Some(Symptom::LogErrors) => true,
        Some(headline) if fold_key(mark) == fold_key(headline) => true,
        // Such an alert repeats the failed run or deployment.
        Some(_) => mark.kind == "alert" && mark.weight == Weight::Routine,
        None => {
            mark.kind == "alert"
                && matches!(&mark.fact, Fact::AlertFiring { rule, .. } if rule == ERROR_RATIO)
        }
    }
}

/// Equal for marks that differ only in the number of their instance or their run. Each act of a user has its own
/// key, because its time matters.
fn fold_key(mark: &Mark) -> (&'static str, String, String, Option<u64>) {
    let source = mark.target.rsplit_once('.').map_or(mark.target.as_str(), |(process, _)| process);
    let text = match mark.target.split_once('/') {
        Some(_) if matches!(mark.fact, Fact::RunBegan { .. } | Fact::RunEnded { .. }) => {
            mark.message.replace(|it: char| it.is_ascii_digit(), "")
        }
        Some((_, instance)) => mark.message.replace(instance, ""),
        None => mark.message.clone(),
    };
    (mark.kind, source.to_owned(), text, (!mark.by.is_empty()).then_some(mark.at_ms))
}

/// Keeps the first of the marks with the same [`fold_key`].
fn fold_repeats(marks: Vec<Mark>) -> Vec<Mark> {
    let mut positions = BTreeMap::new();
    let mut folded = Vec::<(Mark, usize)>::new();
    for mark in marks {
        let position = *positions.entry(fold_key(&mark)).or_insert(folded.len());
        match folded.get_mut(position) {
            Some((_, repeats)) => *repeats += 1,
            None => folded.push((mark, 0)),
        }
    }

    let annotate = |(mut mark, repeats): (Mark, usize)| {
        if repeats > 0 {
            mark.message += &format!(" (and {repeats} more like it)");
        }
        mark
    };
    folded.into_iter().map(annotate).collect()
}
