//! A user's project on disk, as both the client and a builder read it. Start with `source`.

pub mod glob;
pub mod ignore;
pub mod languages;
pub mod source;
