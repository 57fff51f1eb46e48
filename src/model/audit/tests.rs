//! The limits, amendments, queries and chains of the whole log.

use super::*;
use crate::command::{Action, Command};

fn entry(id: u64, tenant: &str, outcome: AuditOutcome) -> AuditEntry {
    let tenant = TenantName::new(tenant).ok();
    AuditEntry { id, at: Timestamp::from_unix_ms(id), tenant, outcome, count: 1, ..AuditEntry::default() }
}

fn of_tenant(tenant: &str) -> AuditQuery {
    AuditQuery { tenant: TenantName::new(tenant).ok(), ..AuditQuery::default() }
}

fn ids(log: &AuditLog, query: &AuditQuery, limit: usize) -> Vec<u64> {
    log.find(query, limit).iter().map(|entry| entry.id).collect()
}

#[test]
fn audit_log_eviction_is_fair_across_tenants_and_denials() {
    let (mut log, mut id) = (AuditLog::default(), 0);
    for (tenant, outcome, count) in [
        ("quiet", AuditOutcome::Ok, 3),
        ("quiet", AuditOutcome::Refused, 1_500),
        ("a", AuditOutcome::Ok, 10_500),
        ("b", AuditOutcome::Ok, 10_500),
    ] {
        for _ in 0..count {
            id += 1;
            log.put(&entry(id, tenant, outcome), true);
        }
    }

    let quiet = ids(&log, &of_tenant("quiet"), usize::MAX);
    assert_eq!(quiet[REFUSALS_PER_TENANT_MAX..], [3, 2, 1]);
    assert_eq!((log.len, log.records().count()), (ENTRIES_MAX, ENTRIES_MAX));

    let [a, b] = ["a", "b"].map(|tenant| ids(&log, &of_tenant(tenant), usize::MAX));
    assert!(a.len().abs_diff(b.len()) <= 1, "{} and {}", a.len(), b.len());
    assert_eq!(b[0], id);
}

#[test]
fn an_amendment_replaces_its_entry_and_survives_a_repeated_batch() {
    let mut log = AuditLog::default();
    for outcome in [AuditOutcome::Ok, AuditOutcome::Refused, AuditOutcome::Ok] {
        log.put(&entry(1, "a", outcome), true);
    }
    assert_eq!(log.find(&AuditQuery::default(), 9), [&entry(1, "a", AuditOutcome::Refused)]);

    let mut restored = AuditLog::default();
    for (entry, is_in_tenant_log) in log.records() {
        restored.restore(entry.clone(), is_in_tenant_log);
    }
    assert_eq!(restored, log);
}

#[test]
fn pages_merge_the_partitions_and_an_unknown_tenant_gets_none() {
    let entries = [
        entry(1, "default", AuditOutcome::Ok),
        entry(2, "", AuditOutcome::Ok),
        entry(3, "default", AuditOutcome::Refused),
        entry(4, "future", AuditOutcome::Failed),
    ];

    let mut state = ClusterState::default();
    let action = Action::Audit(AuditBatch { entries: entries.to_vec() });
    let (outcome, events) = state.apply(1, &Command::new(Timestamp::default(), "test", action));
    assert!(outcome.touched.is_empty() && events.is_empty());

    let all = AuditQuery::default();
    assert_eq!(ids(&state.audit, &all, 2), [4, 3]);
    assert_eq!(ids(&state.audit, &AuditQuery { before: Some(entries[2].position()), ..all }, 2), [2, 1]);
    assert_eq!(ids(&state.audit, &of_tenant("default"), 9), [3, 1]);
    assert!(ids(&state.audit, &of_tenant("future"), 9).is_empty());
}

#[test]
fn a_rejected_command_does_not_store_its_entry() {
    let mut state = ClusterState::default();
    let audit = Some(AuditBatch { entries: vec![entry(1, "default", AuditOutcome::Ok)] });
    let command = Command::new(Timestamp::default(), "test", Action::RevokeToken { id: "none".into() });
    let (outcome, _) = state.apply(1, &Command { audit, ..command });
    assert!(outcome.result.is_some());
    assert_eq!(state.audit, AuditLog::default());
}

#[test]
fn a_user_is_found_by_name_or_id() {
    let (user, credential) = ("ann#1a2b3c4d".to_owned(), "login 1a2b3c4d".to_owned());
    let entry = AuditEntry { user, credential, ..AuditEntry::default() };
    let matches = |user: &str| AuditQuery { user: user.into(), ..AuditQuery::default() }.matches(&entry);
    for user in ["ann", "ann#1a2b3c4d", "1a2b3c4d", "1a2b3c4d000000000000000000000000"] {
        assert!(matches(user), "{user}");
    }
    assert!(!matches("an") && !matches("login"));
}

fn is_intact(log: &AuditLog) -> bool {
    log.verify(&AuditQuery::default()).iter().all(|log| log.problems.is_empty())
}

#[test]
fn one_member_cannot_displace_the_changes_or_refusals_of_another() {
    let (mut log, mut id) = (AuditLog::default(), 0);
    for (credential, outcome, count) in [
        ("login ann", AuditOutcome::Ok, 3),
        ("login ann", AuditOutcome::Refused, 1),
        ("login bob", AuditOutcome::Ok, 10_500),
        ("login bob", AuditOutcome::Refused, 1_100),
    ] {
        for _ in 0..count {
            id += 1;
            log.put_linked(&AuditEntry { credential: credential.into(), ..entry(id, "a", outcome) }, true);
        }
    }

    assert_eq!(ids(&log, &AuditQuery { user: "ann".into(), ..of_tenant("a") }, 9), [4, 3, 2, 1]);
    assert_eq!(ids(&log, &of_tenant("a"), 1), [id]);
    assert!(log.len <= CHANGES_PER_TENANT_MAX + REFUSALS_PER_TENANT_MAX);

    let verified = &log.verify(&of_tenant("a"))[0];
    assert_eq!((verified.entry_count as u64 + verified.head.dropped, verified.problems.len()), (id, 0));
}

#[test]
fn an_amendment_gets_a_new_link_and_a_repeated_batch_gets_none() {
    let mut log = AuditLog::default();
    let started = entry(1, "a", AuditOutcome::Ok);
    let completed = AuditEntry { detail: "sha256:1".into(), ..started.clone() };
    let failed = AuditEntry { outcome: AuditOutcome::Failed, ..completed.clone() };
    for version in [&started, &started, &completed, &started, &failed, &failed, &completed] {
        log.put_linked(version, true);
        assert!(is_intact(&log));
    }

    let found = log.find(&AuditQuery::default(), 9);
    assert_eq!((found.len(), found[0].outcome), (1, AuditOutcome::Failed));
    assert_eq!(found[0].link.unwrap().sequence, 3);
}

#[test]
fn entries_of_level_2_are_linked_when_the_level_rises() {
    let mut state = ClusterState::default();
    let apply = |state: &mut ClusterState, action| {
        state.apply(state.index + 1, &Command::new(Timestamp::default(), "test", action));
    };
    let entries = vec![entry(1, "default", AuditOutcome::Refused), entry(2, "default", AuditOutcome::Ok)];
    apply(&mut state, Action::RaiseFeatureLevel { level: 2 });
    apply(&mut state, Action::Audit(AuditBatch { entries: entries.clone() }));
    assert_eq!(state.audit.find(&AuditQuery::default(), 9), [&entries[1], &entries[0]]);
    assert_eq!(state.audit.heads().count(), 0);

    apply(&mut state, Action::RaiseFeatureLevel { level: LEVEL_3 });

    let found = state.audit.find(&AuditQuery::default(), 9);
    assert_eq!(found.iter().map(|entry| entry.link.unwrap().sequence).collect::<Vec<_>>(), [2, 1]);
    assert!(is_intact(&state.audit));
}

#[test]
fn a_log_that_lost_all_its_entries_fails_verification() {
    let mut log = AuditLog::default();
    log.put_linked(&entry(1, "a", AuditOutcome::Ok), true);
    log.partitions.clear();
    assert!(!is_intact(&log));
}
