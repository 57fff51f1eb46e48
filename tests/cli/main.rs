//! Standard output, standard error and exit status of the real binary. Only the client is tested, so the node
//! is a scripted API on a Unix socket (`node.rs`), and no container runs.
//!
//! Golden texts are in `golden/`; `NODECTL_UPDATE_GOLDEN=1 cargo test --test cli` rewrites them.
//! Read the difference before you accept it: JSON field names are a promise.

mod advice;
mod changes;
mod cluster_file;
mod config;
mod deploy;
mod environments;
mod exec;
mod fixtures;
mod former_names;
mod golden;
mod images;
mod json_failures;
mod logs;
mod manual;
mod node;
mod platforms;
mod reads;
mod releases;
mod repositories;
mod secret;
mod single_reply;
#[path = "../support/skipped.rs"]
mod skipped;
mod terminal;
mod upgrade;
mod usage;
mod volumes;
