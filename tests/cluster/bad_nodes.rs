//! Bad nodes.
