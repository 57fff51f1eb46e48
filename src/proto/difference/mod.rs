//! Sends and stores a message as its difference from the previous one.
//!
//! These modules compare whole values or their encoding, and pass on unchanged whatever they do not know. A new
//! field therefore needs no change here.

pub mod patch;
pub mod projection;
pub mod status;

/// A difference refers to data that the receiver does not have.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a difference does not fit the previous message")]
pub struct Mismatch;

impl From<Mismatch> for tonic::Status {
    fn from(error: Mismatch) -> Self {
        Self::internal(error.to_string())
    }
}

/// The `count` items from `start` on.
fn slice<T>(items: &[T], start: u32, count: u32) -> Result<&[T], Mismatch> {
    items.get(start as usize..).and_then(|rest| rest.get(..count as usize)).ok_or(Mismatch)
}
