//! Commands that address several clusters.

pub(crate) mod context;
pub(crate) mod overview;
pub(crate) mod pipeline;

use crate::failure::Failure;
use std::time::Duration;

/// Long enough for a connection across the world and one election, and short enough to wait for.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Bounds a query, so that a cluster that hangs does not delay the report on the others.
async fn promptly<T>(query: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let late = |_| Failure::new(format!("no answer within {} s", ANSWER_WITHIN.as_secs()));
    tokio::time::timeout(ANSWER_WITHIN, query).await.map_err(late)?
}
