//! Application logs: compressed storage, retention and search.

#![forbid(unsafe_code)]
