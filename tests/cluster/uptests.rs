//! Uptests.
