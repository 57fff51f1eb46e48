//! Gives the leader's job loops access to the executor of each node.

use crate::Api;
use futures_util::{StreamExt, stream};
use nodectl_agent::task::{Run, outcome_of};
use nodectl_controller::EffectError;
use nodectl_controller::jobs::{Command, Executors, Swept};
use nodectl_model::ids::{Digest, NodeId};
use nodectl_model::task::Outcome;
use nodectl_proto::v1::{self, task_event::Event};

#[nodectl_macros::async_impl]
impl Executors for Api {
    async fn is_reachable(&self, node: NodeId) -> bool {
        self.node == Some(node) || self.sweep_node(node, Default::default()).await.is_ok()
    }

    async fn prefetch_image(&self, image: &Digest, node: NodeId) -> Result<(), EffectError> {
        self.host.prefetch_image(image, node).await?;
        Ok(())
    }

    async fn execute(&self, node: NodeId, id: &str, command: Option<Command<'_>>) -> Option<Outcome> {
        let task = match command {
            Some(Command { state, release, name, process, volumes, exec, limits }) => {
                let run = Run {
                    volumes,
                    incarnation: state.incarnation,
                    ..Run::new(release, name, &process, exec)
                };
                v1::DelegatedTask { is_job: true, ..self.delegated_task(state, id, run, limits) }
            }
            None => v1::DelegatedTask { id: id.to_owned(), ..Default::default() },
        };

        let mut events = self.execute_on(node, task, stream::empty().boxed()).await.ok()?;
        match events.next().await?.ok()?.event? {
            Event::Finished(result) => Some(outcome_of(result)),
            _ => None,
        }
    }

    async fn sweep(&self, node: NodeId, request: v1::SweepTasksRequest) -> Option<Swept> {
        let reply = self.sweep_node(node, request).await.ok()?;
        let ended = reply.ended.into_iter().map(|task| (task.id.clone(), outcome_of(task)));
        Some(Swept { ended: ended.collect(), has_garbage: reply.has_garbage })
    }
}
