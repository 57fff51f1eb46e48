//! Replicates images on the leader and updates the holder records. Executes the plan from
//! `controller::replicas` a few copies at a time, backing off after failures.

use super::{Avoid, Step};
use crate::EffectError;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::backoff::Backoff;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::{Action, HolderChange};
use nodectl_model::ids::{Digest, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Concurrent image copies in the whole cluster, so that repair leaves bandwidth for apps.
const COPIES_MAX: usize = 4;
/// Poll interval when nothing changes: a node can become lost through time alone.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between passes, however much changes.
const REST: Duration = Duration::from_millis(200);
const RETRY: Backoff = Backoff::from_secs(5, 600);
/// How often each node's recorded images are verified.
const CHECK_EVERY: Duration = Duration::from_secs(600);

/// The image stores of all nodes.
#[tonic::async_trait]
pub trait ImageStores: Send + Sync + 'static {
    /// Has `to` fetch the image from one of `from`, and keep it.
    async fn copy(&self, image: &Digest, from: &[NodeId], to: &Node) -> Result<(), EffectError>;
    /// Those of `images` that the node has.
    async fn holds(&self, node: &Node, images: Vec<Digest>) -> Result<BTreeSet<Digest>, EffectError>;
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Copy(Digest, NodeId),
    Find(Digest),
    Check(NodeId),
    Record,
}

/// `Ok`: nothing is left to do until something changes.
type Done = (Work, Result<(), EffectError>);

/// Every node's images, as the leader sees them.
#[derive(Clone)]
struct Holders {
    images: Arc<dyn ImageStores>,
    raft: nodectl_raft::Handle,
}

#[derive(Default)]
struct Replicas {
    tasks: JoinSet<Done>,
    under_way: BTreeSet<Work>,
    /// The earliest retry time and the failure count of failed work.
    failed: BTreeMap<Work, (Instant, u32)>,
    checked: BTreeMap<NodeId, Instant>,
}

/// Runs until the store closes. Failed work is retried.
pub(crate) async fn run(raft: nodectl_raft::Handle, images: Arc<dyn ImageStores>) {
    let holders = Holders { images, raft };
    let mut views = holders.raft.subscribe().relaxed();
    let mut replicas = Replicas::default();
    loop {
        replicas.start_due_work(&holders);

        tokio::time::sleep(REST).await;
        let wait = clock::tick(POLL_INTERVAL);
        tokio::pin!(wait);
        loop {
            tokio::select! {
                () = &mut wait => break,
                done = replicas.tasks.join_next(), if !replicas.tasks.is_empty() => {
                    replicas.done(done);
                    break;
                }
                changed = views.changed() => match changed {
                    Ok((_, touched)) if touched.images || !touched.nodes.is_empty() => break,
                    Ok(_) => {}
                    Err(_) => return,
                },
            }
        }
    }
}

impl Replicas {
    fn start_due_work(&mut self, holders: &Holders) {
        let state = holders.raft.view().state;
        let now = Instant::now();
        self.failed.retain(|_, (until, _)| *until + RETRY.longest > now);

        let waits = |work: &Work| self.failed.get(work).is_some_and(|(until, _)| *until > now);
        let avoid: Avoid = self
            .failed
            .keys()
            .filter(|work| waits(work))
            .filter_map(|work| match work {
                Work::Copy(image, node) => Some((image.clone(), *node)),
                _ => None,
            })
            .collect();

        let mut record = Vec::new();
        for step in super::steps(&state, holders.raft.now(), &avoid) {
            match step {
                Step::Copy { image, from, to } => self.copy(holders, &state, image, from, to),
                Step::Find { image } => {
                    let work = Work::Find(image.clone());
                    if self.failed.get(&work).is_none_or(|(until, _)| *until <= now) {
                        let find = find(holders.clone(), state.clone(), image);
                        self.start(work, find);
                    }
                }
                Step::Record(change) => record.push(change),
            }
        }

        if !record.is_empty() {
            let holders = holders.clone();
            self.start(Work::Record, async move { propose(&holders, record).await });
        }
        self.check(holders, &state, now);
    }

    fn copy(
        &mut self,
        holders: &Holders,
        state: &ClusterState,
        image: Digest,
        from: Vec<NodeId>,
        to: NodeId,
    ) {
        let copies = self.under_way.iter().filter_map(|work| match work {
            Work::Copy(image, _) => Some(image),
            _ => None,
        });
        let (is_coming, count) = copies.fold((false, 0), |(is, n), other| (is || *other == image, n + 1));
        if is_coming || count >= COPIES_MAX {
            return;
        }
        let Some(node) = state.nodes.get(&to).cloned() else { return };

        // A joiner has no capacity until it runs. A copy would fail, and the backoff would leave the
        // image on one node for longer.
        if node.capacity == Default::default() {
            return;
        }

        let holders = holders.clone();
        self.start(Work::Copy(image.clone(), to), async move {
            holders.images.copy(&image, &from, &node).await?;
            tracing::info!(%image, node = %node.name, "replicated an image to the node");
            let change = HolderChange { image, add: [to].into(), remove: BTreeSet::new() };
            propose(&holders, vec![change]).await
        });
    }

    /// Verifies a node's recorded images when it comes up, and periodically after that.
    fn check(&mut self, holders: &Holders, state: &ClusterState, now: Instant) {
        let is_up = |id: &NodeId| state.nodes.get(id).is_some_and(|node| node.status == NodeStatus::Up);
        self.checked.retain(|id, at| is_up(id) && at.elapsed() < CHECK_EVERY);

        let mut held: BTreeMap<NodeId, Vec<Digest>> = BTreeMap::new();
        for (image, nodes) in &state.holders {
            for node in nodes.iter().filter(|id| is_up(id) && !self.checked.contains_key(id)) {
                held.entry(*node).or_default().push(image.clone());
            }
        }

        for (node, held) in held {
            let work = Work::Check(node);
            if self.failed.get(&work).is_some_and(|(until, _)| *until > now) {
                continue;
            }

            let (holders, state) = (holders.clone(), state.clone());
            self.start(work, async move {
                let Some(known) = state.nodes.get(&node) else { return Ok(()) };
                let mut lost = Vec::new();
                for some in held.chunks(10_000) {
                    let there = holders.images.holds(known, some.to_vec()).await?;
                    lost.extend(some.iter().filter(|image| !there.contains(image)).cloned());
                }
                if lost.is_empty() {
                    return Ok(());
                }
                tracing::warn!(node = %known.name, images = lost.len(), "the node has lost images that it held");

                let change =
                    |image| HolderChange { image, add: BTreeSet::new(), remove: [node].into() };
                propose(&holders, lost.into_iter().map(change).collect()).await
            });
        }
    }

    fn start(&mut self, work: Work, task: impl Future<Output = Result<(), EffectError>> + Send + 'static) {
        if self.under_way.insert(work.clone()) {
            self.tasks.spawn(async move { (work, task.await) });
        }
    }

    fn done(&mut self, done: Option<Result<Done, tokio::task::JoinError>>) {
        match done {
            None => {}
            // The failed task is unknown, so treat all as finished. At worst, some work starts twice.
            Some(Err(error)) => {
                tracing::warn!(%error, "image replication failed");
                self.under_way.clear();
            }
            Some(Ok((work, result))) => {
                self.under_way.remove(&work);
                match result {
                    Ok(()) => {
                        self.failed.remove(&work);
                        if let Work::Check(node) = work {
                            self.checked.insert(node, Instant::now());
                        }
                    }
                    Err(error) => self.failed(work, &error),
                }
            }
        }
    }

    fn failed(&mut self, work: Work, error: &EffectError) {
        let times = self.failed.get(&work).map_or(0, |(_, times)| *times);
        if times == 0 {
            tracing::warn!(%error, ?work, "an image is under-replicated; retrying");
        }
        let wait = RETRY.delay(times);
        self.failed.insert(work, (Instant::now() + wait, times + 1));
    }
}

/// Asks every live node for an image that has no known holder.
async fn find(holders: Holders, state: ClusterState, image: Digest) -> Result<(), EffectError> {
    let up = state.nodes.values().filter(|node| node.status == NodeStatus::Up);
    let calls = up.map(|node| {
        let (holders, image) = (&holders, image.clone());
        async move {
            (node.id, holders.images.holds(node, vec![image]).await.is_ok_and(|there| !there.is_empty()))
        }
    });
    let responses = futures_util::future::join_all(calls).await;
    let add: BTreeSet<NodeId> = responses.into_iter().filter(|(_, has)| *has).map(|(node, _)| node).collect();
    if add.is_empty() {
        let text = format!(
            "no node that is up holds the image {image}: start one that does, or load it again with `nodectl image load`"
        );
        return Err(text.into());
    }

    propose(&holders, vec![HolderChange { image, add, remove: BTreeSet::new() }]).await
}

async fn propose(holders: &Holders, changes: Vec<HolderChange>) -> Result<(), EffectError> {
    let proposed = holders.raft.propose("controller", Action::SetHolders { changes }).await;
    proposed.map(drop).map_err(|error| error.to_string().into())
}
