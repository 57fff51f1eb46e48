//! Merges instance logs into one stream: stored lines in time order, then live lines.
//!
//! ```text
//!   instance ─┐                      ┌─▶ kept: merged by time
//!   instance ─┼─ host.log (pulled) ──┤
//!   (new one)─┘                      └─▶ live: in order of arrival
//! ```
//! The client's read rate applies backpressure: at most one line per instance is read ahead.

use crate::host::{HostError, LogItem, LogLine, LogQuery, LogSource, LogStream};
use crate::public::logs::Redactor;
use crate::public::workloads::target;
use crate::stream::{Reply, stopped};
use crate::{Api, Fault, View, Watch, auth, tenant};
use futures_util::StreamExt;
use futures_util::stream::SelectAll;
use nodectl_model::ClusterState;
use nodectl_model::app::sidecar::log_name;
use nodectl_model::ids::{AppKey, InstanceId};
use nodectl_model::instance::Instance;
use nodectl_model::syntax::target::Target;
use nodectl_proto::v1;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;

impl Api {
    pub(crate) async fn read_logs(&self, request: v1::LogsRequest) -> Result<Reply<v1::LogEntry>, Fault> {
        let tenant = tenant(&request.tenant)?;
        let target = target::parse(&request.target)?;
        let app = AppKey { tenant, app: target.app.clone() };
        // Logs outlive their app, so looking the app up does not check access.
        auth::check_app(&app)?;

        // Start the watch before reading the view, so that it catches an instance placed in between.
        let watch = request.follow.then(|| self.store.watch());
        let View { state, .. } = self.view_of_here().await?;

        // Older lines belong to a removed tenant of the same name.
        let since_ms = request.since_ms.max(state.tenant_created_at(&app.tenant).map(|at| at.unix_ms));
        let query = LogQuery {
            tail: request.tail.map(u64::from),
            since_unix_nanos: since_ms.map(|ms| ms.saturating_mul(1_000_000)),
            follow: request.follow,
            earlier_attempts: request.previous,
            sidecar: None,
        };

        let only = Some(request.sidecar).filter(|name| !name.is_empty());
        if let Some(sidecar) = &only {
            super::sidecars::find_process(&state, &app, &target, sidecar)?;
        }
        let instances = self.choose_logs(&state, &app, &target, request.previous).await?;
        let chosen: Vec<ContainerLog> =
            instances.iter().flat_map(|it| containers_of(&state, &app, it, only.as_deref())).collect();
        let (mut kept, mut missing) = (Vec::new(), VecDeque::new());
        for source in &chosen {
            let query = LogQuery { sidecar: source.sidecar.clone(), ..query.clone() };
            match Source::open(self, &app, source, query.clone()).await {
                Ok(open) => kept.push(open),
                // One unreachable node must not block the logs of the others.
                Err(fault) => {
                    let (label, mut reason) = (Label::new(&app, source), fault.to_string());
                    // A follower gets the error instead, and retries until the node is back.
                    let copy = match query.follow && instances.len() == 1 {
                        true => Vec::new(),
                        false => Box::pin(self.copied_log(&state, source.instance, &query)).await,
                    };
                    if !copy.is_empty() {
                        reason.push_str("; showing its last minutes from another node's copy");
                        kept.push(Source::of_lines(label.clone(), copy));
                    }
                    missing.push_back((
                        v1::LogEntry { missing: reason, ..label.entry(LogLine::default()) },
                        fault,
                    ));
                }
            }
        }

        if kept.is_empty()
            && let Some((_, fault)) = missing.pop_front()
        {
            return Err(fault);
        }

        let missing = missing.into_iter().map(|(entry, _)| entry).collect();
        let known = state.instances().map(|instance| instance.id).chain(chosen.iter().map(|s| s.instance));
        let newest = known.max().unwrap_or_default();
        let redactor = Redactor::for_viewer(self, &app);
        let follow = watch.map(|watch| Follow {
            api: self.clone(),
            app,
            target,
            only,
            watch,
            newest,
            pending: VecDeque::new(),
            is_over: false,
        });

        let merge = Merge { missing, kept, live: SelectAll::new(), follow };
        // Logs must stay readable without a quorum, so a follower that finds no better server may return.
        let accepts_stale = !request.follow || self.quorum.is_lost();
        let entries =
            self.until_cut_off(accepts_stale, futures_util::stream::unfold(Some(merge), Merge::step));
        Ok(match redactor {
            Some(redactor) => redactor.hide_in_entries(entries),
            None => entries,
        })
    }

    /// Selects the instances to read: the current ones or, if there are none, the newest removed one of each
    /// slot. With `previous`, selects all that have stored logs.
    async fn choose_logs(
        &self,
        state: &ClusterState,
        app: &AppKey,
        target: &Target,
        previous: bool,
    ) -> Result<Vec<LogSource>, Fault> {
        let current = target::instances(state, &app.tenant, target)
            .map(|instances| instances.iter().map(source_of).collect::<Vec<_>>());
        if let Ok(current) = &current
            && !current.is_empty()
            && !previous
        {
            return Ok(current.clone());
        }

        let wanted = |source: &LogSource| {
            target.process.as_ref().is_none_or(|process| *process == source.process)
                && target.slot.is_none_or(|slot| slot == source.slot)
        };

        let mut kept = self.host.kept_logs(app).await?;
        kept.retain(wanted);
        kept.extend(current.clone().unwrap_or_default());
        kept.sort_by_key(|source| source.instance);
        kept.dedup_by_key(|source| source.instance);
        if kept.is_empty() {
            // No logs are stored, so return the result of resolving the target, which explains more.
            return current;
        }
        if !previous {
            let newest: BTreeMap<_, _> = kept.into_iter().map(|s| ((s.process.clone(), s.slot), s)).collect();
            kept = newest.into_values().collect();
        }

        Ok(kept)
    }
}

/// The log of an instance's process, or of one of its sidecars.
struct ContainerLog {
    instance: InstanceId,
    /// `web.1`, or `web.pool.1`.
    name: String,
    sidecar: Option<String>,
}

/// The logs of an instance, or `only` that of one sidecar. A removed instance may have had those of any release.
fn containers_of(
    state: &ClusterState,
    app: &AppKey,
    source: &LogSource,
    only: Option<&str>,
) -> Vec<ContainerLog> {
    let number = state.instance(source.instance).map(|instance| instance.release);
    let releases =
        state.releases_of(app).filter(|release| number.is_none_or(|number| number == release.number));
    let processes = releases.filter_map(|release| release.spec.processes.get(&source.process));

    let mut sidecars = BTreeSet::from([None]);
    sidecars
        .extend(processes.flat_map(|process| &process.sidecars).map(|sidecar| Some(sidecar.name.as_str())));
    sidecars.retain(|sidecar| only.is_none() || *sidecar == only);

    let log_of = |sidecar: Option<&str>| ContainerLog {
        instance: source.instance,
        name: format!("{}.{}", log_name(source.process.as_str(), sidecar), source.slot),
        sidecar: sidecar.map(str::to_owned),
    };
    sidecars.into_iter().map(log_of).collect()
}

/// Names a container in each of its entries.
#[derive(Clone)]
struct Label {
    target: String,
    instance: InstanceId,
}

impl Label {
    fn new(app: &AppKey, source: &ContainerLog) -> Self {
        let target = format!("{}/{}", app.app, source.name);
        Self { target, instance: source.instance }
    }

    fn entry(&self, line: LogLine) -> v1::LogEntry {
        v1::LogEntry {
            target: self.target.clone(),
            at_unix_nanos: line.at_unix_nanos,
            stream: line.stream,
            line: line.line,
            partial: line.is_partial,
            instance: self.instance.0,
            attempt: line.attempt,
            missing: String::new(),
        }
    }
}

/// One instance's log stream, with its next line buffered.
struct Source {
    label: Label,
    stream: LogStream,
    head: Option<LogLine>,
    /// All stored lines have been read.
    is_caught_up: bool,
    is_over: bool,
}

impl Source {
    async fn open(api: &Api, app: &AppKey, source: &ContainerLog, query: LogQuery) -> Result<Self, Fault> {
        let stream = match api.host.log(source.instance, query).await {
            Ok(stream) => stream,
            // The log was deleted in the meantime; continue with the other instances.
            Err(HostError::NotFound(_)) => Box::pin(futures_util::stream::empty()),
            Err(error) => return Err(error.into()),
        };
        Ok(Source { label: Label::new(app, source), stream, head: None, is_caught_up: false, is_over: false })
    }

    fn of_lines(label: Label, lines: Vec<LogLine>) -> Self {
        let items: Vec<Result<LogItem, HostError>> = lines.into_iter().map(LogItem::Line).map(Ok).collect();
        let stream: LogStream = Box::pin(futures_util::stream::iter(items));
        Source { label, stream, head: None, is_caught_up: false, is_over: false }
    }

    /// Buffers the next stored line, if there is one.
    async fn fill(&mut self) -> Result<(), Fault> {
        if self.head.is_some() || self.is_caught_up || self.is_over {
            return Ok(());
        }

        match self.stream.next().await {
            Some(Ok(LogItem::Line(line))) => self.head = Some(line),
            Some(Ok(LogItem::CaughtUp)) => self.is_caught_up = true,
            Some(Err(error)) => return Err(error.into()),
            None => self.is_over = true,
        }

        Ok(())
    }

    /// Converts the source to a stream of live entries.
    fn live(self) -> Live {
        let label = self.label;
        Box::pin(self.stream.filter_map(move |item| {
            let entry = match item {
                Ok(LogItem::Line(line)) => Some(Ok(label.entry(line))),
                Ok(LogItem::CaughtUp) => None,
                Err(error) => Some(Err(error.into())),
            };
            std::future::ready(entry)
        }))
    }
}

type Live = Pin<Box<dyn futures_util::Stream<Item = Result<v1::LogEntry, Fault>> + Send>>;

struct Merge {
    /// Entries that report unreadable logs. They are sent first.
    missing: VecDeque<v1::LogEntry>,
    /// Emptied once all stored lines have been sent.
    kept: Vec<Source>,
    live: SelectAll<Live>,
    follow: Option<Follow>,
}

impl Merge {
    async fn step(this: Option<Self>) -> Option<(Result<v1::LogEntry, Fault>, Option<Self>)> {
        let mut this = this?;
        match this.next().await {
            Ok(Some(entry)) => Some((Ok(entry), Some(this))),
            Ok(None) => None,
            Err(fault) => Some((Err(fault), None)),
        }
    }

    async fn next(&mut self) -> Result<Option<v1::LogEntry>, Fault> {
        if let Some(entry) = self.missing.pop_front() {
            return Ok(Some(entry));
        }
        if let Some(entry) = self.next_kept().await? {
            return Ok(Some(entry));
        }
        let Some(follow) = &mut self.follow else { return Ok(None) };

        loop {
            if follow.is_over && self.live.is_empty() {
                return Ok(None);
            }

            tokio::select! {
                entry = self.live.next(), if !self.live.is_empty() => match entry {
                    Some(entry) => return entry.map(Some),
                    None => continue,
                },
                fresh = follow.fresh(), if !follow.is_over => {
                    self.live.extend(fresh?.map(Source::live));
                }
            }
        }
    }

    /// Returns the earliest stored line across all sources.
    async fn next_kept(&mut self) -> Result<Option<v1::LogEntry>, Fault> {
        for source in &mut self.kept {
            source.fill().await?;
        }

        let earliest = self
            .kept
            .iter_mut()
            .filter_map(|source| source.head.as_ref().map(|line| line.at_unix_nanos).map(|at| (at, source)))
            .min_by_key(|(at, _)| *at);
        if let Some((_, source)) = earliest {
            return Ok(source.head.take().map(|line| source.label.entry(line)));
        }
        for source in self.kept.drain(..).filter(|source| !source.is_over) {
            self.live.push(source.live());
        }

        Ok(None)
    }
}

/// Watches for new instances.
struct Follow {
    api: Api,
    app: AppKey,
    target: Target,
    /// The only sidecar to follow.
    only: Option<String>,
    watch: Box<dyn Watch>,
    /// The highest instance id seen. Ids only increase, so any higher id is new.
    newest: InstanceId,
    /// New instances whose logs have not been opened yet.
    pending: VecDeque<ContainerLog>,
    /// The app was removed, so no more instances will appear.
    is_over: bool,
}

impl Follow {
    /// Opens the log of the next newly placed instance.
    ///
    /// # Cancel safety
    /// An instance is taken off `pending` only when its log is open.
    async fn fresh(&mut self) -> Result<Option<Source>, Fault> {
        if self.pending.is_empty() {
            let Some(view) = self.watch.changed().await else { return Err(stopped()) };
            self.is_over = view.state.app(&self.app).is_none();
            let known = self.newest;
            for instance in view.state.instances_of(&self.app).filter(|instance| instance.id > known) {
                self.newest = instance.id;
                if target::matches(&self.target, instance) {
                    self.pending.extend(containers_of(
                        &view.state,
                        &self.app,
                        &source_of(instance),
                        self.only.as_deref(),
                    ));
                }
            }
        }

        let Some(source) = self.pending.front() else { return Ok(None) };
        let query = LogQuery {
            follow: true,
            earlier_attempts: true,
            sidecar: source.sidecar.clone(),
            ..LogQuery::default()
        };
        let source = Source::open(&self.api, &self.app, source, query).await?;
        self.pending.pop_front();

        Ok(Some(source))
    }
}

fn source_of(instance: &Arc<Instance>) -> LogSource {
    LogSource { instance: instance.id, process: instance.process.clone(), slot: instance.slot }
}
