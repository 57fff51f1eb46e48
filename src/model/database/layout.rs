//! The paths and ports in a member's container, on which the node and the supervisor agree.

/// The node's own binary, which it adds to the image as a layer.
pub const PROGRAM: &str = "/.nodectl/nodectl";
/// The hidden command that runs the supervisor of Postgres.
pub const VERB: &str = "database-member";
/// The same for Valkey. The server's command line follows it.
pub const VALKEY_VERB: &str = "valkey-member";

/// The mount point of Valkey's volume.
pub const VALKEY_MOUNT: &str = "/data";
/// The mount point of Postgres's volume.
pub const MOUNT: &str = "/var/lib/postgresql";
/// `PGDATA`, relative to the volume's root. It is the same for every version and variant of the image.
pub const DATA_DIR: &str = "pgdata";
/// The directory of the Unix socket. It is a tmpfs, so the supervisor can change settings on a full disk.
pub const SOCKET_DIR: &str = "/var/run/postgresql";

/// The supervisor's port. It accepts health checks from anywhere, and directives only over loopback.
pub const SUPERVISOR_PORT: u16 = 5431;
/// The limit for a directive or a report, each of which is one line of JSON.
pub const MESSAGE_BYTES_MAX: u64 = 64 * 1024;
