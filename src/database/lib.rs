//! The members of managed Postgres databases.
