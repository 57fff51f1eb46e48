//! The examples that users copy: the README's manifests, the guides and `examples/shop`.

mod grpc;
mod mcp;
mod page;
mod production;
mod readme;
mod shop;
mod tutorial;
