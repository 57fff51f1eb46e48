//! The OCI command line: this runtime for tools that are not ours, such as podman. `nodectl oci
//! VERB`, or this binary under the name `nodectl-oci`, speaks runc's verbs and flags.
//!
//! ```text
//!  args ──▶ config (read, judge) ──▶ create ─▶ adapt ─▶ runtime::bundle (as a node's shim does)
//!                                    exec ───▶ runtime::exec::{enter, command} (as a node's exec)
//!           record (state on disk) ◀─ lifecycle: start, kill, delete, pause, update, state, list
//! ```
//!
//! Here: what differs from a node's own containers, which is where a specification comes from and
//! who keeps it. There is no process of ours beside the container: its state is a folder, and its
//! end is for whoever called (conmon) to see. Not here: images, networks, logs; the caller's.

mod adapt;
mod args;
mod aside;
mod config;
mod create;
mod descriptors;
mod device_rules;
mod devices;
mod exec;
mod features;
mod foreground;
mod host_mounts;
mod input;
mod lifecycle;
mod log;
mod propagation;
mod record;
mod signal;
mod terminal;

use crate::create::hooks;
use crate::host::{exe, sys};
use args::{Arguments, Verb};
use clap::Parser;
use log::Log;
use nodectl_base::errors::chain;
use oci_spec::runtime::Hook;
use serde_json::Value;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The hidden verb by which libcontainer runs our hooks.
pub use adapt::HOOKS_VERB;
pub use config::judge;

/// Why something was not done.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// podman knows a container to be gone by these words.
    #[error("container {0} does not exist")]
    Missing(String),
    /// The caller asks for something else.
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Making(String),
    #[error("could not {what}")]
    Io { what: String, source: io::Error },
    /// A command that can't be executed ends as a shell would end with it.
    #[error("{why}")]
    Command { status: i32, why: String },
}

impl Error {
    fn io(operation: impl Into<String>, source: io::Error) -> Self {
        Error::Io { what: operation.into(), source }
    }
}

/// Whether this binary was called by a name that means this command line: podman names a runtime
/// by its path and gives it no verb of ours.
pub fn is_called(name: &OsStr) -> bool {
    let name = Path::new(name).file_name().and_then(OsStr::to_str);
    name.is_some_and(|name| name.starts_with("nodectl-oci"))
}

/// The command line; `args` is what follows `oci`, or the program's name.
pub fn main(args: &[OsString]) -> ExitCode {
    let words = std::iter::once(OsString::from("nodectl oci")).chain(args.iter().cloned());
    let arguments = match Arguments::try_parse_from(words) {
        Ok(arguments) => arguments,
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    if arguments.version {
        println!("nodectl-oci version {}\nspec: {}", env!("CARGO_PKG_VERSION"), record::SPEC_VERSION);
        return ExitCode::SUCCESS;
    }
    let Some(verb) = &arguments.verb else {
        let _ = <Arguments as clap::CommandFactory>::command().print_help();
        return ExitCode::from(2);
    };

    let log = Log::open(arguments.log.as_deref(), arguments.log_format == "json", arguments.debug);
    match leave_reach(verb).and_then(|()| run(&arguments, verb, &log)) {
        Ok(code) => code,
        Err(error) => {
            log.error(&chain(&error));
            match error {
                Error::Command { status, .. } => ExitCode::from(u8::try_from(status).unwrap_or(255)),
                _ => ExitCode::FAILURE,
            }
        }
    }
}

/// Some share namespaces with what may be hostile (CVE-2019-5736).
fn leave_reach(verb: &Verb) -> Result<(), Error> {
    match verb {
        Verb::Create(_) | Verb::Run(_) | Verb::Exec(_) => exe::run_out_of_reach()
            .map_err(|error| Error::io("run from where no container can write to this program", error)),
        _ => Ok(()),
    }
}

fn run(arguments: &Arguments, verb: &Verb, log: &Log) -> Result<ExitCode, Error> {
    let root = &arguments.root;
    if arguments.systemd_cgroup {
        return Err(Error::Refused(
            "--systemd-cgroup is not supported: this runtime makes control groups itself; \
             with podman use --cgroup-manager=cgroupfs, with docker \
             \"exec-opts\": [\"native.cgroupdriver=cgroupfs\"] in daemon.json"
                .into(),
        ));
    }
    if !matches!(verb, Verb::Features | Verb::Spec(_)) && !rustix::process::geteuid().is_root() {
        return Err(Error::Refused("only root can make and see these containers".into()));
    }

    match verb {
        Verb::Create(args) => create::create(root, args, None, log).map(drop)?,
        Verb::Start(args) => lifecycle::start(root, &args.id, log)?,
        Verb::State(args) => lifecycle::state(root, &args.id)?,
        Verb::Kill(args) => lifecycle::kill(root, args)?,
        Verb::Delete(args) => lifecycle::delete(root, args, log)?,
        Verb::Exec(args) => return exec::exec(root, args, log),
        Verb::Run(args) => return lifecycle::run(root, args, log),
        Verb::List(args) => lifecycle::list(root, args)?,
        Verb::Features => features::features()?,
        Verb::Spec(args) => lifecycle::spec(&args.bundle)?,
        Verb::Ps(args) => lifecycle::ps(root, args)?,
        Verb::Pause(args) => lifecycle::pause(root, &args.id)?,
        Verb::Resume(args) => lifecycle::resume(root, &args.id)?,
        Verb::Update(args) => lifecycle::update(root, args)?,
    }

    Ok(ExitCode::SUCCESS)
}

/// Runs a container's hooks of one point: the hidden verb, with the point and the descriptor of
/// [`adapt::hooks_to_tell`] as arguments and libcontainer's own state on standard input.
pub fn hooks_main(args: &[OsString]) -> ExitCode {
    let [point, hooks_input] = args else {
        eprintln!("this verb is for nodectl itself");
        return ExitCode::from(2);
    };

    let _ = sys::die_with_parent();
    match run_hooks(point, hooks_input) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("{reason}");
            ExitCode::FAILURE
        }
    }
}

fn run_hooks(point: &OsStr, hooks_input: &OsStr) -> Result<(), String> {
    let point = point.to_str().unwrap_or_default();
    let by_libcontainer: Value = serde_json::from_reader(io::stdin())
        .map_err(|e| format!("a hook was not told the container's state: {e}"))?;

    let hooks_input = hooks_input.to_str().and_then(|fd| fd.parse().ok()).unwrap_or(-1);
    let hooks_input =
        sys::take_inherited_text(hooks_input).map_err(|e| format!("could not read the hooks: {e}"))?;
    let mut hooks_input: Value = serde_json::from_slice(&hooks_input).map_err(|e| e.to_string())?;
    if point == adapt::DEVICES {
        let pid = serde_json::from_value(by_libcontainer["pid"].clone()).map_err(|e| e.to_string())?;
        let (rootfs, needs_console, in_proc): (PathBuf, bool, Option<Vec<PathBuf>>) =
            serde_json::from_value(hooks_input[point].take()).map_err(|e| e.to_string())?;
        let listed =
            serde_json::from_value(hooks_input["listed_devices"].take()).map_err(|e| e.to_string())?;
        devices::install(pid, &rootfs, listed, needs_console)
            .map_err(|e| format!("could not make devices in the root's /dev: {e}"))?;
        return in_proc
            .map_or(Ok(()), |named| host_mounts::refuse_strays(&rootfs, &named))
            .map_err(|e| e.to_string());
    }

    let hooks: Option<Vec<Hook>> = serde_json::from_value(hooks_input[point].take())
        .map_err(|e| format!("could not read the hooks: {e}"))?;
    let mut state = hooks_input["state"].take();
    state["pid"] = match point {
        adapt::CREATE_RUNTIME => by_libcontainer["pid"].clone(),
        // In the container's namespaces, as the child of its process.
        _ => std::os::unix::process::parent_id().into(),
    };

    hooks::run(&hooks.unwrap_or_default(), &state).map_err(|error| chain(&error))
}
