//! Part of the build script: gives the methods of the server traits default bodies, so that a released service
//! can gain a method without breaking its Rust implementations.
//!
//! tonic's `generate_default_stubs` would also remove the stream types that released implementations define.

use protox::prost_reflect::prost_types::MethodDescriptorProto;

/// The methods that were released with an associated stream type. Such a type cannot have a default, so these
/// methods stay required, and every later one returns a `BoxStream`. Never extend this list.
const WITH_STREAM_TYPE: &[&str] = &[
    "Agents/Project",
    "Apps/Status",
    "Apps/WatchDeployment",
    "Blobs/Fetch",
    "Blobs/Keep",
    "Cluster/Backup",
    "Events/Watch",
    "GitDeploys/Deploy",
    "History/Requests",
    "Images/BuildStatic",
    "Images/Load",
    "Instances/Exec",
    "Instances/Logs",
    "Logs/Search",
    "Machine/Exec",
    "Machine/ExportVolume",
    "Machine/Log",
    "Machine/RunTask",
    "Machine/TaskLog",
    "NodeLogs/Search",
    "Operations/Watch",
    "Projects/Deploy",
    "Raft/Append",
    "Registry/Pull",
    "Registry/Save",
    "Stacks/Rebuild",
    "Tasks/Logs",
    "Tasks/Start",
    "Tunnels/Copy",
    "Tunnels/Forward",
    "VolumeData/Export",
];

/// Adds the default body of `method` to tonic's `code`. Returns `None` if the code has an unexpected form.
pub fn add(code: &mut String, service: &str, method: &MethodDescriptorProto) -> Option<()> {
    let name = format!("{service}/{}", method.name());
    if WITH_STREAM_TYPE.contains(&name.as_str()) {
        return Some(());
    }

    let server_trait = code.find(&format!("pub trait {service}:"))?;
    if method.server_streaming() {
        box_stream(code, server_trait, method)?;
    }

    // The server's match arm has the Rust name, which may be a raw identifier.
    let arm = find_after(code, server_trait, &format!("\"/nodectl.v1.{name}\" =>"))?;
    let (_, call) = code[arm..].split_once(&format!("<T as {service}>::"))?;
    let (function, _) = call.split_once('(')?;

    let signature = find_after(code, server_trait, &format!("async fn {function}("))?;
    let end = find_after(code, signature, ";")?;
    code.replace_range(
        end..=end,
        &format!("{{ let _ = request; Err(crate::rpc::unimplemented({name:?})) }}"),
    );
    Some(())
}

/// Replaces the method's associated stream type with a `BoxStream`.
fn box_stream(code: &mut String, server_trait: usize, method: &MethodDescriptorProto) -> Option<()> {
    let stream = format!("{}Stream", method.name());
    let declaration = find_after(code, server_trait, &format!("type {stream}:"))?;
    let comment = code[..declaration].rfind("///")?;
    let end = find_after(code, declaration, ";")?;
    code.replace_range(comment..=end, "");

    let boxed = format!("BoxStream<{}>", method.output_type().replace(".nodectl.v1.", "super::"));
    for path in [format!("Self::{stream}"), format!("T::{stream}")] {
        let start = find_after(code, server_trait, &path)?;
        code.replace_range(start..start + path.len(), &boxed);
    }
    Some(())
}

fn find_after(code: &str, start: usize, text: &str) -> Option<usize> {
    Some(start + code[start..].find(text)?)
}
