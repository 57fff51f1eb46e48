//! `nodectl.toml`: `parser` reads it, `edit` changes a key of it, and `export` writes it from a spec.

pub mod edit;
mod export;
mod parser;
#[cfg(test)]
mod tests;

pub use export::volumes_with;
pub(crate) use parser::resolve::protocol_of;
pub use parser::*;
