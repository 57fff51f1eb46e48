//! Finds a call's own change of a config, so that its reply does not describe a concurrent one.

use crate::Fault;
use nodectl_model::ClusterState;
use nodectl_model::app::config::ConfigKey;
use nodectl_raft::transitions::{self, Transition};

/// Runs `write`, and also returns the states before its first command and after its last change of the config.
/// They are `None` if it has committed nothing, or the store did not record them.
pub(crate) async fn record<T>(
    key: &ConfigKey,
    write: impl Future<Output = Result<T, Fault>>,
) -> Result<(T, Option<Transition>), Fault> {
    let (output, transitions) = transitions::record(write).await;
    let own = transitions.into_iter().reduce(|own, next| {
        let is_change = version(&next.before, key) != version(&next.after, key);
        if is_change { Transition { before: own.before, after: next.after } } else { own }
    });
    Ok((output?, own))
}

/// The config's version, or 0 if it does not exist.
pub(crate) fn version(state: &ClusterState, key: &ConfigKey) -> u64 {
    state.config(key).map_or(0, |record| record.number)
}
