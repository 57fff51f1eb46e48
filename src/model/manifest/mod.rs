//! `nodectl.toml`: `parser` reads it, `edit` changes a key of it, and `export` writes it from a spec.

pub mod edit;
mod export;
mod parser;
#[cfg(test)]
mod tests;

pub(crate) use export::document::{Table, Value};
pub use export::volumes_with;
pub(crate) use export::{flat, process_of_job};
pub(crate) use parser::resolve::primary_process;
pub(crate) use parser::resolve::protocol_of;
pub use parser::storage::image_volumes;
pub use parser::*;
