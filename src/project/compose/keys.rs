//! The report on keys that have no equivalent in a manifest.

use super::Outcome::{self, Changed, Kept, Refused, Unsupported};
use super::yaml::{entries, is_true, strings};
use serde_json::Value;

/// Root has these in every container.
const CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "NET_BIND_SERVICE",
    "NET_RAW",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Keys of the specification that tune a container, which runs without them.
const TUNING: &str = "blkio_config cgroup_parent cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period \
    cpu_rt_runtime cpu_shares cpuset credential_spec domainname group_add isolation mac_address mem_swappiness \
    memswap_limit oom_kill_disable oom_score_adj storage_opt build.extra_hosts build.isolation build.network \
    build.shm_size build.ulimits build.platforms";

/// Keys that do not affect the running service.
const METADATA: &str = "annotations attach label_file labels deploy.labels pull_refresh_after build.cache_from \
    build.cache_to build.labels build.no_cache_filter build.provenance build.sbom build.tags";

pub fn top_level(key: &str) -> Outcome {
    match key {
        "name" | "volumes" | "networks" | "secrets" | "configs" | "version" => Kept,
        _ if key.starts_with("x-") => Kept,
        "models" => Unsupported("nodectl runs no models".into()),
        _ => Refused("not a key of the Compose specification".into()),
    }
}

pub fn without_equivalent(key: &str, value: &Value) -> Outcome {
    let is_in = |list: &str| list.split_whitespace().any(|known| known == key);
    let is_empty = match value {
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => value == "" || value == "false",
    };
    let refused = |reason: &str| Refused(reason.into());
    match key {
        _ if is_empty || key.rsplit('.').next().is_some_and(|last| last.starts_with("x-")) => Kept,
        "privileged" | "build.privileged" | "build.entitlements" if is_true(value) || !value.is_string() => {
            refused("a privileged container would control the node and every other app")
        }
        "privileged" | "build.privileged" => Kept,
        "use_api_socket" => refused(super::storage::NO_DOCKER),
        "devices" | "device_cgroup_rules" | "gpus" | "deploy.resources.reservations.devices" => {
            refused("containers get no devices of the node")
        }
        "ipc" | "cgroup" if value == "private" || value == "shareable" => Kept,
        "ipc" if value == "host" => {
            Unsupported("the container has its own shared memory; set shm_size".into())
        }
        "pid" | "ipc" | "uts" | "cgroup" => {
            refused("a container cannot join a namespace of the node or of another one")
        }
        "runtime" if value == "runc" => Kept,
        "runtime" => refused("nodectl runs Linux containers with its own runtime"),
        "provider" | "models" => refused("nodectl runs only containers"),
        "pre_start" | "post_start" => refused("hooks do not run; use a service that the others wait for"),
        "build.ssh" => Unsupported("builds have no SSH agent; use build.secrets".into()),
        "build.additional_contexts" => refused("a build has one context"),
        "cap_add" => added_capabilities(value),
        "cap_drop" => {
            Changed("root keeps its capabilities, which count only in the container's user namespace".into())
        }
        "security_opt" if strings(value).all(|option| option.starts_with("no-new-privileges")) => Kept,
        "security_opt" => {
            Unsupported("every container has the default seccomp filter and no-new-privileges".into())
        }
        "userns_mode" => Changed("the container has its own user namespace; files keep their owners".into()),
        "ulimits" if entries(value).all(|(name, limit)| disables_core_dumps(name, limit)) => Kept,
        "ulimits"
            if entries(value).all(|(name, limit)| name == "nofile" || disables_core_dumps(name, limit)) =>
        {
            Changed("the limit on open files is the node's maximum".into())
        }
        "ulimits" => Unsupported("the node's limits apply, with its maximum for open files".into()),
        "sysctls" if entries(value).all(|(name, _)| name == "net.ipv4.ip_unprivileged_port_start") => Kept,
        "sysctls" => Unsupported("the kernel's settings stay as they are".into()),
        "dns" | "dns_opt" | "dns_search" => {
            Unsupported("other names are resolved by the node's servers".into())
        }
        "tty" | "stdin_open" => {
            Changed("the process has no terminal and no input; `nodectl exec` has both".into())
        }
        "logging" => {
            Changed("output goes to `nodectl logs`, and from there to any `nodectl cluster log-sink`".into())
        }
        "platform" => Changed("each node runs the image for its own platform".into()),
        "develop" => Changed("files are not watched; deploy again after a change".into()),
        "external_links" => Changed("apps outside the project are reached by their own names".into()),
        "labels" | "deploy.labels" if entries(value).any(|(name, _)| name.starts_with("traefik.http")) => {
            Changed("no proxy reads the labels; add a route under x-nodectl".into())
        }
        "deploy.mode" if value == "replicated" => Kept,
        _ if is_in(METADATA) => Changed("not stored; the service does not see it".into()),
        _ if is_in(TUNING) => Unsupported("nodectl has no such setting".into()),
        _ if key.starts_with("deploy.") => Changed("only Swarm uses it".into()),
        _ => refused("not a key of the Compose specification"),
    }
}

/// The runtime does so in every container.
fn disables_core_dumps(name: &str, limit: &Value) -> bool {
    name == "core" && limit.get("hard").unwrap_or(limit) == "0"
}

fn added_capabilities(value: &Value) -> Outcome {
    let names = strings(value).map(|name| name.to_uppercase().trim_start_matches("CAP_").to_owned());
    let missing: Vec<String> = names.filter(|name| !CAPABILITIES.contains(&name.as_str())).collect();
    let listed = missing.join(", ");
    if missing.iter().any(|name| ["ALL", "SYS_ADMIN", "SYS_MODULE", "SYS_RAWIO"].contains(&name.as_str())) {
        Refused(format!("{listed} would make the container privileged"))
    } else if missing.is_empty() {
        Kept
    } else {
        Unsupported(format!("the container does not get {listed}"))
    }
}
