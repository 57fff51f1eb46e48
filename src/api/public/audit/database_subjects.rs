//! The audited fields of changes to databases.

use super::subject::{Subject, in_app, without_credentials};
use bytes::Bytes;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::resources::{self, Cpu};
use nodectl_proto::v1;
use prost::Message;

pub(super) fn of_request(method: &str, message: &Bytes) -> Option<Subject> {
    let message = message.clone();
    let (tenant, name, detail) = match method {
        "Databases/Create" => {
            let it = v1::CreateDatabaseRequest::decode(message).ok()?;
            let settings = settings(it.members, &it.image, it.memory_bytes, it.cpu_milli);
            (it.tenant, it.name, format!("{} {settings}", it.engine))
        }
        "Databases/Update" => {
            let it = v1::UpdateDatabaseRequest::decode(message).ok()?;
            let settings = settings(it.members, it.image(), it.memory_bytes, it.cpu_milli);
            (it.tenant, it.name, settings)
        }
        "Databases/Configure" => {
            let it = v1::ConfigureDatabaseRequest::decode(message).ok()?;
            let names: Vec<String> = it.set.into_keys().chain(it.unset).collect();
            (it.tenant, it.name, names.join(" "))
        }
        "Databases/Attach" | "Databases/Detach" => {
            let it = v1::AttachDatabaseRequest::decode(message).ok()?;
            (it.tenant, it.name, format!("app {}", it.app))
        }
        "Databases/GetLogin" => {
            let it = v1::GetDatabaseLoginRequest::decode(message).ok()?;
            (it.tenant, it.name, String::new())
        }
        "Databases/SetLogin" => {
            let it = v1::SetDatabaseLoginRequest::decode(message).ok()?;
            (it.tenant, it.name, String::from(if it.dry_run { "dry run" } else { "" }))
        }
        "Databases/Remove" => {
            let it = v1::RemoveDatabaseRequest::decode(message).ok()?;
            let flags = [("purge", it.purge), ("dry run", it.dry_run)];
            let flags: Vec<&str> =
                flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).collect();
            (it.tenant, it.name, flags.join(" "))
        }
        "DatabaseArchives/Restore" | "DatabaseArchives/Fork" => {
            let it = v1::CopyDatabaseRequest::decode(message).ok()?;
            let time = it.at_us.map(|at_us| format!(" as of {}", format_time(at_us / 1000, "UTC")));
            (it.tenant, it.name, format!("into {}{}", it.new_name, time.unwrap_or_default()))
        }
        "DatabaseArchives/Delete" => {
            let it = v1::DeleteDatabaseArchivesRequest::decode(message).ok()?;
            (it.tenant, it.name, String::new())
        }
        _ => return None,
    };
    Some(Subject { detail: detail.trim().to_owned(), ..in_app(tenant, name) })
}

fn settings(members: Option<u32>, image: &str, memory_bytes: Option<u64>, cpu_milli: Option<u64>) -> String {
    let words = [
        members.map(|members| format!("members {members}")),
        (!image.is_empty()).then(|| without_credentials(image).to_owned()),
        memory_bytes.map(|bytes| format!("memory {}", resources::Bytes(bytes))),
        cpu_milli.map(|milli| format!("cpu {}", Cpu(milli))),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}
