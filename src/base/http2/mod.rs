//! HTTP/2 below hyper.

pub mod frame;

/// The local end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Client,
    Server,
}
