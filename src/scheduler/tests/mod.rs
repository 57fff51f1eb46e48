//! Property tests and scripted scenarios.

pub(super) mod properties;
pub(super) mod properties_placement;
pub(super) mod properties_shared;
pub(super) mod scenarios;
pub(super) mod script;
pub(super) mod script_stages;
#[path = "../../../tests/support/skipped.rs"]
pub(super) mod skipped;
mod state;

use proptest::test_runner::Config;

fn proptest_config() -> Config {
    Config { cases: skipped::rounds(256), failure_persistence: None, ..Config::default() }
}
