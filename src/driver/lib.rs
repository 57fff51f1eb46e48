//! The client side of a deploy. [`child`] has the messages between a server and the process that deploys for it.

pub mod child;
