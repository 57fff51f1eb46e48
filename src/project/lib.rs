//! A user's project on disk, as the client and a builder read it: the build context (`source`),
//! `.env` and Compose files, and the rules of pipelines. Nothing here contacts a cluster.

pub mod build_access;
pub mod build_plan;
pub mod compose;
pub mod dockerfile;
pub mod domain;
pub mod dotenv;
pub mod file_list;
mod git_config;
pub mod git_ignore;
pub mod glob;
pub mod hash_cache;
pub mod ignore;
pub mod kubernetes;
pub mod label;
pub mod languages;
pub mod launcher;
pub mod lfs;
pub mod listing;
pub mod own_output;
pub mod pipeline;
pub mod platforms;
pub mod private_files;
pub mod procfile;
mod servers;
pub mod source;
pub mod staticfile;
pub mod unmarked;
pub mod unused;
pub mod ways;

#[cfg(test)]
#[path = "../../tests/support/skipped.rs"]
mod skipped;
