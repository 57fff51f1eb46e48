//! Status, metrics and history.

mod history;
mod metrics;
mod status;
