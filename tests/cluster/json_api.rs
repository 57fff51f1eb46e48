//! Json api.
