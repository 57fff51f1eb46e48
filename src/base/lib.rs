//! Small facilities that several crates share: the clock, background tasks, logging and metrics.

#[doc(hidden)]
pub mod background;
pub mod clock;
pub mod telemetry;

// Crate aliases.
use nodectl_model as model;
