//! The changes that users made, from the audit log and the records of `run` commands. Pure.
//!
//! A call that has an event of its own only adds its user to that event's mark. Any other call becomes a mark.

use super::marks::{Mark, Weight};
use super::reliance::Reliance;
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::audit::{AuditEntry, AuditOutcome, AuditQuery};
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::task::{Kind, State, Task};
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;

/// The kinds of marks.
const CHANGE: &str = "change";
const TASK: &str = "task";
/// A call's event follows within this time, which includes the lookup of an image.
const EVENT_DELAY_MS: u64 = 15_000;
/// Different servers may stamp a call and its event.
const CLOCK_SKEW_MS: u64 = 250;

const EXEC: &str = "Instances/Exec";
const REVOKE: &str = "Network/Revoke";
const RUN: &str = "Tasks/Start";
/// These change every app of a tenant or of the cluster.
const SHARED_METHODS: [&str; 4] =
    ["Ingress/RemoveCertificate", "Ingress/SetOptions", "Network/SetOptions", "Tenants/SetQuota"];

/// The descriptions of calls, with `{}` for the target. Any other call has its name from the audit log.
const PHRASES: [(&str, &str); 33] = [
    ("Apps/CancelDeployment", "deployment cancelled"),
    ("Apps/Deploy", "deployed"),
    ("Apps/Scale", "scaled"),
    ("Backups/Restore", "backup of {} restored"),
    ("Controls/AddBlocks", "clients blocked"),
    ("Controls/RemoveBlocks", "clients unblocked"),
    ("Controls/SetMaintenance", "maintenance mode set"),
    ("DataRollbacks/Start", "rolled back with its data"),
    ("DatabaseAdmin/AddUser", "database user added"),
    ("DatabaseAdmin/ChangePassword", "database password changed"),
    ("DatabaseAdmin/RemoveUser", "database user removed"),
    ("DatabaseAdmin/ResetUser", "password of a database user reset"),
    ("DatabaseAdmin/Restore", "database restored"),
    ("DatabaseRoles/Failover", "failover requested"),
    ("DatabaseRoles/Switchover", "switchover requested"),
    ("Databases/Attach", "database attached"),
    ("Databases/Create", "database created"),
    ("Databases/Detach", "database detached"),
    ("Databases/EndSession", "ended"),
    ("Databases/Update", "database changed"),
    ("Edits/AddDomain", "domain added"),
    ("Edits/RemoveDomain", "domain removed"),
    ("Edits/Set", "manifest edited"),
    ("Ingress/RemoveCertificate", "certificate {} removed"),
    ("Ingress/SetOptions", "ingress options changed"),
    ("Network/RemoveGroup", "egress group {} removed"),
    ("Network/SetGroup", "egress group {} changed"),
    ("Network/SetOptions", "network options changed"),
    ("Outside/Remove", "outside service {} removed"),
    ("Outside/Set", "outside service {} changed"),
    ("Tenants/SetQuota", "quota changed"),
    ("Tunnels/Copy", "files of {} copied"),
    ("Tunnels/Forward", "port of {} forwarded"),
];

pub struct Changes<'a> {
    state: &'a ClusterState,
    /// The calls that may have taken effect, newest first.
    calls: Vec<&'a AuditEntry>,
    runs: Vec<Task>,
}

enum Treatment {
    /// The call cannot affect a running app.
    Ignored,
    /// The call has events, whose marks have these kinds.
    Explains(&'static [&'static str]),
    Listed,
}

impl<'a> Changes<'a> {
    /// `may_audit` tells whether the caller may read a tenant's audit log, or with `None` the cluster's.
    pub fn during(
        state: &'a ClusterState,
        range: v1::TimePeriod,
        may_audit: impl Fn(Option<&TenantName>) -> bool,
    ) -> Self {
        let query = AuditQuery { since: Timestamp::from_unix_ms(range.from_ms), ..AuditQuery::default() };
        let mut calls = state.audit.find(&query, usize::MAX);
        calls.retain(|call| {
            matches!(call.outcome, AuditOutcome::Ok | AuditOutcome::Unknown)
                && !call.detail.contains("dry run")
                && may_audit(call.tenant.as_ref())
        });

        let mut runs = state.tasks();
        runs.retain(|task| task.kind == Kind::Run);
        Self { state, calls, runs }
    }

    /// Adds the changes of `app` itself to its `marks`, which are sorted by time.
    pub fn add_own(&self, app: &App, marks: &mut Vec<Mark>) {
        let key = &app.key;
        let revoked = format!("from {}/{}", key.tenant, key.app);
        let mut added: Vec<Mark> = self.runs_of(app).map(|task| self.run_mark(task)).collect();

        for call in self.calls_since(app) {
            let is_in_tenant = call.tenant.as_ref() == Some(&key.tenant);
            if call.method == REVOKE {
                // The entry belongs to the app that was called, but the caller is the one that fails.
                added.extend((call.detail == revoked).then(|| mark_of(call, key)));
            } else if call.app.is_empty() && (is_in_tenant || call.tenant.is_none()) {
                // The event of a secret, a config set or a node has the same target.
                attribute(call, marks, |mark| mark.target == call.target);
            } else if is_in_tenant && call.app == key.app.as_str() && !self.has_run_record(call, app) {
                added.extend(interpret(call, key, marks));
            }
        }
        marks.extend(added);
    }

    /// The changes to things that `app` shares: its tenant's settings, outside services, and the commands, deploys and
    /// scaling of the other clients of its databases. `may_see` selects those clients.
    pub fn around(&self, app: &App, reliance: &Reliance, may_see: impl Fn(&AppKey) -> bool) -> Vec<Mark> {
        let key = &app.key;
        let revoked = format!("from {}", key.tenant);
        let is_shared = |call: &&AuditEntry| {
            let is_in_scope = call.tenant.as_ref().is_none_or(|tenant| *tenant == key.tenant);
            match call.method.as_str() {
                REVOKE => call.detail == revoked,
                "Outside/Set" | "Outside/Remove" => is_in_scope && reliance.names(&call.target),
                "Network/SetGroup" | "Network/RemoveGroup" => {
                    is_in_scope && self.uses_group(app, &call.target)
                }
                method => is_in_scope && SHARED_METHODS.contains(&method),
            }
        };
        let mut marks: Vec<Mark> =
            self.calls_since(app).filter(is_shared).map(|call| mark_of(call, key)).collect();

        let neighbour = |name: &str| {
            let other = AppKey { tenant: key.tenant.clone(), app: AppName::new(name).ok()? };
            let other = self.state.app(&other).filter(|_| other != *key && may_see(&other))?;
            reliance.shares_database_with(self.state, other).then_some(other)
        };
        let named = |name: &str, mark: Mark| Mark {
            message: format!("{name}, which uses the same database: {}", mark.message),
            is_of_neighbour: true,
            ..mark
        };
        for task in self.runs.iter().filter(|task| task.tenant == key.tenant.as_str()) {
            if neighbour(&task.owner).is_some_and(|other| other.created_at.unix_ms <= task.created_at_ms) {
                marks.push(named(&task.owner, self.run_mark(task)));
            }
        }
        for call in self.calls_since(app) {
            let weight = match call.method.as_str() {
                EXEC => Weight::Change,
                "Apps/Deploy" | "Apps/Scale" => Weight::Circumstance,
                _ => continue,
            };
            if call.tenant.as_ref() == Some(&key.tenant) && neighbour(&call.app).is_some() {
                marks.push(named(&call.app, Mark { weight, ..mark_of(call, key) }));
            }
        }
        marks
    }

    /// Whether the app's egress, or that of its whole tenant, is limited to a list with this group.
    fn uses_group(&self, app: &App, group: &str) -> bool {
        self.state.egress_groups(app).is_some_and(|groups| groups.contains(group))
    }

    /// Earlier calls concern a removed app or tenant of the same name.
    fn calls_since(&self, app: &App) -> impl Iterator<Item = &'a AuditEntry> {
        let created_at = app.created_at;
        self.calls.iter().copied().take_while(move |call| call.at >= created_at)
    }

    fn runs_of(&self, app: &App) -> impl Iterator<Item = &Task> {
        self.runs.iter().filter(move |task| {
            task.tenant == app.key.tenant.as_str()
                && task.owner == app.key.app.as_str()
                && task.created_at_ms >= app.created_at.unix_ms
        })
    }

    /// A record says more than the call, but only the newest are kept.
    fn has_run_record(&self, call: &AuditEntry, app: &App) -> bool {
        call.method == RUN && self.runs_of(app).any(|task| follows(call, task.created_at_ms))
    }

    /// Names only the program, because arguments often contain passwords.
    fn run_mark(&self, task: &Task) -> Mark {
        let first = task.command.first().map_or("", String::as_str);
        let program = first.trim_start().split(['=', ' ', '\t', '\n']).next().unwrap_or_default();
        let program = if program.is_empty() { "the image's command" } else { program };

        let state = task.observed_state(self.state);
        let ended_ms = task.finished_at_ms.unwrap_or(task.created_at_ms);
        let seconds = ended_ms.saturating_sub(task.created_at_ms) / 1000;
        let outcome = match state {
            State::Running => "still runs".to_owned(),
            State::Lost => "was lost".to_owned(),
            ended => format!("{} after {seconds} s", ended.name().replace('_', " ")),
        };

        let message = format!("run of {program} (task {}), which {outcome}", task.id);
        Mark {
            until_ms: if state == State::Running { u64::MAX } else { ended_ms },
            by: task.created_by.clone(),
            ..Mark::new(task.created_at_ms, TASK, Weight::Change, message)
        }
    }
}

/// Names the user in the `marks` of the call's events, and returns a mark for the call if those do not describe it.
fn interpret(call: &AuditEntry, app: &AppKey, marks: &mut [Mark]) -> Option<Mark> {
    match treatment(&call.method) {
        Treatment::Ignored => None,
        Treatment::Explains(kinds) => {
            for kind in kinds {
                attribute(call, marks, |mark| mark.kind == *kind);
            }
            None
        }
        Treatment::Listed => {
            let mut mark = mark_of(call, app);
            if call.method.starts_with("Edits/") || call.method == "Databases/Update" {
                // An edit takes effect through a deploy.
                let deployed_ms = attribute(call, marks, |mark| mark.kind == "deploy");
                mark.until_ms = deployed_ms.unwrap_or(mark.until_ms);
            }

            // A database that goes down during the rollout of a change goes down for that change.
            let is_caused = |other: &Mark| {
                other.kind == "database"
                    && other.weight == Weight::Outage
                    && (mark.at_ms..mark.until_ms).contains(&other.at_ms)
            };
            if marks.iter().any(is_caused) {
                mark.weight = Weight::Outage;
            }
            Some(mark)
        }
    }
}

/// A method that this list does not know is listed.
fn treatment(method: &str) -> Treatment {
    match method.split_once('/').unwrap_or((method, "")) {
        ("Apps", "Plan")
        | ("Backups", "Run" | "Verify")
        | ("Databases", "GetLogin")
        | ("Edits" | "VolumeData", "Export")
        | ("Network", "Allow")
        | ("Tasks", "Cancel")
        | (
            "Access" | "Alerts" | "Drills" | "Images" | "Logs" | "Previews" | "Registry" | "Repositories",
            _,
        )
        | ("SshKeys" | "Tenants" | "Tokens" | "Uptests", _) => Treatment::Ignored,
        ("Apps", "Deploy" | "Rollback" | "SetTraffic") | ("Git" | "GitDeploys", _) => {
            Treatment::Explains(&["setting", "deploy"])
        }
        ("Config", "Change") | ("Edits", "SetSecret") => Treatment::Explains(&["setting", "deploy"]),
        ("Apps", "Scale") => Treatment::Explains(&["scale"]),
        ("Apps", "Restart") => Treatment::Explains(&["restart"]),
        ("Apps", "Stop" | "Remove") => Treatment::Explains(&["stop"]),
        ("Apps", "Start") => Treatment::Explains(&["start"]),
        ("Databases", "Configure") => Treatment::Explains(&["database"]),
        ("Dependencies", _) => Treatment::Explains(&["access-changed"]),
        ("Jobs", "Run") => Treatment::Explains(&["job"]),
        _ => Treatment::Listed,
    }
}

/// Names the call's user in the first selected mark after it, and returns the end of that mark. Newer calls come
/// first, so a call that changed nothing cannot claim the event of the next one.
fn attribute(call: &AuditEntry, marks: &mut [Mark], is_selected: impl Fn(&Mark) -> bool) -> Option<u64> {
    // The other marks show what the cluster did by itself.
    let is_requested =
        |mark: &Mark| mark.symptom.is_none() && (mark.weight <= Weight::Change || mark.kind == "job");
    let first = marks.partition_point(|mark| mark.at_ms + CLOCK_SKEW_MS < call.at.unix_ms);
    let mut following = marks[first..].iter_mut().take_while(|mark| follows(call, mark.at_ms));

    let mark = following.find(|mark| is_requested(mark) && is_selected(mark))?;
    if mark.by.is_empty() {
        mark.by.clone_from(&call.user);
    }
    Some(mark.until_ms)
}

fn follows(call: &AuditEntry, at_ms: u64) -> bool {
    (call.at.unix_ms.saturating_sub(CLOCK_SKEW_MS)..=call.at.unix_ms + EVENT_DELAY_MS).contains(&at_ms)
}

/// `app` is the one whose incidents list the mark.
fn mark_of(call: &AuditEntry, app: &AppKey) -> Mark {
    let AuditEntry { method, detail, .. } = call;
    let target = match &call.tenant {
        Some(tenant) if *tenant != app.tenant => format!("{tenant}/{}", call.target),
        _ => call.target.clone(),
    };

    let program = detail.split(' ').next().unwrap_or_default();
    let mut message = match (method.as_str(), PHRASES.iter().find(|(known, _)| known == method)) {
        (_, Some((_, phrase))) => format!("{}: {detail}", phrase.replace("{}", &target)),
        // `db connect` is an `exec` of the database's client.
        (EXEC, _) if matches!(program, "psql" | "valkey-cli") => format!("{program} session in {}", call.app),
        (EXEC, _) => format!("exec in {target}: {program}"),
        (REVOKE, _) => format!("allowance revoked: calls to {target} {detail}"),
        (RUN, _) => format!("run of {program}"),
        _ => format!("{method} of {target}: {detail}"),
    };
    message.truncate(message.trim_end_matches([':', ' ']).len());
    if call.outcome == AuditOutcome::Unknown {
        message += " (the call was interrupted)";
    }
    Mark { by: call.user.clone(), ..Mark::new(call.at.unix_ms, CHANGE, Weight::Change, message) }
}
