//! Reads and validates a bundle's configuration, rejecting unsupported fields by name.
//!
//! Source: runtime-spec 1.2, config.md and config-linux.md. What libcontainer checks by itself
//! (sysctls outside of namespaces, mappings without a user namespace, id-mapped mounts, schedulers)
//! is left to it.

use super::Error;
use super::device_rules;
use super::log::Log;
use crate::cgroup::Layout;
use crate::rootfs::users;
use crate::seccomp::profile;
use oci_spec::runtime::{Capability, Hook, LinuxNamespaceType, Spec, User};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

/// A configuration that can be run, with what its reader should be warned of.
pub(super) struct Config {
    pub spec: Spec,
    /// As it stood in the file.
    pub text: Vec<u8>,
    pub warnings: Vec<String>,
}

/// Unsupported settings, with the reason. Ignoring one would run the container incorrectly.
const UNSUPPORTED: [(&str, &str); 10] = [
    ("/linux/intelRdt", "this runtime does not manage Intel RDT"),
    ("/linux/resources/rdma", "this runtime does not limit RDMA"),
    ("/process/selinuxLabel", "this runtime does not know SELinux"),
    ("/process/commandLine", "it is for Windows"),
    ("/linux/personality/flags", "the specification defines none"),
    ("/vm", "this runtime has no virtual machines"),
    ("/windows", "this runtime is for Linux"),
    ("/solaris", "this runtime is for Linux"),
    ("/freebsd", "this runtime is for Linux"),
    ("/zos", "this runtime is for Linux"),
];

/// Mounted wherever the kernel knows SELinux.
const SELINUX: &str = "/sys/fs/selinux/enforce";

/// Reads a config.json without judging it.
pub(super) fn read(path: &Path) -> Result<Config, Error> {
    let text = super::input::read(path)?;
    parse(text).map_err(|error| Error::Refused(format!("{} is no configuration: {error}", path.display())))
}

fn parse(text: Vec<u8>) -> serde_json::Result<Config> {
    let mut value: Value = serde_json::from_slice(&text)?;
    let mut warnings = Vec::new();
    if value["ociVersion"].as_str().is_some_and(is_only_warned) {
        drop_unknown_capabilities(&mut value, &mut warnings);
    }

    drop_any_number(&mut value);
    if !Path::new(SELINUX).exists() {
        drop_label(&mut value, &mut warnings);
    }

    let mut spec: Spec = serde_json::from_value(value)?;
    // "The runtime SHOULD support relative paths for compatibility" (config.md, "Mounts").
    for mount in spec.mounts_mut().iter_mut().flatten() {
        mount.set_destination(plain(mount.destination()));
    }
    for device in spec.linux_mut().iter_mut().flat_map(|linux| linux.devices_mut()).flatten() {
        device.set_path(plain(device.path()));
    }

    Ok(Config { spec, text, warnings })
}

/// From the root on and without `..`: so it says what it is a path to, but for links.
fn plain(path: &Path) -> PathBuf {
    path.components().fold(PathBuf::from("/"), |mut plain, part| {
        match part {
            Component::ParentDir => drop(plain.pop()),
            Component::Normal(name) => plain.push(name),
            _ => {}
        }
        plain
    })
}

/// Reads the configuration of a bundle and refuses what can't or must not be run; first told is what it
/// warns of.
pub(super) fn load(bundle: &Path, layout: Layout, log: &Log) -> Result<Config, Error> {
    let config = read(&bundle.join("config.json"))?;
    config.warnings.iter().for_each(|warning| log.warn(warning));
    config.judge(layout).map_err(Error::Refused)?;
    Ok(config)
}

/// "A mount is a bind mount if it has either bind or rbind in the options" (config.md, "Mounts"); to libcontainer
/// also by its type.
pub(super) fn is_bind(mount: &oci_spec::runtime::Mount) -> bool {
    mount.typ().as_deref() == Some("bind")
        || mount.options().iter().flatten().any(|option| option == "bind" || option == "rbind")
}

/// An unreadable config wants no terminal; `load` reports the error.
pub(super) fn wants_terminal(bundle: &Path) -> bool {
    let config = read(&bundle.join("config.json"));
    config.is_ok_and(|config| config.spec.process().as_ref().is_some_and(|it| it.terminal().unwrap_or(false)))
}

/// Whether a config.json could be run, as far as it can be told without its bundle; if not, why.
///
/// # Errors
/// The reason, for people.
pub fn judge(text: &[u8]) -> Result<(), String> {
    let config = parse(text.to_vec()).map_err(|error| error.to_string())?;
    for layout in [Layout::V1, Layout::V2] {
        config.judge(layout)?;
    }
    let profile = config.spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
    let compiled = profile.map(profile::compile).transpose();
    compiled.map(drop).map_err(|error| error.to_string())
}

impl Config {
    fn judge(&self, layout: Layout) -> Result<(), String> {
        let value: Value = serde_json::from_slice(&self.text).unwrap_or_default();
        check(&self.spec, &value, layout)
    }
}

/// Whether a configuration of this `ociVersion` goes on with a warning after a name that is no capability, and after a
/// poststart hook that fails, as 1.2 has it. For older ones both are errors, as in youki (docs/oci.md).
pub(super) fn is_only_warned(version: &str) -> bool {
    version.split('.').nth(1).and_then(|minor| minor.parse::<u32>().ok()).is_some_and(|minor| minor >= 2)
}

/// "Runtimes SHOULD NOT fail if the container configuration requests capabilities that cannot be
/// granted", and MUST warn of those that the kernel doesn't know (config.md, "Linux Process").
fn drop_unknown_capabilities(value: &mut Value, warnings: &mut Vec<String>) {
    let Some(sets) = value.pointer_mut("/process/capabilities").and_then(Value::as_object_mut) else {
        return;
    };

    let mut unknown = BTreeSet::new();
    for set in sets.values_mut().filter_map(Value::as_array_mut) {
        set.retain(|name| {
            let is_known = serde_json::from_value::<Capability>(name.clone()).is_ok();
            if !is_known {
                unknown.insert(name.as_str().map_or_else(|| name.to_string(), str::to_owned));
            }
            is_known
        });
    }

    if !unknown.is_empty() {
        // In runc's words: callers look for them.
        let names = unknown.into_iter().collect::<Vec<_>>().join(" ");
        warnings
            .push(format!("process.capabilities: ignoring unknown or unavailable capabilities: [{names}]"));
    }
}

/// docker writes `*` of a rule for devices as -1; "if unset, all" (config-linux.md, "Allowed Device list").
fn drop_any_number(value: &mut Value) {
    let rules = value.pointer_mut("/linux/resources/devices").and_then(Value::as_array_mut);
    for rule in rules.into_iter().flatten().filter_map(Value::as_object_mut) {
        rule.retain(|name, number| {
            !["major", "minor"].contains(&name.as_str()) || number.as_i64().is_none_or(|number| number >= 0)
        });
    }
}

/// A label for mounts says nothing to a host without SELinux. One for the process is refused there too: who
/// names that counts on being confined by it.
fn drop_label(value: &mut Value, warnings: &mut Vec<String>) {
    let linux = value.get_mut("linux").and_then(Value::as_object_mut);
    if linux.and_then(|linux| linux.remove("mountLabel")).is_some_and(|label| is_set(&label)) {
        warnings.push("linux.mountLabel is left out: this host has no SELinux".into());
    }
}

fn check(spec: &Spec, value: &Value, layout: Layout) -> Result<(), String> {
    check_version(spec.version())?;
    for (pointer, reason) in UNSUPPORTED {
        if value.pointer(pointer).is_some_and(is_set) {
            return Err(format!("{} is not supported: {reason}", name_of(pointer)));
        }
    }

    if spec.linux().as_ref().is_some_and(|linux| linux.mount_label().is_some()) {
        return Err("linux.mountLabel is not supported: this runtime does not know SELinux".into());
    }

    let has_apparmor = || libcontainer::apparmor::is_enabled().unwrap_or(false);
    if value.pointer("/process/apparmorProfile").is_some_and(is_set) && !has_apparmor() {
        return Err("process.apparmorProfile is not supported: this host has no AppArmor".into());
    }
    if layout == Layout::V1 && value.pointer("/linux/resources/unified").is_some_and(is_set) {
        return Err(
            "linux.resources.unified is not supported: this host has no unified control groups".into()
        );
    }
    check_memory(value, layout)?;
    check_root(spec)?;
    check_process(spec)?;
    check_annotations(value)?;
    check_namespaces(spec)?;
    check_mounts(spec)?;
    check_devices(spec, layout)?;
    check_paths(spec)?;

    check_hooks(spec)
}

/// Rejects memory settings that libcgroups would silently ignore.
fn check_memory(value: &Value, layout: Layout) -> Result<(), String> {
    let memory = value.pointer("/linux/resources/memory").unwrap_or(&Value::Null);
    if layout == Layout::V2 && memory["disableOOMKiller"] == true {
        return Err("linux.resources.memory.disableOOMKiller is not supported: \
                    the unified control groups of this host have no such setting"
            .into());
    }
    if layout == Layout::V2 && is_set(&memory["swappiness"]) {
        return Err("linux.resources.memory.swappiness is not supported: \
                    the unified control groups of this host have no such setting"
            .into());
    }

    Ok(())
}

/// An empty text, list or object says nothing.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(object) => !object.is_empty(),
        _ => true,
    }
}

/// `/linux/intelRdt` is `linux.intelRdt`.
fn name_of(pointer: &str) -> String {
    pointer.trim_start_matches('/').replace('/', ".")
}

/// SemVer 2.0.0, of the major version that this runtime follows (config.md, "Specification version").
fn check_version(version: &str) -> Result<(), String> {
    let core = version.split(['-', '+']).next().unwrap_or_default();
    let numbers: Option<Vec<u32>> = core.split('.').map(|part| part.parse().ok()).collect();
    match numbers.as_deref() {
        Some([1, _, _]) => Ok(()),
        Some([_, _, _]) => Err(format!("ociVersion {version} is not supported: this runtime follows 1.x")),
        _ => Err(format!("ociVersion {version:?} is no version as SemVer 2.0.0 has it")),
    }
}

fn check_root(spec: &Spec) -> Result<(), String> {
    let root = spec.root().as_ref().ok_or("root is missing: the container has no file system")?;
    match root.path().as_os_str().is_empty() {
        true => Err("root.path is empty".into()),
        false => Ok(()),
    }
}

/// Whoever asked for [`users::NOBODY`] would stay root.
pub(super) fn check_user(user: &User) -> Result<(), String> {
    let others = user.additional_gids().iter().flatten().copied();
    match others.chain([user.uid(), user.gid()]).any(|id| id == users::NOBODY) {
        true => Err(format!("process.user: {}", users::Error::Nobody)),
        false => Ok(()),
    }
}

fn check_process(spec: &Spec) -> Result<(), String> {
    // Only the start needs one (config.md, "Process").
    let Some(process) = spec.process() else { return Ok(()) };
    check_user(process.user())?;
    if !process.cwd().is_absolute() {
        return Err(format!("process.cwd must be absolute, and is {:?}", process.cwd()));
    }
    if process.args().as_ref().is_none_or(Vec::is_empty) {
        return Err("process.args names no program".into());
    }

    let has_nul = |texts: &Option<Vec<String>>| texts.iter().flatten().any(|text| text.contains('\0'));
    if has_nul(process.args()) || has_nul(process.env()) {
        return Err(
            "process.args or process.env has a NUL byte, at which the kernel would end the text".into()
        );
    }
    if let Some(entry) = process.env().iter().flatten().find(|entry| entry.find('=').is_none_or(|at| at == 0))
    {
        return Err(format!("process.env has {entry:?}, which names no variable: NAME=value"));
    }

    if let Some(sets) = process.capabilities() {
        let bounding = sets.bounding().clone().unwrap_or_default();
        if let Some(one) = sets.inheritable().iter().flatten().find(|one| !bounding.contains(one)) {
            return Err(format!(
                "process.capabilities.inheritable has CAP_{one}, which is not in bounding: the kernel would \
                 refuse it (EPERM)"
            ));
        }
    }

    if let Some(affinity) = process.exec_cpu_affinity() {
        let lists = [affinity.initial(), affinity.cpu_affinity_final()];
        lists.into_iter().flatten().try_for_each(|list| super::exec::cpus(list).map(drop))?;
    }

    let mut seen = BTreeSet::new();
    for limit in process.rlimits().iter().flatten() {
        if !seen.insert(limit.typ().to_string()) {
            return Err(format!("process.rlimits names {} twice", limit.typ()));
        }
    }

    Ok(())
}

fn check_annotations(value: &Value) -> Result<(), String> {
    let annotations = value.pointer("/annotations").and_then(Value::as_object);
    match annotations.is_some_and(|all| all.contains_key("")) {
        true => Err("annotations has an empty key".into()),
        false => Ok(()),
    }
}

fn check_namespaces(spec: &Spec) -> Result<(), String> {
    let namespaces = spec.linux().as_ref().and_then(|linux| linux.namespaces().as_ref());
    let mut seen = BTreeSet::new();
    for namespace in namespaces.into_iter().flatten() {
        let kind = kind_of(namespace.typ());
        if !seen.insert(kind.clone()) {
            return Err(format!("linux.namespaces names {kind} twice"));
        }
        let path = namespace.path().as_ref().filter(|path| !path.as_os_str().is_empty());
        if let Some(path) = path.filter(|path| !path.is_absolute()) {
            return Err(format!("linux.namespaces: the path of {kind} must be absolute, and is {path:?}"));
        }
    }

    let has = |kind| seen.contains(&kind_of(kind));
    match has(LinuxNamespaceType::User) && !has(LinuxNamespaceType::Mount) {
        true => Err("linux.namespaces has a user namespace and no mount namespace: its root may not mount \
                     on the host"
            .into()),
        false => Ok(()),
    }
}

/// As the specification spells it.
fn kind_of(kind: LinuxNamespaceType) -> String {
    serde_json::to_value(kind).ok().and_then(|kind| kind.as_str().map(str::to_owned)).unwrap_or_default()
}

fn check_mounts(spec: &Spec) -> Result<(), String> {
    for mount in spec.mounts().iter().flatten() {
        let options = mount.options().as_ref().map_or(&[][..], Vec::as_slice);
        // The kernel takes `dirsync` with a mount alone, and what is mounted here by a device is mounted before.
        let is_dev = mount.destination() == Path::new("/dev");
        let takes_dirsync = is_bind(mount) || mount.typ().as_deref() == Some("tmpfs") && !is_dev;
        let is_lost =
            |option: &str| ["remount", "mand"].contains(&option) || option == "dirsync" && !takes_dirsync;
        if let Some(option) = options.iter().find(|option| is_lost(option)) {
            let path = mount.destination().display();
            return Err(format!("mounts: the option {option} of {path} is not supported"));
        }
    }

    Ok(())
}

fn check_devices(spec: &Spec, layout: Layout) -> Result<(), String> {
    let linux = spec.linux().as_ref();
    let rules = linux.and_then(|linux| linux.resources().as_ref()?.devices().as_deref()).unwrap_or_default();
    if layout == Layout::V1 {
        device_rules::exact(rules).map_err(|rule| {
            format!(
                "linux.resources.devices: the rule for {rule} is about a part of what an earlier one is about: \
                 the control groups of this host can't keep that"
            )
        })?;
    }

    let devices = linux.and_then(|linux| linux.devices().as_ref());
    match devices.into_iter().flatten().find(|device| !device.path().starts_with("/dev")) {
        Some(device) => Err(format!(
            "linux.devices: {} is not below /dev, where this runtime makes devices",
            device.path().display()
        )),
        None => Ok(()),
    }
}

/// "The values MUST be absolute paths in the container namespace" (config-linux.md, "Masked Paths" and
/// "Readonly Paths").
fn check_paths(spec: &Spec) -> Result<(), String> {
    let Some(linux) = spec.linux() else { return Ok(()) };
    // A relative one of readonlyPaths is taken from the root, as by other runtimes: what it names is protected.
    match linux.masked_paths().iter().flatten().find(|path| !path.starts_with('/')) {
        Some(path) => Err(format!("linux.maskedPaths: {path:?} must be absolute")),
        None => Ok(()),
    }
}

fn check_hooks(spec: &Spec) -> Result<(), String> {
    let Some(hooks) = spec.hooks() else { return Ok(()) };
    #[allow(deprecated)]
    let all = [
        ("prestart", hooks.prestart()),
        ("createRuntime", hooks.create_runtime()),
        ("createContainer", hooks.create_container()),
        ("startContainer", hooks.start_container()),
        ("poststart", hooks.poststart()),
        ("poststop", hooks.poststop()),
    ];
    for (point, hooks) in all {
        hooks.iter().flatten().try_for_each(|hook| check_hook(point, hook))?;
    }

    Ok(())
}

fn check_hook(point: &str, hook: &Hook) -> Result<(), String> {
    let path = hook.path();
    if !path.is_absolute() {
        return Err(format!("hooks.{point}: the path must be absolute, and is {path:?}"));
    }

    match hook.timeout() {
        Some(seconds) if seconds <= 0 => {
            Err(format!("hooks.{point}: the timeout of {} must be greater than zero", path.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn base() -> Value {
        json!({
            "ociVersion": "1.2.0",
            "root": {"path": "rootfs"},
            "process": {"cwd": "/", "args": ["/bin/true"], "user": {"uid": 0, "gid": 0}},
            "linux": {"namespaces": [{"type": "mount"}, {"type": "pid"}]},
        })
    }

    fn judge(value: &Value) -> Result<(), String> {
        let spec: Spec = serde_json::from_value(value.clone()).expect("a specification");
        check(&spec, value, Layout::V1)
    }

    fn with(pointer: &str, new: Value) -> Value {
        let mut value = base();
        let mut at = &mut value;
        for part in pointer.trim_start_matches('/').split('/') {
            at = &mut at[part];
        }
        *at = new;
        value
    }

    #[test]
    fn valid_configs_are_accepted() {
        judge(&base()).expect("the base");
        judge(&with("/ociVersion", json!("1.0.2-dev"))).expect("an older version");
        let mut without = base();
        without.as_object_mut().expect("object").remove("process");
        judge(&without).expect("created without a process");
        judge(&with("/linux/intelRdt", Value::Null)).expect("null is nothing");
    }

    #[test]
    fn mount_label_is_dropped_with_a_warning() {
        let (mut value, mut warnings) = (with("/linux/mountLabel", json!("system_u:object_r:x")), Vec::new());
        drop_label(&mut value, &mut warnings);
        assert_eq!((warnings.len(), value.pointer("/linux/mountLabel")), (1, None));
        drop_label(&mut value, &mut warnings);
        assert_eq!(warnings.len(), 1, "nothing was said of one");
    }

    #[test]
    fn negative_device_number_is_a_wildcard() {
        let rule = json!({"allow": true, "type": "c", "major": 189, "minor": -1, "access": "rwm"});
        let config = parse(with("/linux/resources", json!({"devices": [rule]})).to_string().into()).unwrap();
        let resources = config.spec.linux().as_ref().unwrap().resources().clone().unwrap();
        let rule = resources.devices().as_ref().unwrap()[0].clone();
        assert_eq!((rule.major(), rule.minor()), (Some(189), None));
    }

    #[test]
    fn mount_and_device_paths_are_normalized() {
        let mut value = with("/mounts", json!([{"destination": "a/../dev/."}]));
        value["linux"]["devices"] = json!([{"path": "/dev/../etc/x", "type": "c", "major": 1, "minor": 3}]);
        let config = parse(value.to_string().into()).unwrap();
        assert_eq!(config.spec.mounts().as_ref().unwrap()[0].destination(), Path::new("/dev"));
        let reason = config.judge(Layout::V2).unwrap_err();
        assert!(reason.contains("/etc/x is not below /dev"), "{reason}");
    }

    #[test]
    fn unsupported_config_is_rejected_naming_the_field() {
        let hook = |timeout: i64| json!([{"path": "/bin/true", "timeout": timeout}]);
        let rlimit = json!({"type": "RLIMIT_CORE", "soft": 1, "hard": 1});
        let table = [
            ("/ociVersion", json!("2.0.0"), "ociVersion 2.0.0"),
            ("/ociVersion", json!("1.2"), "ociVersion \"1.2\""),
            ("/linux/intelRdt", json!({"closID": "x"}), "linux.intelRdt"),
            ("/linux/resources", json!({"rdma": {"mlx5_1": {"hcaHandles": 3}}}), "linux.resources.rdma"),
            ("/linux/resources", json!({"unified": {"memory.max": "1"}}), "linux.resources.unified"),
            ("/process/selinuxLabel", json!("system_u:system_r:x"), "process.selinuxLabel"),
            ("/process/cwd", json!("tmp"), "process.cwd"),
            ("/process/args", json!([]), "process.args"),
            ("/process/rlimits", json!([rlimit, rlimit]), "process.rlimits names RLIMIT_CORE twice"),
            ("/annotations", json!({"": "x"}), "annotations"),
            ("/linux/namespaces", json!([{"type": "mount"}, {"type": "mount"}]), "names mount twice"),
            ("/linux/namespaces", json!([{"type": "user"}]), "no mount namespace"),
            ("/linux/namespaces", json!([{"type": "mount"}, {"type": "pid", "path": "x"}]), "path of pid"),
            ("/mounts", json!([{"destination": "/x", "options": ["mand"]}]), "option mand of /x"),
            ("/linux/maskedPaths", json!(["secret"]), "linux.maskedPaths"),
            ("/hooks/prestart", json!([{"path": "true"}]), "hooks.prestart"),
            ("/hooks/poststop", hook(0), "hooks.poststop"),
        ];

        for (pointer, value, named) in table {
            let reason = judge(&with(pointer, value)).expect_err(named);
            assert!(reason.contains(named), "{named}: {reason}");
        }
    }

    #[test]
    fn v1_only_resources_are_rejected_on_cgroup_v2() {
        let value =
            with("/linux/resources", json!({"memory": {"swappiness": 10, "disableOOMKiller": false}}));
        let spec: Spec = serde_json::from_value(value.clone()).expect("a specification");
        check(&spec, &value, Layout::V1).expect("it is a setting of v1");
        let reason = check(&spec, &value, Layout::V2).expect_err("none of v2");
        assert!(reason.contains("linux.resources.memory.swappiness"), "{reason}");

        let value = with("/linux/resources", json!({"memory": {"disableOOMKiller": true}}));
        let spec: Spec = serde_json::from_value(value.clone()).expect("a specification");
        check(&spec, &value, Layout::V1).expect("it is a setting of v1");
        let reason = check(&spec, &value, Layout::V2).expect_err("none of v2");
        assert!(reason.contains("linux.resources.memory.disableOOMKiller"), "{reason}");
    }

    #[test]
    fn unknown_capabilities_are_dropped_with_a_warning() {
        let sets = json!({"bounding": ["CAP_CHOWN", "CAP_OF_TOMORROW"], "ambient": ["CAP_OF_TOMORROW"]});
        let mut value = with("/process/capabilities", sets);
        let mut warnings = Vec::new();
        drop_unknown_capabilities(&mut value, &mut warnings);
        assert_eq!(value["process"]["capabilities"], json!({"bounding": ["CAP_CHOWN"], "ambient": []}));
        assert_eq!(warnings.len(), 1, "{warnings:?}");
    }
}
