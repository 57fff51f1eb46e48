//! Reads the history of an app and of everything that it relies on, as far as the caller may see it.

use super::quotes::Source;
use crate::public::logs::ErrorSearch;
use crate::{Api, Fault, auth};
use futures_util::future::join_all;
use nodectl_controller::history::changes::Changes;
use nodectl_controller::history::incidents::{LATENCY_BASELINE_MS, Timeline};
use nodectl_controller::history::log_errors::{self, LogErrors};
use nodectl_controller::history::marks::{self, Mark};
use nodectl_controller::history::reliance::{Reliance, Upstream};
use nodectl_controller::history::shared::{self, Audience};
use nodectl_controller::history::{Entry, Excerpt, Point, Query, Resolution, Subject};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::ids::{NodeId, TenantName};
use nodectl_model::ingress::certificates::CertificateIndex;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// Each read holds some megabytes.
pub(super) const CONCURRENT_READS: usize = 8;
/// On more nodes than this, a single busy one explains little.
const BUSY_NODES_MAX: usize = 10;
/// Later reads leave the other servers alone, because each read may wait for a slow one.
const REMOTE_TIME_MAX: Duration = Duration::from_secs(4);
/// The time for the search for new errors, in the logs of all apps.
const ERRORS_TIME_MAX: Duration = Duration::from_secs(6);

/// The reads of one call, all for the same range.
pub(super) struct Reader<'a> {
    pub api: &'a Api,
    pub state: &'a ClusterState,
    pub resolution: Resolution,
    /// The journal of the events that belong to no app. It has those of every tenant.
    pub cluster: Vec<Entry>,
    /// Whether the other servers are left alone.
    pub is_brief: bool,
    pub range: v1::TimePeriod,
    certificates: CertificateIndex,
    changes: Changes<'a>,
    remote_deadline: Instant,
    error_search: ErrorSearch<'a>,
    errors_deadline: Instant,
    has_skipped_servers: AtomicBool,
}

/// The history of one app.
pub(super) struct Evidence {
    pub excerpt: Excerpt,
    pub reliance: Reliance,
    pub marks: Vec<Mark>,
    earlier_points: BTreeMap<u64, Point>,
    step_ms: u64,
}

impl Evidence {
    pub fn timeline(&self, range: v1::TimePeriod) -> Timeline<'_> {
        Timeline {
            range,
            step_ms: self.step_ms,
            points: &self.excerpt.points,
            earlier_points: &self.earlier_points,
            marks: &self.marks,
        }
    }
}

impl<'a> Reader<'a> {
    pub async fn open(
        api: &'a Api,
        state: &'a ClusterState,
        range: v1::TimePeriod,
        resolution: Resolution,
        is_brief: bool,
    ) -> Result<Self, Fault> {
        let certificates = CertificateIndex::of(state);
        let changes = Changes::during(state, range, may_audit);
        let mut reader = Self {
            api,
            state,
            resolution,
            cluster: Vec::new(),
            is_brief,
            range,
            certificates,
            changes,
            remote_deadline: Instant::now() + REMOTE_TIME_MAX,
            error_search: ErrorSearch::new(api, state),
            errors_deadline: Instant::now() + ERRORS_TIME_MAX,
            has_skipped_servers: AtomicBool::new(false),
        };
        reader.cluster = reader.read(whole_journal(Subject::Cluster)).await?.entries;
        Ok(reader)
    }

    /// Whether a read came too late to ask the other servers.
    pub fn has_skipped_servers(&self) -> bool {
        self.has_skipped_servers.load(Ordering::Relaxed)
    }

    /// The app's own history, with the events of its nodes, certificates and secrets.
    pub async fn evidence(&self, app: &App) -> Result<Evidence, Fault> {
        let subject = Subject::of(app);
        let earlier = Query {
            from_ms: self.range.from_ms.saturating_sub(LATENCY_BASELINE_MS).max(app.created_at.unix_ms),
            until_ms: Resolution::Coarse.start_of(self.range.from_ms).saturating_sub(1),
            resolution: Some(Resolution::Coarse),
            ..self.points_of(subject)
        };
        let (journal, recent, earlier) = tokio::try_join!(
            self.read(whole_journal(subject)),
            self.read(self.points_of(subject)),
            self.read(earlier)
        )?;
        let excerpt = Excerpt { points: recent.points, ..journal };

        let (reliance, marks) = self.interpret(app, &excerpt.entries);
        Ok(Evidence {
            excerpt,
            reliance,
            marks,
            earlier_points: earlier.points,
            step_ms: self.resolution.step_ms(),
        })
    }

    /// Adds the marks of the errors that are new in the app's logs. Returns whether it read all of `range`.
    pub async fn add_log_errors(
        &self,
        app: &App,
        range: v1::TimePeriod,
        evidence: &mut Evidence,
    ) -> Result<bool, Fault> {
        let search = &self.error_search;
        let runs = log_errors::runs(self.state, app, &evidence.excerpt.entries);
        let range_ms = range.from_ms..range.until_ms;
        if self.is_brief
            || !search.may_have_errors(&app.key, &runs, range_ms.clone(), self.errors_deadline).await
        {
            return Ok(true);
        }

        let found = search.find(&app.key, runs, range_ms, self.errors_deadline).await?;
        evidence.marks.extend(found.errors.iter().map(LogErrors::to_mark));
        evidence.marks.sort();
        Ok(!found.is_partial)
    }

    pub fn interpret(&self, app: &App, entries: &[Entry]) -> (Reliance, Vec<Mark>) {
        let audience = if auth::is_administrator() {
            Audience::Cluster
        } else if auth::has_role(&app.key.tenant, None, Role::Viewer) {
            Audience::Tenant
        } else {
            Audience::App
        };

        let reliance = Reliance::of(self.state, app, entries, &self.certificates, auth::sees_app);
        let mut marks = marks::of_app(entries);
        marks.extend(shared::marks_for(app, &reliance, entries, &self.cluster, audience));
        marks.sort();
        (reliance, marks)
    }

    /// Adds the changes of users, and the marks of the databases and apps that `app` calls and of the load of its
    /// nodes. Returns those databases and apps, the nearest first.
    pub async fn add_surroundings(
        &self,
        app: &App,
        reliance: &Reliance,
        marks: &mut Vec<Mark>,
    ) -> Result<Vec<Source>, Fault> {
        self.changes.add_own(app, marks);
        let mut added = self.changes.around(app, reliance, auth::sees_app);
        let mut sources = Vec::new();
        for upstreams in reliance.apps.chunks(CONCURRENT_READS) {
            let mut reads = Vec::new();
            for upstream in upstreams {
                reads.push(self.marks_of_upstream(app, upstream, marks.as_slice()));
            }
            for found in join_all(reads).await {
                let (marks, source) = found?;
                added.extend(marks);
                sources.extend(source);
            }
        }

        let nodes: BTreeSet<NodeId> = reliance.placements.values().map(|placement| placement.node).collect();
        for id in nodes.into_iter().take(BUSY_NODES_MAX) {
            let Some(node) = self.state.nodes.get(&id) else { continue };
            let points = self.api.read_own_history(self.points_of(Subject::Node(id.0))).await?.points;
            let busy = shared::busy_periods(node, &points, self.resolution.step_ms());
            added.extend(busy.iter().filter_map(|mark| reliance.on_node(id, mark)));
        }

        marks.extend(added);
        marks.sort();
        Ok(sources)
    }

    /// Leaves out the events of a node that the `known` marks have already.
    async fn marks_of_upstream(
        &self,
        app: &App,
        upstream: &Upstream,
        known: &[Mark],
    ) -> Result<(Vec<Mark>, Option<Source>), Fault> {
        let key = &upstream.key;
        let Some(callee) = self.state.app(key) else { return Ok((Vec::new(), None)) };
        let mut evidence = self.evidence(callee).await?;
        self.changes.add_own(callee, &mut evidence.marks);
        let measured = evidence.timeline(self.range).measured_marks();

        let name =
            if key.tenant == app.key.tenant { key.to_string() } else { format!("{}/{key}", key.tenant) };
        let is_known = |mark: &Mark| {
            mark.kind == "node" && known.iter().any(|it| it.at_ms == mark.at_ms && it.message == mark.message)
        };
        let marks = evidence.marks.iter().chain(&measured).filter(|mark| !is_known(mark));
        let marks = marks.filter_map(|mark| upstream.pass_on(&name, mark)).collect();

        let source = Source { key: key.clone(), name, reliance: evidence.reliance };
        Ok((marks, upstream.is_called().then_some(source)))
    }

    fn points_of(&self, subject: Subject) -> Query {
        let v1::TimePeriod { from_ms, until_ms } = self.range;
        Query { subject, from_ms, until_ms, resolution: Some(self.resolution), has_entries: false }
    }

    async fn read(&self, query: Query) -> Result<Excerpt, Fault> {
        if !self.is_brief && self.api.dialer.is_some() && Instant::now() >= self.remote_deadline {
            self.has_skipped_servers.store(true, Ordering::Relaxed);
        }
        if self.is_brief || self.has_skipped_servers() {
            return self.api.read_own_history(query).await;
        }
        Box::pin(self.api.read_history(self.state, query)).await
    }
}

/// Whether the caller may read a tenant's audit log, or with `None` the cluster's, as with `Audit/List`.
pub(super) fn may_audit(tenant: Option<&TenantName>) -> bool {
    auth::is_administrator() || tenant.is_some_and(|tenant| auth::has_role(tenant, None, Role::Owner))
}

/// An event from long before a range, such as a stop, may still be in effect.
fn whole_journal(subject: Subject) -> Query {
    Query { subject, from_ms: 0, until_ms: u64::MAX, resolution: None, has_entries: true }
}
