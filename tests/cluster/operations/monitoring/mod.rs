//! Status, metrics and history.

mod history;
mod in_cluster;
mod metrics;
mod status;
