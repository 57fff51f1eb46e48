//! The places in a backup store that hold the cluster's own backup.
//!
//! ```text
//! nodectl-store               the marker, which names the cluster that may write
//! password.nodectl-backup     the password of every repository, sealed to the recovery key
//! cluster/                    a restic repository; each snapshot holds
//!   state.nodectl-backup        the state and the keyring, sealed to the recovery key
//!   blobs/HEX                   the blobs of the current releases' images
//! ```

pub const MARKER_FILE: &str = "nodectl-store";
pub const PASSWORD_FILE: &str = "password.nodectl-backup";
pub const CLUSTER_REPOSITORY: &str = "cluster";
pub const STATE_FILE: &str = "state.nodectl-backup";
pub const BLOBS_DIRECTORY: &str = "blobs";
