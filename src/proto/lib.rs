//! The wire types that `build.rs` generates from `proto/`, and their mapping to the model.

pub mod backup;
pub mod convert; // model values <-> messages
#[doc(hidden)]
pub mod levels;
#[doc(hidden)]
pub mod raw;
#[doc(hidden)]
pub mod rpc;
mod unary;

/// `nodectl.v1`: the public API, and the records of the store.
#[allow(clippy::all, missing_docs)]
pub mod v1 {
    tonic::include_proto!("nodectl.v1");
}

impl std::fmt::Debug for v1::SetSecretRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SetSecretRequest({}, {} bytes)", self.name, self.value.len())
    }
}

impl std::fmt::Debug for v1::SetAppSecretRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SetAppSecretRequest({}, {}, {} bytes)", self.app, self.variable, self.value.len())
    }
}

impl std::fmt::Debug for v1::DependencyValuesRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DependencyValuesRequest({}, {}, {} values)", self.app, self.peer, self.values.len())
    }
}

impl std::fmt::Debug for v1::RegistryLoginRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RegistryLoginRequest({}, {})", self.host, self.username)
    }
}

impl std::fmt::Debug for v1::DeployRepositoryRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DeployRepositoryRequest({})", self.app)
    }
}

impl std::fmt::Debug for v1::ConnectRepositoryRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ConnectRepositoryRequest({})", self.app)
    }
}

impl std::fmt::Debug for v1::ConnectRepositoryReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ConnectRepositoryReply({})", self.webhook_url)
    }
}

impl std::fmt::Debug for v1::SetProviderRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SetProviderRequest({}, {})", self.issuer(), self.client_id())
    }
}

impl std::fmt::Debug for v1::SetDnsRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SetDnsRequest({})", self.provider)
    }
}

impl std::fmt::Debug for v1::SetDnsNotifyRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SetDnsNotifyRequest")
    }
}

impl std::fmt::Debug for v1::AddLogSinkRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AddLogSinkRequest({}, {})", self.name, self.kind)
    }
}

impl std::fmt::Debug for v1::NodeLogConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NodeLogConfig({} bytes)", self.json.len())
    }
}

impl std::fmt::Debug for v1::AddCertificateRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AddCertificateRequest({})", self.name)
    }
}

impl std::fmt::Debug for v1::SetAlertReceiverRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SetAlertReceiverRequest({}, {})", self.name, self.kind)
    }
}

impl std::fmt::Debug for v1::SetBackupStoreRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SetBackupStoreRequest")
    }
}

impl std::fmt::Debug for v1::BackupPassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BackupPassword")
    }
}

impl std::fmt::Debug for v1::NodeSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NodeSecret({}, version {}, {} bytes)", self.name, self.version, self.value.len())
    }
}

/// Metadata of a status that `Exec` ends with: what a shell's exit status would be, a number.
/// 127: there is no such command; 126: it can't be executed.
pub const EXIT_STATUS_KEY: &str = "nodectl-exit-status";

/// Metadata of an `Exec`'s answer: the instance, where several could have been meant.
pub const INSTANCE_KEY: &str = "nodectl-instance";

/// Metadata key set only when rejecting an unauthenticated caller. A caller that presented a certificate
/// learns from it that it is no longer a member. It is not set for an expired certificate, because this
/// server's clock may be wrong.
#[doc(hidden)]
pub const UNAUTHENTICATED_KEY: &str = "nodectl-stranger";

/// Starts each note of a plan, deploy or rollback that names a volume which the app stops mounting.
#[doc(hidden)]
pub const UNMOUNT_WARNING: &str = "warning: this release does not mount volume ";

/// Starts each note of a plan or deploy that names an edit which the manifest would undo.
#[doc(hidden)]
pub const UNDO_WARNING: &str = "warning: this deploy undoes an edit: ";

/// The descriptors of every proto file, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The largest status reply: some hundreds of thousands of instances.
#[doc(hidden)]
pub const STATUS_BYTES_MAX: usize = 256 << 20;
