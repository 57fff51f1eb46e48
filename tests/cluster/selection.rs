//! Selects the tests with real nodes that a plain `cargo test` runs. All of them together take too long for that.

use crate::harness::{missing, text};
use crate::skipped::{Mode, NOT_BY_DEFAULT, mode, skipped};

/// One test for each main job. None of them needs a program that a minimal system lacks.
const DEFAULT_TESTS: [&str; 10] = [
    "builds::a_dockerfile_is_built_cached_and_deployed",
    "apps::deploys::deploy_survives_leader_failover_without_failed_requests",
    "nodes::faults::node_sigkill_fails_no_request_and_containers_are_adopted",
    "nodes::joining::retried_join_consumes_one_token_use",
    "nodes::leaders::no_acknowledged_write_is_lost_when_leaders_are_killed",
    "traffic::names::apps_reach_each_other_by_internal_name",
    "single::a_bad_release_leaves_the_good_one_serving",
    "single::a_container_is_confined",
    "single::a_folder_is_served_as_a_static_site_across_restart",
    "storage::volumes::volume_data_survives_restarts_deploys_and_app_removal",
];

/// Tests of several nodes that need no containers. Without root, they run in trial mode.
const TRIAL_TESTS: [&str; 15] = [
    "nodes::concurrent_writes::concurrent_config_changes_are_answered_with_their_own_versions",
    "nodes::leaders::full_cluster_restart_loses_no_writes",
    "nodes::leaders::no_acknowledged_write_is_lost_when_leaders_are_killed",
    "nodes::leaders::paused_follower_serves_no_stale_reads",
    "nodes::leaders::paused_leader_serves_no_stale_reads",
    "nodes::leaders::stopped_or_killed_dev_cluster_leaves_nothing_behind",
    "nodes::leaders::writes_through_followers_survive_leader_kills",
    "nodes::leaving::leader_can_leave_a_two_server_cluster",
    "nodes::leaving::server_removed_while_paused_stops_on_resume",
    "nodes::leaving::two_of_three_servers_can_leave_concurrently",
    "nodes::partitions::membership_changes_lose_no_concurrent_writes",
    "nodes::partitions::node_rejoins_with_its_disk_or_an_empty_one",
    "nodes::partitions::removed_node_is_rejected_on_existing_connections",
    "nodes::partitions::without_quorum_stale_reads_work_and_write_errors_list_missing_servers",
    "nodes::ports::events_after_an_outage_of_all_servers_carry_the_current_time",
];

/// The programs that the other tests may use without a check of their own.
const COMMON_PROGRAMS: [&str; 5] = ["curl", "git", "ip", "nsenter", "unshare"];

/// The options of the test harness whose value may be the next argument.
const OPTIONS_WITH_VALUES: [&str; 6] = ["--color", "--format", "--logfile", "--skip", "--test-threads", "-Z"];

/// Whether the calling test is selected, and this machine can run nodes. Reports a skip if not.
pub fn can_run_nodes() -> bool {
    if let Some(reason) = missing() {
        skipped(reason);
        return false;
    }
    if std::thread::current().name().is_some_and(|name| DEFAULT_TESTS.contains(&name)) {
        return crate::skipped::has_programs(&["nsenter"]);
    }
    if mode() == Mode::Default && !selects_tests(std::env::args().skip(1)) {
        skipped(NOT_BY_DEFAULT);
        return false;
    }

    crate::skipped::has_programs(&COMMON_PROGRAMS)
}

/// Whether the calling test falls back to trial mode.
pub fn uses_trial_mode() -> bool {
    !crate::skipped::is_privileged()
        && std::thread::current().name().is_some_and(|name| TRIAL_TESTS.contains(&name))
}

/// Whether this user can run nodes in trial mode. Reports a skip if not.
pub fn can_run_trial_nodes() -> bool {
    // capabilities(7): KILL, SETGID, SETUID and SETPCAP.
    let can_run = !crate::skipped::is_user_0() || crate::skipped::has_capabilities(&[5, 6, 7, 8]);
    if !can_run {
        skipped("needs root that can change user, or an ordinary user");
    }
    can_run
}

/// Whether the arguments of the test harness name tests, or ask for the long ones.
fn selects_tests(mut arguments: impl Iterator<Item = String>) -> bool {
    while let Some(argument) = arguments.next() {
        if OPTIONS_WITH_VALUES.contains(&argument.as_str()) {
            arguments.next();
        } else if !argument.starts_with('-') || argument.ends_with("-ignored") {
            return true;
        }
    }
    false
}

#[test]
fn a_name_or_a_request_for_long_tests_overrides_the_default_selection() {
    for (arguments, expected) in [
        ("", false),
        ("--nocapture --test-threads 2 --skip zones", false),
        ("--test-threads=2 zones", true),
        ("--include-ignored", true),
    ] {
        assert_eq!(selects_tests(arguments.split_whitespace().map(String::from)), expected, "{arguments}");
    }
}

#[test]
fn every_default_test_exists() {
    let list = std::process::Command::new(std::env::current_exe().unwrap()).arg("--list").output().unwrap();
    let list = text(&list.stdout);
    for name in DEFAULT_TESTS.into_iter().chain(TRIAL_TESTS) {
        assert!(list.lines().any(|line| line == format!("{name}: test")), "{name}");
    }
}
