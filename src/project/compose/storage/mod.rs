//! The `volumes` and `tmpfs` of a service.

pub(super) mod directory;
pub(super) mod nested;
pub(super) mod volumes;

use super::Outcome::{self, Changed, Kept, Refused, Unsupported};
use super::service::Service;
use super::values::{bytes, size};
use super::yaml::{entries, is_true, items, text};
use super::{Data, Target, relative};
use directory::{Content, is_database_file};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use volumes::Store;

pub const NO_DOCKER: &str = "the Docker socket does not exist here: nodectl runs containers without Docker";

const DEFAULT_TMPFS_BYTES: u64 = 64 << 20;
/// A container that mounts one of these inspects or manages the machine itself.
const SYSTEM_PATHS: [&str; 9] = [
    "/proc",
    "/sys",
    "/dev",
    "/run",
    "/var/run",
    "/boot",
    "/lib/modules",
    "/var/lib/docker",
    "/tmp/.X11-unix",
];

impl Service<'_> {
    /// `PATH[:OPTIONS]`
    pub fn short_tmpfs(&mut self, entry: &Value) -> Result<Outcome, String> {
        let mut parts = text(entry)?.split([':', ',']);
        let path = parts.next().unwrap_or_default();
        self.tmpfs(path, parts.find_map(|option| option.strip_prefix("size=")))
    }

    pub fn mount(&mut self, entry: &Value) -> Result<Outcome, String> {
        let target = text(&entry["target"])?;
        let volumes = self.context.volumes;
        match (text(&entry["type"])?, volumes.get(entry)) {
            ("tmpfs", _) => self.tmpfs(target, entry["tmpfs"]["size"].as_str()),
            ("volume", Some(store)) => self.named_volume(entry, store),
            ("bind", _) if is_docker_socket(entry) => Ok(Refused(NO_DOCKER.into())),
            ("bind", Some(store)) if store.volume.is_some() && !store.is_synced => {
                self.data_directory(entry, store)
            }
            ("bind", Some(store)) => self.project_files(entry, store),
            ("bind", None) => self.host_path(entry),
            (kind, _) => Ok(Refused(format!("mounts of type {kind} are not supported"))),
        }
    }

    fn tmpfs(&mut self, path: &str, limit: Option<&str>) -> Result<Outcome, String> {
        let limit =
            size(limit.map(bytes).transpose()?.filter(|bytes| *bytes > 0).unwrap_or(DEFAULT_TMPFS_BYTES));
        if path == "/dev/shm" {
            self.process["shm_size"] = limit.as_str().into();
        } else {
            self.push("volumes", json!({ "tmpfs": limit, "path": path }));
        }
        Ok(Changed(format!("{path} is a tmpfs of {limit}, writable by all users")))
    }

    fn named_volume(&mut self, entry: &Value, store: &Store) -> Result<Outcome, String> {
        let project = self.context.source;
        let name = entry["source"].as_str().unwrap_or_default();
        let definition = &project.document["volumes"][name];
        let options = &definition["driver_opts"];
        if options["type"] == "tmpfs" && !store.is_shared {
            let limit = options["o"]
                .as_str()
                .and_then(|list| list.split(',').find_map(|it| it.strip_prefix("size=")));
            return self.tmpfs(text(&entry["target"])?, limit);
        }

        let has_driver = definition["driver"].as_str().is_some_and(|driver| driver != "local");
        // An option is empty if it comes from a variable that is not set.
        let has_options = entries(options).any(|(_, value)| !value.is_null() && value != "");
        if has_driver || (has_options && options["type"] != "tmpfs") {
            return Ok(Refused(format!(
                "{name} needs a volume driver; mount it on the nodes and use that path"
            )));
        }
        if !entry["volume"]["subpath"].is_null() && store.is_shared {
            return Ok(Refused("a part of a shared volume cannot be mounted; use separate volumes".into()));
        }

        self.push_volume(entry, store)?;
        let docker_name = definition["name"].as_str().filter(|it| !it.is_empty());
        let alias = entries(&project.document["volumes"]).find(|(key, other)| {
            *key != name && docker_name.is_some() && other["name"].as_str() == docker_name
        });
        Ok(if let Some((alias, _)) = alias {
            Outcome::Unsupported(format!(
                "{name} and {alias} have one name, but are separate volumes here; mount one of them in both places"
            ))
        } else if definition["external"].is_object() || is_true(&definition["external"]) {
            Changed(format!("{name} starts empty; `nodectl volume import` fills it"))
        } else if !entry["volume"]["subpath"].is_null() {
            Changed("the volume holds only the subpath".into())
        } else if options["type"] == "tmpfs" {
            Changed(format!("{name} is shared, so it is kept on disk"))
        } else if is_true(&entry["volume"]["nocopy"]) {
            Changed("a new volume starts with the image's files at that path".into())
        } else if let Some(docker_name) = docker_name {
            Changed(format!(
                "the name {docker_name} has no effect: the key {name} selects the data, and no other project shares it"
            ))
        } else {
            Kept
        })
    }

    fn push_volume(&mut self, entry: &Value, store: &Store) -> Result<(), String> {
        let (name, path) = (store.volume.as_deref().unwrap_or_default(), text(&entry["target"])?);
        let mut volume = json!({ "name": name, "path": path });
        for (key, is_on) in [("read_only", is_true(&entry["read_only"])), ("shared", store.is_shared)] {
            if is_on {
                volume[key] = true.into();
            }
        }
        if store.is_separate {
            volume["shared"] = false.into();
        }
        self.push("volumes", volume);

        // Sharing a subdirectory must not let two releases of a service write at once.
        self.needs_one_writer |= entry["is_nested"] == true && !is_true(&entry["read_only"]);

        Ok(())
    }

    fn data_directory(&mut self, entry: &Value, store: &Store) -> Result<Outcome, String> {
        let (dir, written) = (Path::new(text(&entry["source"])?), text(&entry["written"])?);
        let name = store.volume.as_deref().unwrap_or_default();
        self.push_volume(entry, store)?;

        let kind = if store.is_shared { "shared volume" } else { "volume" };
        let mut detail = format!("{written} becomes the {kind} {name}");
        match (store.content, self.context.target) {
            (Some(Content::Missing | Content::Empty), _) => {}
            (_, Target::Cluster(_)) => {
                self.context
                    .source
                    .root
                    .as_deref()
                    .map_or(Ok(()), |root| super::confine::check(root, dir))?;
                detail += "; its files are copied only when that is created";
                let (volume, dir) = (name.to_owned(), dir.to_owned());
                self.app.data.push(Data { volume, dir, is_shared: store.is_shared });
            }
            (Some(Content::Database), Target::Import) => {
                let app = &self.app.name;
                detail += &format!(", which starts empty; `nodectl volume import {app}/{name}.1` fills it");
                return Ok(Unsupported(detail));
            }
            (_, Target::Import) => {
                detail += ", which starts with its files";
                self.push(
                    "files",
                    json!({ "source": relative(&self.app.dir, dir), "path": entry["target"] }),
                );
            }
        }

        Ok(Changed(detail))
    }

    fn project_files(&mut self, entry: &Value, store: &Store) -> Result<Outcome, String> {
        let (source, written) = (Path::new(text(&entry["source"])?), text(&entry["written"])?);
        let (target, is_read_only) = (text(&entry["target"])?, is_true(&entry["read_only"]));
        // An empty file only keeps Docker from making a directory, and a synced volume keeps what is written to it.
        let is_placeholder = store.is_synced
            && store.content == Some(Content::File)
            && source.metadata().is_ok_and(|it| it.len() == 0);
        let is_database = is_database_file(written)
            && !source.is_dir()
            && !is_read_only
            && entry["x-nodectl"] != "files"
            && !is_placeholder;
        match store.content {
            Some(Content::Special) => return Ok(Refused(format!("{written} is a socket or a device"))),
            _ if is_database => {
                return Ok(Refused(format!(
                    "{written} is a database, which needs a volume: mount its directory"
                )));
            }
            Some(Content::Missing) => return Ok(Refused(format!("the file {written} does not exist"))),
            _ => {}
        }

        let mut file =
            json!({ "source": relative(&self.app.dir, source), "path": target, "read_only": is_read_only });
        let mut excluded = self.excluded(source, entry, store);
        let has_database = store.content == Some(Content::Database) && excluded.is_empty();
        let secrets = self.secret_files_in(source);
        if !secrets.is_empty() {
            let detail = format!("{written} is uploaded without the secret files {}", secrets.join(", "));
            self.report("volumes", Changed(detail));
        }
        if source.join(".env").is_file() {
            self.report(
                "volumes",
                Changed(format!("the .env in {written} is uploaded with it, and not encrypted")),
            );
        }

        self.hide_files(source);
        excluded.extend(secrets);
        if !excluded.is_empty() {
            file["exclude"] = excluded.into();
        }
        if store.is_synced {
            file["sync"] = true.into();
            self.push_volume(entry, store)?;
        }
        self.push("files", file);

        let shared = if store.users.len() > 1 { "not shared, and " } else { "" };
        Ok(if is_read_only {
            Kept
        } else if store.is_synced {
            Changed(format!(
                "{written} is uploaded to the volume {}, which keeps what the container writes; add :ro if it only reads",
                store.volume.as_deref().unwrap_or_default()
            ))
        } else if has_database {
            Unsupported(format!("{written} has a database file, whose changes are lost at a restart"))
        } else {
            Changed(format!("a copy of {written}: what the container writes is {shared}lost at a restart"))
        })
    }

    /// The parts of a directory that are not uploaded: data, and paths that other mounts hide.
    fn excluded(&self, source: &Path, entry: &Value, store: &Store) -> Vec<String> {
        let data = self.context.volumes.data_directories().filter_map(|dir| dir.strip_prefix(source).ok());

        // The users of one volume must all upload the same files.
        let mut hidden = hidden_paths(self.source, entry);
        for user in store.users.iter().filter(|_| store.is_synced) {
            let service = self.context.source.service(user);
            for mount in items(&service["volumes"]).iter().filter(|mount| mount["id"] == entry["id"]) {
                let by_other = BTreeSet::from_iter(hidden_paths(service, mount));
                hidden.retain(|path| by_other.contains(path));
            }
        }

        let present = data.chain(hidden).filter(|part| *part != Path::new("") && source.join(part).exists());
        present.map(|part| part.to_string_lossy().into_owned()).collect()
    }

    /// The files of `secrets` that a mount of the whole project would upload in the clear.
    fn secret_files_in(&self, source: &Path) -> Vec<String> {
        let project = self.context.source;
        if !project.dir.starts_with(source) {
            return Vec::new();
        }

        let files = entries(&project.document["secrets"]).filter_map(|(_, secret)| secret["file"].as_str());
        let inside = files.filter_map(|file| Path::new(file).strip_prefix(source).ok());
        inside.map(|part| part.to_string_lossy().into_owned()).collect()
    }

    fn host_path(&mut self, entry: &Value) -> Result<Outcome, String> {
        let (source, target) = (text(&entry["source"])?, text(&entry["target"])?);
        let is_read_only = is_true(&entry["read_only"]);
        Ok(match source {
            "/etc/localtime" | "/etc/timezone" if self.context.source.root.is_some() => {
                Changed(format!("the image's {source} is used; set TZ for another time zone"))
            }
            "/etc/localtime" | "/etc/timezone" if !Path::new(source).is_file() => {
                Changed(format!("this machine has no {source}, so the image's is used"))
            }
            "/etc/localtime" | "/etc/timezone" => {
                self.push("files", json!({ "source": source, "path": target, "read_only": true }));
                Changed(format!("a copy of this machine's {source}"))
            }
            "/dev/random" | "/dev/urandom" if ["/dev/random", "/dev/urandom"].contains(&target) => {
                Changed(format!("the container has its own {target}"))
            }
            // `${FILE:-/dev/null}` makes a file optional.
            "/dev/null" => Changed(format!("nothing is mounted at {target}")),
            "/dev/shm" if target == source => {
                Changed("the container has its own /dev/shm; set shm_size".into())
            }
            _ if is_system_path(source) => {
                Refused(format!("{source} belongs to the node's system, which containers cannot see"))
            }
            _ => {
                self.push("volumes", json!({ "host": source, "path": target, "read_only": is_read_only }));
                self.needs_one_writer |= !is_read_only;
                Changed(format!("{source} must exist on the node, and be in its allowed-host-paths file"))
            }
        })
    }
}

/// The paths in a bind mount of `service` at which it mounts something else.
fn hidden_paths<'a>(service: &'a Value, bind: &Value) -> Vec<&'a Path> {
    let others = items(&service["volumes"])
        .iter()
        .filter(|mount| mount["type"] != "bind" || mount["is_implied"] == true);
    let below =
        |mount: &'a Value| Path::new(mount["target"].as_str()?).strip_prefix(bind["target"].as_str()?).ok();
    others.filter_map(below).collect()
}

pub fn is_system_path(path: &str) -> bool {
    path == "/" || SYSTEM_PATHS.iter().any(|system| Path::new(path).starts_with(system))
}

fn is_docker_socket(entry: &Value) -> bool {
    let is_socket =
        |path: &str| ["docker.sock", "podman.sock", "containerd.sock"].iter().any(|end| path.ends_with(end));
    ["source", "target"].iter().filter_map(|key| entry[*key].as_str()).any(is_socket)
}
