//! The places in a backup store that hold the cluster's own backup.
//!
//! ```text
//! nodectl-store               the marker, which names the cluster that may write
//! nodectl-presence            a restore's question whether that cluster is alive, or its answer
//! password.nodectl-backup     the password of every repository, sealed to the recovery key
//! cluster/                    a restic repository; each snapshot holds
//!   state.nodectl-backup        the state and the keyring, sealed to the recovery key
//!   blobs/HEX                   the blobs of the current releases' images, except in the built-in store
//! ```

use std::time::Duration;

pub const MARKER_FILE: &str = "nodectl-store";
pub const PRESENCE_FILE: &str = "nodectl-presence";
pub const PRESENCE_QUESTION: &str = "is the owner alive?\n";
/// How often the owner looks for the question.
pub const PRESENCE_INTERVAL: Duration = Duration::from_secs(8);
pub const PASSWORD_FILE: &str = "password.nodectl-backup";
pub const CLUSTER_REPOSITORY: &str = "cluster";
pub const STATE_FILE: &str = "state.nodectl-backup";
pub const BLOBS_DIRECTORY: &str = "blobs";
/// The label of a snapshot of the cluster in the built-in store. Its value is the id of the node that holds it.
pub const HOLDER_LABEL: &str = "holder";
