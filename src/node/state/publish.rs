//! Derives a server's routing table and assignments from its state. `routes.rs` takes the table to the proxy.

use super::fallback::{self, Fallback};
use super::proxy_progress::TableProgress;
use nodectl_model::ClusterState;
use nodectl_model::command::Touched;
use nodectl_model::ids::{NodeId, ViewVersion};
use nodectl_model::project::common::{Changed, CommonTable};
use nodectl_model::project::{self, Assignments};
use nodectl_model::routes::RoutingTable;
use nodectl_proxy::ChangedEntries;
use tokio::sync::watch;

/// A node's routing table and assignments.
pub type Told = (RoutingTable, Assignments);

/// Publishes this node's table and assignments from a server's own state to `to`, on every change, until the
/// store closes. `served` is the version that the proxy has.
///
/// It prefers a newer table from `fallback`, and reports each view that it has processed to `progress`.
pub(crate) async fn tables(
    mut views: nodectl_raft::Subscription,
    mut fallback: Fallback,
    node: NodeId,
    served: watch::Receiver<Option<ViewVersion>>,
    to: watch::Sender<Option<Told>>,
    changed_entries: ChangedEntries,
    progress: watch::Sender<TableProgress>,
) -> anyhow::Result<()> {
    let mut tables = Tables::default();
    let mut is_behind = true;
    let mut version = ViewVersion::default();
    let mut fallback_version = ViewVersion::default();
    loop {
        let changed = tokio::select! {
            changed = views.changed() => changed,
            newer = fallback::wait_for_newer(&mut fallback, version) => {
                to.send_modify(|published| {
                    changed_entries.record_all();
                    *published = Some(newer.routes.clone());
                });
                fallback_version = newer.version;
                is_behind = true;
                continue;
            }
        };
        let Ok((view, touched)) = changed else { return Ok(()) };

        let state = &view.state;
        version = project::view_version(state);
        // The base of the published table, unless that may be of another origin.
        let base = tables.common().filter(|_| !is_behind).cloned();
        let mut has_changed = tables.advance(state, &touched);
        if version < fallback_version {
            continue;
        }

        let held = ViewVersion { own: 0, ..served.borrow().unwrap_or_default() };
        if is_behind && version >= held {
            // The proxy's table is from a previous run or another server and may differ, so always publish.
            is_behind = false;
            has_changed = true;
        }

        match tables.common().filter(|_| has_changed) {
            Some(common) => to.send_modify(|published| {
                let followed = published.take().zip(base).and_then(|((mut table, _), base)| {
                    let delta = base.difference(common, node, table.version, version)?;
                    changed_entries.record(&table, &delta);
                    table.apply(delta).is_ok().then_some(table)
                });
                let table = followed.unwrap_or_else(|| {
                    changed_entries.record_all();
                    common.table(node, version)
                });
                *published = Some((table, project::assignments(state, node)));
            }),
            None if touched.nodes.contains(&node) => to.send_modify(|published| {
                if let Some((_, assigned)) = published {
                    *assigned = project::assignments(state, node);
                }
            }),
            None => {}
        }

        let table = to.borrow().as_ref().map(|(table, _)| table.version).unwrap_or_default();
        progress.send_replace(TableProgress { index: state.index, table });
    }
}

/// The last table published to one node's proxy.
#[derive(Default)]
pub struct Tables {
    /// The version that the proxy already had; it rejects tables that are not newer.
    held: ViewVersion,
    /// The last state processed, and the table common to all nodes. Comparing the common table makes every
    /// node publish for the same views, so proxies can compare versions to tell which is more current.
    last: Option<(ClusterState, CommonTable)>,
}

impl Tables {
    pub fn after(held: ViewVersion) -> Self {
        Tables { held, last: None }
    }

    /// The node's table as of `state`, if it changed.
    pub fn next(&mut self, state: &ClusterState, touched: &Touched, node: NodeId) -> Option<RoutingTable> {
        if !self.advance(state, touched) {
            return None;
        }
        self.common().map(|common| common.table(node, project::view_version(state)))
    }

    /// The common table of the last state processed.
    fn common(&self) -> Option<&CommonTable> {
        self.last.as_ref().map(|(_, table)| table)
    }

    /// Processes `state`, and returns whether the common table has changed.
    fn advance(&mut self, state: &ClusterState, touched: &Touched) -> bool {
        // Skip views that are not newer than the proxy's table, and do not remember them: their table may
        // differ from the proxy's.
        if project::view_version(state) <= self.held {
            return false;
        }

        match &mut self.last {
            Some((before, table)) if before.incarnation == state.incarnation => {
                if touched.apps.is_empty() && touched.nodes.is_empty() {
                    return false;
                }
                let old = table.clone();
                table.follow(state, &Changed::between(before, state));
                *before = state.clone();
                *table != old
            }
            last => {
                *last = Some((state.clone(), CommonTable::of(state)));
                true
            }
        }
    }
}

/// Publishes this node's assignments to `to` until the store closes. `waits_for` is the view that the agent
/// had acted on in a previous run.
pub async fn assignments(
    mut views: nodectl_raft::Subscription,
    node: NodeId,
    to: watch::Sender<Assignments>,
    waits_for: ViewVersion,
) -> anyhow::Result<()> {
    while let Ok((view, touched)) = views.changed().await {
        let new = newer_assignments(&to.borrow(), &view.state, &touched, node, waits_for);
        if let Some(new) = new {
            to.send_replace(new);
        }
    }
    Ok(())
}

/// The node's assignments as of `state`, if the agent needs them: they changed, the cluster's incarnation
/// changed, or the state has just reached `waits_for`.
pub fn newer_assignments(
    old: &Assignments,
    state: &ClusterState,
    touched: &Touched,
    node: NodeId,
    waits_for: ViewVersion,
) -> Option<Assignments> {
    let awaited = old.version < waits_for && project::view_version(state) >= waits_for;
    let is_newer = state.incarnation != old.version.incarnation;
    if !touched.nodes.contains(&node) && !awaited && !is_newer {
        return None;
    }
    let new = project::assignments(state, node);
    let differs = old.instances != new.instances || old.volumes != new.volumes;
    (awaited || is_newer || differs).then_some(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(index: u64) -> ClusterState {
        let mut state = ClusterState::default();
        (state.index, state.incarnation) = (index, 1);
        state
    }

    fn at(index: u64) -> ViewVersion {
        ViewVersion { incarnation: 1, index, own: 0 }
    }

    #[test]
    fn awaited_view_is_published_even_without_assignment_changes() {
        let old = project::assignments(&state(50), NodeId(1));
        let next = |index| newer_assignments(&old, &state(index), &Touched::default(), NodeId(1), at(100));
        assert_eq!(next(99), None);
        assert_eq!(next(100).map(|new| new.version), Some(at(100)));
        let new = project::assignments(&state(100), NodeId(1));
        assert_eq!(newer_assignments(&new, &state(101), &Touched::default(), NodeId(1), at(100)), None);
    }

    #[test]
    fn proxy_receives_only_tables_newer_than_its_own() {
        let none = Touched::default();
        let mut tables = Tables::after(at(10));
        assert_eq!(tables.next(&state(9), &none, NodeId(1)), None);
        assert_eq!(tables.next(&state(10), &none, NodeId(1)), None);
        // The table equals the previous view's, but the proxy may have a different one.
        assert_eq!(tables.next(&state(11), &none, NodeId(1)).map(|table| table.version), Some(at(11)));
        assert_eq!(tables.next(&state(12), &none, NodeId(1)), None);
    }
}
