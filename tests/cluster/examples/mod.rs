//! The examples that users copy: the README's manifests, the tutorial and `examples/shop`.

mod readme;
mod shop;
mod tutorial;
