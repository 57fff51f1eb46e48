//! Compiles `proto/` with protox, a protobuf compiler in Rust: no protoc to install.
//! `schema` is a link to that directory, so that a packaged crate contains it.

/// Values of secrets are overwritten after use, which shared bytes can't be; and they are not printed:
/// these have a Debug of their own, in `lib.rs` and `backup/jobs.rs`.
const SECRET: &[&str] = &[
    ".nodectl.v1.AddCertificateRequest",
    ".nodectl.v1.AddLogSinkRequest",
    ".nodectl.v1.NodeLogConfig",
    ".nodectl.v1.BackupJob",
    ".nodectl.v1.BackupJobKey",
    ".nodectl.v1.BackupJobStore",
    ".nodectl.v1.DependencyValuesRequest",
    ".nodectl.v1.DeployRepositoryRequest",
    ".nodectl.v1.ConnectRepositoryRequest",
    ".nodectl.v1.ConnectRepositoryReply",
    ".nodectl.v1.RegistryLoginRequest",
    ".nodectl.v1.SetAlertReceiverRequest",
    ".nodectl.v1.SetAppSecretRequest",
    ".nodectl.v1.SetBackupStoreRequest",
    ".nodectl.v1.BackupPassword",
    ".nodectl.v1.SetDnsNotifyRequest",
    ".nodectl.v1.SetDnsRequest",
    ".nodectl.v1.SetProviderRequest",
    ".nodectl.v1.SetSecretRequest",
    ".nodectl.v1.NodeSecret",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=schema");
    let mut files = Vec::new();
    for entry in std::fs::read_dir("schema/nodectl/v1")? {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "proto") {
            files.push(path);
        }
    }

    files.sort();
    let descriptors = protox::compile(&files, ["schema"])?;
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), prost::Message::encode_to_vec(&descriptors))?;

    let mut builder = tonic_prost_build::configure().btree_map(".").skip_debug(SECRET);
    for file in &descriptors.file {
        let names = file.message_type.iter().map(|message| format!(".{}.{}", file.package(), message.name()));
        for message in names.filter(|name| !SECRET.contains(&name.as_str())) {
            builder = builder.bytes(message);
        }
    }

    builder.compile_fds(descriptors)?;
    Ok(())
}
