//! Each RPC as a constant that carries its message types, such as `rpc::apps::LIST`.
//!
//! A caller of [`RawClient`](crate::raw::RawClient) that takes these cannot misspell a method or send the wrong
//! message. Unlike tonic's clients, they compile to nothing but the name.

use std::marker::PhantomData;

pub struct Method<Request, Reply> {
    /// Such as `Apps/List`.
    pub name: &'static str,
    messages: PhantomData<fn(Request) -> Reply>,
}

/// Marks a direction of a [`Method`] that carries any number of messages.
pub struct Stream<Message>(PhantomData<Message>);

impl<Request, Reply> Method<Request, Reply> {
    const fn new(name: &'static str) -> Self {
        Self { name, messages: PhantomData }
    }
}

include!(concat!(env!("OUT_DIR"), "/methods.rs"));
