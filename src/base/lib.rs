//! Small facilities that several crates share: the clock, background tasks, the fair queue, byte streams,
//! outgoing connections, logging and metrics.

#[doc(hidden)]
pub mod background;
#[doc(hidden)]
pub mod boot;
#[doc(hidden)]
pub mod chunks;
pub mod clock;
#[doc(hidden)]
pub mod durable;
#[doc(hidden)]
pub mod errors;
#[doc(hidden)]
pub mod fair_queue;
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod outbound;
#[doc(hidden)]
pub mod query_values;
#[doc(hidden)]
pub mod relay;
#[doc(hidden)]
pub mod requests;
#[doc(hidden)]
pub mod shared_socket;
#[doc(hidden)]
pub mod spellings;
pub mod telemetry;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod tree;
#[doc(hidden)]
pub mod trial;
