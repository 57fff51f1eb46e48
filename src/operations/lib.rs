//! The decisions of operations: work of several steps that the leader advances.

#![forbid(unsafe_code)]
