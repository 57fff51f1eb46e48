//! Chooses a node for an instance, or explains why none fits.

pub(super) mod companions;
pub(super) mod cordon;
pub(super) mod destination;
pub(super) mod filter;
pub(super) mod forecast;
pub(super) mod placer;
pub(super) mod pool;
pub(super) mod refusal;
pub(super) mod requirements;
pub(super) mod spread;
pub(super) mod unplaced;
