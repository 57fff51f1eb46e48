//! Whether the simulator would notice: each planted bug must be, by an invariant that is about
//! it, within some seeds. Without the bug the same seeds are clean, which other tests check.

use crate::run::run;
use crate::scenarios::volumes::{DEFAULT_SEEDS, FIRST_SEED};
use crate::scenarios::{late_leases, operations};
use nodectl_model::planted::{Bug, plant};

/// Seeds that a bug may stay unnoticed for. All below the default number, which runs clean.
const WITHIN: u64 = 199;

/// A bug, and who may notice it first.
const BUGS: [(Bug, &[&str]); 20] = [
    (Bug::StopsByAnOldView, &["wanted"]),
    (Bug::TakesOlderViews, &["versions"]),
    (Bug::IgnoresWhatWasHeard, &["converges"]),
    (Bug::StopsWithoutDrain, &["drained"]),
    (Bug::RestartsBeforeTheEnd, &["one_attempt"]),
    (Bug::AdoptsWithoutProbes, &["converges"]),
    (Bug::TrustsTheClock, &["converges"]),
    (Bug::StartsUnconfirmed, &["exclusive"]),
    (Bug::TakesLateReports, &["observed"]),
    (Bug::IgnoresWhatChangesExpect, &["closed_nodes", "one_deployment", "doubles"]),
    (Bug::PlacesTwice, &["doubles"]),
    (Bug::ForgetsAnIndex, &["indexes"]),
    (Bug::DeploysTwice, &["one_deployment"]),
    (Bug::TimeGoesBack, &["time"]),
    (Bug::TakesAnyDifference, &["converges", "tables"]),
    (Bug::KeepsWhatIsGone, &["converges", "tables"]),
    (Bug::StopsOldFirst, &["floor", "serving"]),
    (Bug::ReplacesOnTrial, &["floor", "serving"]),
    (Bug::ForgetsDeadlines, &["deadline"]),
    (Bug::ForgetsWhatWaits, &["converges"]),
];

/// No bug stays in the thread, however a run ends.
struct Planted;

impl Drop for Planted {
    fn drop(&mut self) {
        plant(None);
    }
}

#[test]
fn lease_counted_from_its_arrival_is_noticed() {
    if !crate::skipped::runs_slow_tests() {
        return;
    }

    let _planted = Planted;
    plant(Some(Bug::RenewsFromTheAnswer));
    let failures = late_leases::SEEDS.filter_map(|seed| run(seed, false).err());
    let invariants: Vec<&str> = failures.map(|failure| failure.invariant).take(2).collect();
    assert_eq!(invariants, ["exclusive", "exclusive"]);
}

#[test]
fn planted_volume_bugs_are_noticed() {
    if !crate::skipped::runs_slow_tests() {
        return;
    }

    for (bug, invariant) in
        [(Bug::IgnoresOtherProcesses, "one_writer"), (Bug::StopsWithoutPlace, "successor")]
    {
        let _planted = Planted;
        plant(Some(bug));
        let failure = (FIRST_SEED..FIRST_SEED + DEFAULT_SEEDS).find_map(|seed| run(seed, false).err());
        assert_eq!(failure.map(|failure| failure.invariant), Some(invariant), "{bug:?}");
    }
}

#[test]
#[ignore = "long: just test-full"]
fn planted_operation_bugs_are_noticed() {
    for seed in operations::IMPORT_SEEDS {
        run(seed, false).unwrap_or_else(|failure| panic!("{}", crate::tell(seed, &failure)));
    }

    for (bug, invariant, seeds) in [
        (Bug::AcceptsImport, "lasts", operations::IMPORT_SEEDS),
        (Bug::ReplacesHotfix, "lasts", operations::SEEDS),
        (Bug::SuspendsLikeStop, "resumes", operations::SEEDS),
    ] {
        let _planted = Planted;
        plant(Some(bug));
        let mut failures = seeds.take(49).filter_map(|seed| Some((seed, run(seed, false).err()?)));
        let noticed = failures.find(|(_, failure)| failure.invariant == invariant);
        let (seed, failure) = noticed.unwrap_or_else(|| panic!("{bug:?} was not noticed by {invariant}"));
        println!("{bug:?}: {}", crate::tell(seed, &failure));
    }
}

#[test]
#[ignore = "long: just test-full"]
fn every_planted_bug_is_noticed() {
    let mut missed = Vec::new();
    for (bug, watchers) in BUGS {
        let planted = Planted;
        plant(Some(bug));

        // The large worlds are slow, and show no more.
        let seeds = (1..=WITHIN).filter(|seed| seed % 50 != 49);
        let noticed =
            seeds.map(|seed| (seed, run(seed, false))).find_map(|(seed, ran)| Some((seed, ran.err()?)));
        drop(planted);

        match noticed {
            Some((seed, failure)) => {
                println!("{bug:?}: {} noticed at seed {seed}, {}", failure.invariant, failure.message);
                if !watchers.contains(&failure.invariant) {
                    missed.push(format!("{bug:?} was noticed by {}, not by {watchers:?}", failure.invariant));
                }
            }
            None => missed.push(format!("{bug:?} was not noticed within {WITHIN} seeds")),
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}
