//! Parsers for values that users type.

pub mod quantity;
pub mod suggest;
pub mod target;
pub mod text;
