//! Rebalancing on request, and its policy.

use crate::{Api, Fault};
use nodectl_model::command::Action;
use nodectl_proto::v1;
use nodectl_scheduler::rebalance::{self, POLICY, Policy};
use tonic::{Request, Response, Status};

/// Keeps the reply of a dry run within one message.
const LISTED_MAX: usize = 10_000;
const PARALLEL_MAX: u32 = 100;

#[nodectl_macros::async_impl]
impl v1::rebalancer_server::Rebalancer for Api {
    async fn step(
        &self,
        request: Request<v1::RebalanceRequest>,
    ) -> Result<Response<v1::RebalanceReply>, Status> {
        let dry_run = request.get_ref().dry_run;
        let state = self.view(false).await?.state;
        let snapshot = state.clone();
        let plan = move || {
            if dry_run { rebalance::plan(&snapshot, LISTED_MAX) } else { rebalance::next_batch(&snapshot) }
        };
        let planned =
            tokio::task::spawn_blocking(plan).await.map_err(|error| Fault::Internal(error.to_string()))?;

        let mut reply = v1::RebalanceReply {
            moves: Vec::new(),
            in_progress: rebalance::in_progress(&state).map(|i| i.name()).collect(),
        };
        let mut transaction = self.transaction(&state);
        for one in planned {
            if !dry_run {
                match transaction.add(one.action()) {
                    // It may need the capacity that an earlier move of this batch will free.
                    Err(_) if !reply.moves.is_empty() => break,
                    added => added.map_err(Fault::from)?,
                };
            }
            let [from, to] = [one.from, one.to].map(|id| state.nodes[&id].name.to_string());
            reply.moves.push(v1::SimulatedMove { name: one.name, from, to });
        }

        self.commit(transaction).await.map_err(Fault::from)?;
        Ok(Response::new(reply))
    }

    async fn configure(
        &self,
        request: Request<v1::RebalancePolicy>,
    ) -> Result<Response<v1::RebalancePolicy>, Status> {
        let change = request.into_inner();
        let state = self.view(false).await?.state;
        let old = state.read(&POLICY, Policy::SETTING).map_err(Fault::from)?.unwrap_or_default();
        let new = Policy {
            automatic: change.automatic.unwrap_or(old.automatic),
            delay_s: change.delay_s.unwrap_or(old.delay_s),
            parallel: change.parallel.unwrap_or(old.parallel),
        };
        if !(1..=PARALLEL_MAX).contains(&new.parallel) {
            return Err(Fault::Invalid(format!("parallel must be between 1 and {PARALLEL_MAX}")).into());
        }

        if change != v1::RebalancePolicy::default() {
            let write = POLICY.set(Policy::SETTING, &new).if_version(state.setting_version(Policy::SETTING));
            self.store.propose(&self.by(), Action::ChangeSettings(vec![write])).await.map_err(Fault::from)?;
        }

        Ok(Response::new(v1::RebalancePolicy {
            automatic: Some(new.automatic),
            delay_s: Some(new.delay_s),
            parallel: Some(new.parallel),
        }))
    }
}
