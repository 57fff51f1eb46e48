//! Runs the seeds of one scenario, and checks that they reach the events that the scenario is for.

use crate::coverage::Coverage;
use crate::run::run;

pub struct Sweep<'a> {
    /// The first seed of each range.
    pub first_seeds: &'a [u64],
    /// The number of seeds in each range that reach every event. CI runs a part of them.
    pub covering_count: u64,
    /// Further seeds for CI, which reach the events that its part misses. A plain `cargo test` leaves them out.
    pub pinned_seeds: &'a [u64],
    /// Every fiftieth world is large, and slow.
    pub has_large_worlds: bool,
    pub events: &'a [&'a str],
}

impl Sweep<'_> {
    pub fn check(&self) {
        if crate::number_from_environment("NODECTL_SIM_SEED").is_some() {
            return;
        }

        let count = crate::seed_count(self.covering_count);
        let must_cover = count >= self.covering_count
            || (crate::runs_all_tests() && count >= crate::ci_seed_count(self.covering_count));
        let mut seeds: Vec<u64> = self.seeds(0..count).collect();
        if must_cover {
            seeds.extend(self.pinned_seeds);
        }

        let coverage = run_all(&seeds);
        let mut missing = self.events.to_vec();
        missing.retain(|event| !coverage.counts.contains_key(event));
        if must_cover && !missing.is_empty() {
            panic!(
                "never happened: {missing:#?}\nseeds to pin: {:#?}",
                self.find_seeds(count, missing.clone())
            );
        }
    }

    fn seeds(&self, offsets: std::ops::Range<u64>) -> impl Iterator<Item = u64> {
        offsets
            .flat_map(|offset| self.first_seeds.iter().map(move |first| first + offset))
            .filter(|seed| self.has_large_worlds || seed % 50 != 49)
    }

    /// Searches the remaining covering seeds, because any change to the product can alter what a seed reaches.
    fn find_seeds(&self, first_offset: u64, mut missing: Vec<&str>) -> Vec<String> {
        let mut found = Vec::new();
        for seed in self.seeds(first_offset..self.covering_count) {
            let report = run(seed, false).unwrap_or_else(|failure| panic!("{}", crate::tell(seed, &failure)));
            let reached = missing.extract_if(.., |event| report.coverage.counts.contains_key(*event));
            found.extend(reached.map(|event| format!("{seed}: {event}")));
            if missing.is_empty() {
                break;
            }
        }
        found
    }
}

fn run_all(seeds: &[u64]) -> Coverage {
    let mut coverage = Coverage::default();
    let mut failed = Vec::new();
    let mut event_count = 0;
    for (seed, result) in crate::run_in_parallel(seeds) {
        match result {
            Ok(report) => {
                coverage.merge(&report.coverage);
                event_count += report.events;
            }
            Err(failure) => failed.push((seed, crate::tell(seed, &failure))),
        }
    }

    println!("{} seeds, {event_count} events", seeds.len());
    for (event, times) in &coverage.counts {
        println!("{times:>8} {event}");
    }

    if let Some((seed, _)) = failed.first() {
        println!("{}", run(*seed, true).err().map(|failure| failure.trace).unwrap_or_default());
        let messages: Vec<String> = failed.into_iter().map(|(_, message)| message).collect();
        panic!("{}", messages.join("\n"));
    }
    coverage
}
