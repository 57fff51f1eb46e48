//! Entry point: dispatches internal helper commands first, then node commands to `node` and the
//! rest to `cli`.

#[cfg(target_os = "linux")]
mod start;

#[cfg(target_os = "linux")]
use nodectl_base::trial;
use nodectl_cli::Parsed;
#[cfg(target_os = "linux")]
use nodectl_node::{devcluster, upgrade};
#[cfg(target_os = "linux")]
use std::ffi::OsString;
use std::process::ExitCode;

#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Other systems have only the client.
#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    match nodectl_cli::parse() {
        Parsed::Client(request) => request.run(),
        Parsed::Over(code) => code,
        _ => unreachable!("the parser refuses a node's commands on this system"),
    }
}

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();
    let args: Vec<OsString> = args.collect();
    let verb = args.first().and_then(|verb| verb.to_str());

    // The allocator has turned huge pages off for this process, and every container would inherit that.
    let _ = rustix::thread::disable_transparent_huge_pages(false);

    // The name in `top`. The kernel would name a program executed from a descriptor by its number.
    let _ = rustix::thread::set_name(match verb {
        Some("shim") => c"nodectl-shim",
        Some(nodectl_node::BACKUP_JOB_VERB) => c"nodectl-backup",
        Some("proxy") => c"nodectl-proxy",
        Some(nodectl_runtime::trial::SITE_VERB) => c"nodectl-site",
        Some(devcluster::OUTSIDE | devcluster::INSIDE) => c"nodectl-stage",
        _ => c"nodectl",
    });

    let has_trial_flag = args.iter().any(|arg| arg == trial::FLAG);
    if has_trial_flag && matches!(verb, Some(devcluster::OUTSIDE | devcluster::INSIDE)) {
        trial::enable();
    }

    // Hidden verbs: nobody types them. They come first: some are run by the OCI command line under
    // whatever name that was called by.
    match verb {
        Some(nodectl_runtime::oci::HOOKS_VERB) => return nodectl_runtime::oci::hooks_main(&args[1..]),
        Some("oci") => return nodectl_runtime::oci::main(&args[1..]),
        _ if nodectl_runtime::oci::is_called(&name) => return nodectl_runtime::oci::main(&args),
        _ if nodectl_api::git::hook::is_called(&name) => return nodectl_api::git::hook::main(),
        Some(nodectl_cli::child::VERB) => return nodectl_cli::child::main(),
        Some("shim") => return nodectl_runtime::shim::main(&args[1..]),
        Some("exec-helper") => return nodectl_runtime::exec::helper::main(&args[1..]),
        Some(nodectl_runtime::pause::VERB) => return nodectl_runtime::pause::main(&args[1..]),
        Some(nodectl_node::BACKUP_JOB_VERB) => return nodectl_node::backup_job_main(),
        Some("proxy") => {
            nodectl_runtime::cgroup::protection::lock_own_code();
            return nodectl_proxy::main();
        }
        Some(nodectl_model::database::layout::VERB) => return nodectl_database::main(&args[1..]),
        Some(nodectl_model::database::layout::VALKEY_VERB) => {
            return nodectl_database::valkey::main(&args[1..]);
        }
        Some("static-server") => return nodectl_build::static_server_main(args.into_iter().skip(1)),
        Some(nodectl_runtime::trial::SITE_VERB) => return nodectl_node::trial::site_main(&args[1..]),
        Some(upgrade::SUPERVISOR_VERB) => return upgrade::supervisor_main(&args[1..]),
        Some(nodectl_node::TEARDOWN_VERB) => return nodectl_node::teardown_main(&args[1..]),
        Some(devcluster::OUTSIDE) => return devcluster::outside_main(),
        Some(devcluster::INSIDE) => return devcluster::inside_main(),
        _ => {}
    }

    // Parsing these may read a secret from standard input, which a later restart would find empty.
    let reads_secret = nodectl_cli::may_read_secret(&args);
    if reads_secret && !has_trial_flag && !args.iter().any(|arg| arg == "--service") {
        nodectl_runtime::run_from_sealed_copy();
    }

    let parsed = nodectl_cli::parse();
    start::choose_mode(&parsed);
    match parsed {
        Parsed::Client(request) => request.run(),
        Parsed::Over(code) => code,
        Parsed::Oci(args) => nodectl_runtime::oci::main(&args),
        Parsed::Recover(data_dir, options) => start::recover(&data_dir, options),
        Parsed::Doctor(options) => start::doctor(&options),
        Parsed::Addresses(options) => start::addresses(&options),
        Parsed::Keys(options) => start::keys(&options),
        Parsed::Member(options) => {
            // The unit needs the path of this program's file.
            if !options.service {
                nodectl_runtime::run_from_sealed_copy();
            }
            start::member(*options)
        }
        Parsed::Stage(options) => {
            nodectl_runtime::run_from_sealed_copy();
            start::devcluster(options)
        }
        Parsed::Dev(options) => {
            nodectl_runtime::run_from_sealed_copy();
            let nodectl_cli::DevOptions { site, data_dir, http, https, leave_running, mode } = options;
            nodectl_node::main(
                nodectl_node::Options {
                    data_dir: data_dir.clone(),
                    part: nodectl_node::Part::Alone { http },
                    leave_running,
                    people_port: None,
                    dev_https: Some(nodectl_node::DevHttps::Alone(https)),
                },
                |up| {
                    nodectl_cli::dev_announce_https(up.https_port, &data_dir);
                    nodectl_cli::dev_serve(up.socket, up.http, site, up.warnings, mode.watches)
                },
            )
        }
    }
}
