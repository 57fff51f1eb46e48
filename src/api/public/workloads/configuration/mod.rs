//! Variables, config sets and secrets.

pub(crate) mod build_secrets;
pub(crate) mod config;
pub(crate) mod config_write;
pub(crate) mod database_variables;
pub(crate) mod passwords;
pub(crate) mod references;
pub mod secrets;
