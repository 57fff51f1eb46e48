//! Small facilities that several crates share: the clock, background tasks, the fair queue, byte streams,
//! HTTP/2 framing, outgoing connections, logging and metrics.

pub mod background;
pub mod boot;
pub mod chunks;
pub mod clock;
pub mod conditional;
pub mod durable;
pub mod errors;
pub mod fair_queue;
pub mod files;
pub mod http2;
pub mod outbound;
pub mod process;
pub mod query_values;
pub mod relay;
pub mod requests;
pub mod rest;
pub mod shared_socket;
pub mod telemetry;
pub mod text;
#[cfg(target_os = "linux")]
pub mod tree;
pub mod trial;
