//! The manifests that users copy: the README's and those of `examples/shop`.

mod readme;
mod shop;
