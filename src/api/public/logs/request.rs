//! Authorizes and validates a search, and turns it into the query for the nodes.

use super::search::{self, Plan};
use super::settings;
use crate::host::{LogLine, LogQuery};
use crate::peer::logs::to_fault;
use crate::public::workloads::target;
use crate::{Api, Fault, auth, tenant};
use futures_util::StreamExt;
use nodectl_logs::{NANOS_PER_MS, Pattern, Query, Tail, TailScope};
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, InstanceId};
use nodectl_proto::v1;

/// Bounds the memory for the copy of an unreachable instance's log.
const COPIED_LINES_MAX: u32 = 10_000;

impl Api {
    pub(super) async fn plan_log_search(&self, request: v1::SearchLogsRequest) -> Result<Plan, Fault> {
        let tenant = tenant(&request.tenant)?;
        let target = target::parse(&request.target)?;
        let app = AppKey { tenant, app: target.app.clone() };
        // Logs outlive their app, so looking the app up does not check access.
        auth::check_app(&app)?;

        let state = self.view_of_here().await?.state;
        check_request(&request, &state, &app)?;
        let scope = match request.tail_scope() {
            v1::LogTailScope::All => TailScope::All,
            v1::LogTailScope::Slot => TailScope::Slot,
            v1::LogTailScope::Instance => TailScope::Instance,
        };
        let query = Query {
            app: app.dotted(),
            process: target.process.as_ref().map(ToString::to_string),
            sidecar: Some(request.sidecar.clone()).filter(|name| !name.is_empty()),
            slot: target.slot,
            release: request.release,
            created_ms: created_ms(&state, &app),
            since_nanos: request.since_ms.unwrap_or(0).saturating_mul(NANOS_PER_MS),
            until_nanos: request.until_ms.map(|ms| ms.saturating_add(1).saturating_mul(NANOS_PER_MS) - 1),
            pattern: Pattern {
                text: request.grep.clone(),
                ignores_case: request.ignore_case,
                is_fixed: request.fixed_string,
            },
            tail: request.tail.map(|lines| Tail { lines, scope }),
            ..Query::default()
        };
        query.pattern.compile().map_err(to_fault)?;

        let expired = expired_part(&request, &state, &app, self.store.now().unix_ms);
        Ok(Plan {
            unknown_target: target::instances(&state, &app.tenant, &target).err(),
            node: Some(request.node).filter(|name| !name.is_empty()),
            follows: request.follow,
            reads_only_copies: false,
            app,
            query,
            expired,
        })
    }

    /// The last lines of an instance whose node does not answer, from a server's copy. Empty if there is none.
    pub(crate) async fn copied_log(
        &self,
        state: &ClusterState,
        instance: InstanceId,
        wanted: &LogQuery,
    ) -> Vec<LogLine> {
        let Some(instance) = state.instance(instance) else { return Vec::new() };
        let Some(node) = state.nodes.get(&instance.node) else { return Vec::new() };
        let lines = wanted.tail.map_or(COPIED_LINES_MAX, |tail| tail.min(COPIED_LINES_MAX.into()) as u32);
        let query = Query {
            app: instance.app.dotted(),
            instance: Some(instance.id.0),
            sidecar: Some(wanted.sidecar.clone().unwrap_or_default()),
            created_ms: created_ms(state, &instance.app),
            since_nanos: wanted.since_unix_nanos.unwrap_or(0),
            tail: Some(Tail { lines, scope: TailScope::All }),
            ..Query::default()
        };
        let plan = Plan {
            app: instance.app.clone(),
            query,
            node: Some(node.name.to_string()),
            follows: false,
            reads_only_copies: true,
            unknown_target: None,
            expired: None,
        };

        let (mut replies, mut found) = (search::start(self.clone(), plan), Vec::<LogLine>::new());
        while let Some(Ok(reply)) = replies.next().await {
            found.extend(reply.lines.into_iter().map(|line| LogLine {
                at_unix_nanos: line.at_unix_nanos,
                stream: line.stream,
                line: line.line,
                is_partial: line.partial,
                attempt: line.attempt,
            }));
        }

        let last_attempt = found.last().map_or(0, |line| line.attempt);
        found.retain(|line| wanted.earlier_attempts || line.attempt == last_attempt);
        found
    }
}

/// The part of the requested period that is older than the retention period.
pub(super) fn expired_part(
    request: &v1::SearchLogsRequest,
    state: &ClusterState,
    app: &AppKey,
    now_ms: u64,
) -> Option<v1::MissingLogs> {
    let expired_ms = now_ms.saturating_sub(settings::policy(state).of(&app.dotted()).age_ms);
    // A minute's grace, so that `--since 7d` is not told about its first moments.
    let asks_too_early = |ms: u64| ms.max(created_ms(state, app)).saturating_add(60_000) < expired_ms;
    request.since_ms.or(request.until_ms).is_some_and(asks_too_early).then(|| v1::MissingLogs {
        node: String::new(),
        from_ms: request.since_ms,
        until_ms: Some(expired_ms),
        reason: "they are older than the retention period; see `nodectl cluster log-retention show`".into(),
    })
}

pub(super) fn check_request(
    request: &v1::SearchLogsRequest,
    state: &ClusterState,
    key: &AppKey,
) -> Result<(), Fault> {
    if request.since_ms.zip(request.until_ms).is_some_and(|(since, until)| since > until) {
        return Err(Fault::Invalid("--since is later than --until, so no line can match".into()));
    }

    match request.release.zip(state.app(key)) {
        Some((release, app)) if release == 0 || release >= app.next_release => Err(Fault::NotFound(format!(
            "app {key} has no release v{release}: see `nodectl releases -a {key}`"
        ))),
        _ => Ok(()),
    }
}

/// Releases from before this time belong to a removed app or tenant of the same name.
pub(super) fn created_ms(state: &ClusterState, key: &AppKey) -> u64 {
    match state.app(key) {
        // A release is older than its app if the cluster's time was set back in between.
        Some(app) => {
            let releases = state.releases_of(key).map(|release| release.created_at.unix_ms);
            releases.fold(app.created_at.unix_ms, u64::min)
        }
        None => state.tenant_created_at(&key.tenant).map_or(0, |at| at.unix_ms),
    }
}
