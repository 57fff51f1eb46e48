//! Parses a process's `standby`: a boolean or a table.

use crate::app::ProcessSpec;
use crate::app::placement::Placement;
use crate::app::volume::standby::StandbySpec;
use crate::manifest::parser::process::{HOUR, duration};
use crate::manifest::parser::reader::{Keys, Section};
use std::time::Duration;

const STANDBY_KEYS: Keys = Keys { known: &["every", "max_loss", "max_pause"], later: &[], elsewhere: &[] };
/// Time for a reboot, which loses nothing.
const RESCHEDULE: Duration = Duration::from_mins(5);
/// The time in which a node is found to be down and its lease ends. It counts as lost.
const LOSS_MARGIN: Duration = Duration::from_secs(30);

/// Call after `exclusive` and `reschedule` are read.
pub(crate) fn read(process: &Section<'_>, placement: &mut Placement) {
    let Some(field) = process.get("standby") else { return };
    placement.standby = match field.scalar_text().as_deref() {
        Some("true") => Some(StandbySpec::default()),
        Some("false") => None,
        _ => field.section(field.inside(), "{ every = \"1m\", max_loss = \"5m\" }").map(|it| table(&it)),
    };
    if placement.standby.is_none_or(|standby| standby.max_loss.is_none()) {
        return;
    }

    if crate::manifest::parser::process::count_of(process) > 1
        || (process.get("exclusive").is_some() && !placement.exclusive)
    {
        field.fail("has max_loss, which needs an exclusive process with one instance: remove max_loss to fail over by hand");
        return;
    }
    placement.exclusive = true;
    if process.get("reschedule").is_none() {
        placement.reschedule = RESCHEDULE;
    }
}

pub(crate) fn check_volumes(process: &Section<'_>, spec: &ProcessSpec) {
    let Some(field) = process.get("standby").filter(|_| spec.placement.standby.is_some()) else { return };
    if spec.mounts.iter().any(|mount| mount.is_shared()) {
        field.fail("cannot be combined with a shared volume");
    } else if spec.volumes().next().is_none() {
        field.fail("needs a named volume to copy: add volumes = [\"data:/data\"]");
    } else if spec.placement.extent.follows_nodes() {
        field.fail("cannot be combined with per_zone or everywhere");
    }
}

fn table(section: &Section<'_>) -> StandbySpec {
    section.check_keys(&STANDBY_KEYS);
    let span = |key: &str, min: Duration, max: Duration, example: &str| {
        section.get(key).and_then(|field| duration(&field, min, max, example))
    };

    let default = StandbySpec::default();
    let every = span("every", Duration::from_secs(1), HOUR, "1m").unwrap_or(default.every);
    let max_pause = span("max_pause", Duration::from_millis(100), Duration::from_secs(10), "2s");
    StandbySpec {
        every,
        max_loss: span("max_loss", every + LOSS_MARGIN, 24 * HOUR, "5m"),
        max_pause: max_pause.unwrap_or(default.max_pause),
    }
}

#[cfg(test)]
mod tests {
    fn parse(keys: &str) -> Result<(bool, u64), String> {
        let text = format!("app = 'shop'\n[process.db]\n{keys}");
        let manifest = crate::manifest::parse("f", &text).map_err(|errors| errors[0].to_string())?;
        let placement = &manifest.spec.processes.values().next().unwrap().placement;
        Ok((placement.exclusive, placement.reschedule.as_secs()))
    }

    #[test]
    fn max_loss_implies_a_lease_and_time_for_a_reboot() {
        assert_eq!(parse("volumes = ['data:/data']\nstandby = true"), Ok((false, 10)));
        assert_eq!(parse("volumes = ['data:/data']\nstandby.max_loss = '5m'"), Ok((true, 300)));
    }

    #[test]
    fn contradictions_are_refused_with_their_cause() {
        for (keys, problem) in [
            ("standby = true", "needs a named volume"),
            ("standby = true\nvolumes = [{ name = 'a', path = '/a', shared = true }]", "shared volume"),
            ("standby.max_loss = '1m'\nvolumes = ['data:/data']", "from \"90s\""),
            ("standby.max_loss = '5m'\nvolumes = ['data:/data']\ncount = 2", "one instance"),
        ] {
            let error = parse(keys).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }
}
