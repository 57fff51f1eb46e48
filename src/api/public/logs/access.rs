//! Authorizes and starts a search of an app's archived requests.

use super::request::{check_request, expired_part};
use super::search::{self, Plan};
use crate::public::scope::Scope;
use crate::public::workloads::target;
use crate::{Api, Fault};
use nodectl_logs::{NANOS_PER_MS, Pattern, Query, RequestFilter, Tail, TailScope};
use nodectl_proto::v1;
use tokio_stream::wrappers::ReceiverStream;

impl Api {
    /// Selects only the requests whose JSON contains `text`.
    pub(crate) fn search_requests(
        &self,
        request: v1::RequestHistoryRequest,
        text: &str,
    ) -> Result<ReceiverStream<Result<v1::SearchLogsReply, Fault>>, Fault> {
        let scope = Scope::of(&request.tenant)?;
        let target = target::parse(&request.target)?;
        let state = self.store.view().state;
        let app = scope.routed(&state, target.app.as_str())?;
        if target.slot.is_some() {
            return Err(Fault::Invalid("the access log is kept per process: name APP or APP/PROCESS".into()));
        }

        let v1::RequestHistoryRequest { since_ms, until_ms, release, only_problems, .. } = request;
        let bounds = v1::SearchLogsRequest { since_ms, until_ms, release, ..Default::default() };
        check_request(&bounds, &state, &app.key)?;

        // Earlier requests belong to a removed app with the same number.
        let created_ms = app.created_ms;
        let query = Query {
            app: app.key.dotted(),
            process: target.process.as_ref().map(ToString::to_string),
            release,
            since_nanos: since_ms.unwrap_or(0).max(created_ms).saturating_mul(NANOS_PER_MS),
            until_nanos: until_ms.map(|ms| ms.saturating_add(1).saturating_mul(NANOS_PER_MS) - 1),
            tail: request.tail.map(|lines| Tail { lines, scope: TailScope::All }),
            pattern: Pattern { text: text.to_owned(), ignores_case: false, is_fixed: true },
            requests: Some(RequestFilter { app_number: app.number.into(), only_problems }),
            ..Query::default()
        };
        let plan = Plan {
            app: app.key.clone(),
            query,
            node: Some(request.node).filter(|name| !name.is_empty()),
            follows: false,
            reads_only_copies: false,
            unknown_target: target
                .process
                .and_then(|process| target::process(&state, state.app(&app.key)?, &process).err()),
            expired: expired_part(&bounds, &state, &app.key, self.store.now().unix_ms),
        };
        Ok(search::start(self.clone(), plan))
    }
}
