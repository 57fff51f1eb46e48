//! Sets cluster time back after the servers' clocks ran ahead and were corrected.
//!
//! Timers that are running move back with it, so that nothing waits for a date that the wrong clocks set. No
//! wait becomes shorter. Events, releases and the trash keep their dates: if the correction was itself wrong,
//! deleted volumes must not expire early.

use crate::app::{App, Deployment};
use crate::apply::Effects;
use crate::cluster::members::Token;
use crate::cluster::node::Node;
use crate::command::Reply;
use crate::event::EventKind;
use crate::instance::Instance;
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::sync::Arc;

#[derive(Clone, Copy)]
struct Rewind {
    from: Timestamp,
    to: Timestamp,
}

impl Rewind {
    /// A deadline keeps its remaining time. A time that had passed is at most `to`.
    fn shift(self, time: &mut Timestamp) {
        *time = self.to.saturating_add(time.since(self.from)).min(*time);
    }

    fn shift_all<'t>(self, times: impl IntoIterator<Item = Option<&'t mut Timestamp>>) {
        times.into_iter().flatten().for_each(|time| self.shift(time));
    }
}

impl ClusterState {
    /// Sets cluster time to the time of the command. `from` is the cluster time that the leader had reached.
    pub(super) fn rewind_time(&mut self, fx: &mut Effects<'_>, from: Timestamp) -> Reply {
        let rewind = Rewind { from, to: fx.command.at };
        if rewind.to >= rewind.from {
            return Reply::Unchanged;
        }

        self.now = rewind.to;
        self.rewind_nodes(fx, rewind);
        self.rewind_apps(fx, rewind);
        self.rewind_tokens(fx, rewind);

        let seconds = from.since(rewind.to).as_secs();
        let message = format!("cluster time was set back by {seconds} s, to match the servers' clocks");
        fx.event(EventKind::NodeChanged, None, "cluster".into(), message);
        Reply::Done
    }

    fn rewind_nodes(&mut self, fx: &mut Effects<'_>, rewind: Rewind) {
        for old in self.nodes.clone().values() {
            let mut node = Node::clone(old);
            rewind.shift_all([
                node.down_since.as_mut(),
                node.drain_deadline.as_mut(),
                node.health.duplicate_refused_at.as_mut(),
                node.health.holder.as_mut().map(|holder| &mut holder.fenced_until),
            ]);
            rewind.shift_all(node.health.outages.iter_mut().map(Some));
            // A new version refuses the changes that were planned for the old time.
            self.store_node(fx, node);
        }

        for (key, mut until) in self.fences.clone() {
            rewind.shift(&mut until);
            self.fences.insert(key, until);
        }
    }

    fn rewind_apps(&mut self, fx: &mut Effects<'_>, rewind: Rewind) {
        for (key, old) in self.apps.clone() {
            let mut app = App::clone(&old);
            rewind.shift_all(app.autoscaled.values_mut().map(|scaled| Some(&mut scaled.at)));
            rewind.shift_all([app.split.as_mut().and_then(|split| split.since.as_mut())]);
            app.modified = fx.index;
            fx.touch(&key);
            self.apps.insert(key, Arc::new(app));
        }

        for (key, old) in self.deployments.clone() {
            let mut deployment = Deployment::clone(&old);
            rewind.shift_all([
                Some(&mut deployment.started_at),
                Some(&mut deployment.stage_since),
                Some(&mut deployment.deadline_at),
                deployment.paused_at.as_mut(),
                deployment.finished_at.as_mut(),
            ]);
            if deployment != *old {
                self.deployments.insert(key, Arc::new(deployment));
            }
        }

        for old in self.instances().cloned().collect::<Vec<_>>() {
            let mut instance = Instance::clone(&old);
            let seen = &mut instance.observed;
            rewind.shift_all([
                Some(&mut instance.created_at),
                seen.started_at.as_mut(),
                seen.retry_at.as_mut(),
            ]);
            if instance != *old {
                self.put_instance(instance);
            }
        }
    }

    /// A token from before the clocks went wrong has the right dates.
    fn rewind_tokens(&mut self, fx: &mut Effects<'_>, rewind: Rewind) {
        for (id, old) in self.tokens.clone().into_iter().filter(|(_, token)| token.created_at > rewind.to) {
            let mut token = Token::clone(&old);
            rewind.shift_all([Some(&mut token.created_at), token.expires_at.as_mut()]);
            fx.touched.members = true;
            self.tokens.insert(id, Arc::new(token));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_keep_their_remaining_time_and_past_times_stay_past() {
        let rewind = Rewind { from: Timestamp::from_unix_ms(9000), to: Timestamp::from_unix_ms(2000) };
        for (before, after) in [(1000, 1000), (2000, 2000), (8000, 2000), (9000, 2000), (9500, 2500)] {
            let mut time = Timestamp::from_unix_ms(before);
            rewind.shift(&mut time);
            assert_eq!(time.unix_ms, after, "{before}");
        }
    }
}
