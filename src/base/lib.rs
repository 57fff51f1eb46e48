//! Small facilities that several crates share: the clock, background tasks, byte streams, logging and metrics.

#[doc(hidden)]
pub mod background;
#[doc(hidden)]
pub mod chunks;
pub mod clock;
pub mod telemetry;
