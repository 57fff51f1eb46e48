//! The wire types that `build.rs` generates from `proto/`, and their mapping to the model.

mod app_state;
pub mod backup;
pub mod consent;
pub mod convert; // model values <-> messages
pub mod difference;
pub mod hash;
pub mod levels;
mod planned;
pub mod policy;
pub mod raw;
pub mod rpc;
pub mod server;
mod unary;
pub mod verdict;

/// `nodectl.v1`: the public API, and the records of the store.
#[allow(clippy::all, missing_docs)]
pub mod v1 {
    tonic::include_proto!("nodectl.v1");
}

/// Metadata of a status that `Exec` ends with: what a shell's exit status would be, a number.
/// 127: there is no such command; 126: it can't be executed.
pub const EXIT_STATUS_KEY: &str = "nodectl-exit-status";

/// Metadata of an `Exec`'s answer: the instance, where several could have been meant.
pub const INSTANCE_KEY: &str = "nodectl-instance";

/// Metadata key set only when rejecting an unauthenticated caller. A caller that presented a certificate
/// learns from it that it is no longer a member. It is not set for an expired certificate, because this
/// server's clock may be wrong.
pub const UNAUTHENTICATED_KEY: &str = "nodectl-stranger";

/// In a plan, stands for an image that is not built.
pub const UNBUILT_IMAGE: &str = "sha256:0000000000000000000000000000000000000000000000000000000000000000";

/// The descriptors of every proto file, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The largest status reply or list of secrets: some hundreds of thousands of instances or secrets.
pub const STATUS_BYTES_MAX: usize = 256 << 20;
