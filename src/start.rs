//! Starts nodes from parsed options. Connects `cli`, `node` and `devcluster`, which do not import each
//! other.

use nodectl_cli::{
    DevOptions, How, MemberOptions, MemberUp, Parsed, RecoverOptions, RestoreSource, StageOptions, StageUp,
    StoreSource,
};
use nodectl_model::cluster::members::RequestedRole;
use nodectl_node::devcluster;
use std::path::Path;
use std::process::ExitCode;

/// Enables trial mode on request, for a node that was created in it, and for `dev` without privileges.
pub fn choose_mode(parsed: &Parsed) {
    let dev_mode = match parsed {
        Parsed::Dev(DevOptions { mode, .. }) | Parsed::Stage(StageOptions { mode, .. }) => Some(mode),
        _ => None,
    };
    let host_directory = dev_mode.and_then(|mode| mode.host_directory.clone());
    if let Some(directory) = host_directory.or_else(devcluster::inherited_host_directory) {
        return nodectl_base::trial::enable_with_host_processes(directory);
    }

    match parsed {
        _ if dev_mode.is_some_and(|mode| mode.is_trial) => nodectl_base::trial::enable(),
        Parsed::Member(options) if options.is_trial => nodectl_base::trial::enable(),
        Parsed::Member(options)
            if matches!(options.how, How::Run) && nodectl_node::trial::is_recorded(&options.data_dir) =>
        {
            nodectl_base::trial::enable();
        }
        // A service that has lost its privileges must fail.
        Parsed::Dev(DevOptions { leave_running: false, .. }) | Parsed::Stage(_) => {
            nodectl_node::trial::enable_if_unprivileged();
        }
        _ => {}
    }
}

/// Enrols the node if that is asked for, and runs it.
pub fn member(options: MemberOptions) -> ExitCode {
    if !matches!(options.how, How::Run)
        && let Some(target) = nodectl_cli::dev_relocation_target(&options.data_dir)
    {
        if let Err(error) = nodectl_node::relocate(&options.data_dir, &target) {
            return nodectl_cli::ended(Err(error));
        }
        eprintln!("moved the data of `nodectl dev` to {}, where `dev` will find it", target.display());
    }

    let choice = choice(&options);
    let is_new = match &options.how {
        How::Run => false,
        How::Init { no_tokens, .. } => {
            let is_there = nodectl_node::is_enrolled(&options.data_dir);
            if is_there {
                eprintln!(
                    "this machine is already in a cluster; starting its node. To add \
                     nodes, run `nodectl user token add --kind worker`"
                );
            }
            !no_tokens && !is_there
        }
        How::Restore { .. } => true,
        How::Join { token, .. } => {
            if nodectl_node::is_enrolled(&options.data_dir) {
                match nodectl_node::is_of_cluster(&options.data_dir, token) {
                    Ok(true) => {
                        eprintln!(
                            "this node has already joined the cluster; starting it in its existing role"
                        );
                        match nodectl_node::ignored_options(&choice) {
                            Ok(warnings) => warnings.iter().for_each(|text| eprintln!("warning: {text}")),
                            Err(error) => return nodectl_cli::ended(Err(error)),
                        }
                    }
                    Ok(false) => return nodectl_cli::ended(Err(is_of_another(&options.data_dir))),
                    Err(error) => return nodectl_cli::ended(Err(error)),
                }
            }

            false
        }
    };

    let is_restored = matches!(options.how, How::Restore { .. });
    let mut enrolment = match options.how {
        How::Run => None,
        How::Init { recovery_key_file, .. } => Some(nodectl_node::Enrolment::Init { recovery_key_file }),
        How::Restore { source, key, is_rehearsal, takes_over } => {
            let role = match (is_rehearsal, takes_over) {
                (true, _) => nodectl_node::RestoreRole::Rehearsal,
                (false, true) => nodectl_node::RestoreRole::TakeOver,
                (false, false) => nodectl_node::RestoreRole::Replacement,
            };
            let commands = options.key_commands.as_ref();
            let restored = match source {
                RestoreSource::Store(source) => {
                    let StoreSource { store, credentials, at_ms, accepts_data_loss, previous_keys } = *source;
                    let from = nodectl_node::StoreRestore {
                        store,
                        credentials,
                        key,
                        previous_keys,
                        at_ms,
                        role,
                        accepts_data_loss,
                    };
                    nodectl_node::restore_from_store(&choice, from, commands)
                }
                RestoreSource::File(file) => {
                    nodectl_node::restore_from_file(&choice, (file, key), role, commands)
                }
            };
            if restored != ExitCode::SUCCESS {
                return restored;
            }
            None
        }
        How::Join { address, token } => Some(nodectl_node::Enrolment::Join { address, token: *token }),
    };
    if let Some(commands) = &options.key_commands
        && let Some(enrolment) = enrolment.take()
    {
        let enrolled = nodectl_node::enrol_wrapped(&choice, enrolment, commands);
        if enrolled != ExitCode::SUCCESS {
            return enrolled;
        }
    }

    if options.service {
        let enrolled = nodectl_node::enrol_for_service(&choice, enrolment);
        return if enrolled == ExitCode::SUCCESS {
            nodectl_cli::ended(nodectl_cli::start_service(&options.data_dir, is_new, is_restored))
        } else {
            enrolled
        };
    }
    if options.no_run {
        return nodectl_node::enrol_only(&choice, enrolment, "nodectl node run");
    }

    let data_dir = options.data_dir.clone();
    let client_port = std::env::var(devcluster::PEOPLE_PORT).ok().and_then(|port| port.parse().ok());
    let dev_https = std::env::var_os(devcluster::LOCAL_CA_DIR).map(|dir| nodectl_node::DevHttps::Forwarded {
        ca_dir: dir.into(),
        port: std::env::var(devcluster::PUBLIC_HTTPS_PORT).ok().and_then(|port| port.parse().ok()),
    });

    let leave_running = options.leave_running;
    let run = nodectl_node::Options {
        data_dir,
        part: nodectl_node::Part::Member,
        leave_running,
        people_port: client_port,
        dev_https,
    };

    nodectl_node::main_of_member(run, &choice, enrolment, move |up| {
        let standing = up.standing.expect("a member has a standing");
        nodectl_cli::member_is_up(MemberUp {
            socket: up.socket,
            http: up.http,
            name: standing.name,
            zone: standing.zone,
            advertise: standing.advertise,
            role: standing.role,
            is_new_cluster: is_new && standing.is_first,
            is_restored,
            warnings: up.warnings,
        })
    })
}

fn is_of_another(data_dir: &Path) -> anyhow::Error {
    let dir = data_dir.display();
    anyhow::anyhow!(
        "the node in {dir} belongs to a different cluster than this token: run `nodectl node \
         leave` and move {dir} away, or choose another directory with --data-dir"
    )
}

/// Says what a stopped server has, and goes on from it if that is asked for.
pub fn recover(data_dir: &Path, options: RecoverOptions) -> ExitCode {
    let holdings =
        if options.yes { nodectl_node::recover(data_dir) } else { nodectl_node::holdings(data_dir) };
    nodectl_cli::ended(holdings.and_then(|holdings| {
        let held = nodectl_cli::RecoveryReport {
            node: holdings.node,
            last_index: holdings.last_index,
            last_term: holdings.last_term,
            committed_index: holdings.committed_index,
            as_of_ms: holdings.as_of.unix_ms,
            apps: holdings.apps,
            instances: holdings.instances,
            volumes_out: holdings.volumes_out,
            voters: holdings.voters.into_iter().map(|v| (v.name, v.address, v.is_here)).collect(),
        };

        nodectl_cli::held(options, data_dir, &held)
    }))
}

/// Says where this machine's node is, and changes that if it is asked for.
pub fn addresses(options: &nodectl_cli::AddressOptions) -> ExitCode {
    let new = nodectl_node::NewAddresses {
        listen: options.listen,
        advertise: options.advertise,
        http: options.http,
        https: options.https,
        hop: options.hop,
        server: options.server,
    };
    nodectl_cli::ended(nodectl_node::addresses(&options.data_dir, &new).and_then(|now| {
        let nodectl_node::Addresses { name: node, listen, advertise, http, https, hop, servers } = now;
        nodectl_cli::addresses_held(
            options,
            &nodectl_cli::AddressesHeld { node, listen, advertise, http, https, hop, servers },
        )
    }))
}

/// Shows or changes how this machine's node stores its keys.
pub fn keys(options: &nodectl_cli::KeysOptions) -> ExitCode {
    let action = match options.request.clone() {
        nodectl_cli::KeysRequest::Status => nodectl_node::KeysAction::Status,
        nodectl_cli::KeysRequest::Wrap(commands) => nodectl_node::KeysAction::Wrap(commands),
        nodectl_cli::KeysRequest::Unwrap(command) => nodectl_node::KeysAction::Unwrap(command),
    };
    let status = nodectl_node::manage_keys(&options.data_dir, &action);
    nodectl_cli::ended(
        status.and_then(|status| options.report(status.commands.as_ref(), status.problem.as_deref())),
    )
}

/// Checks this machine and prints the results.
pub fn doctor(options: &nodectl_cli::DoctorOptions) -> ExitCode {
    let checked = nodectl_node::doctor::run(&nodectl_node::doctor::Options {
        data_dir: options.data_dir.clone(),
        ports: options.ports.clone(),
        server: options.server.clone(),
    });

    let shown = |nodectl_node::doctor::Check { name, detail, fix, is_failure }| nodectl_cli::DoctorCheck {
        name,
        detail,
        fix,
        is_failure,
    };
    // Damaged settings are a finding too, and must not prevent a bundle.
    let checks = checked.unwrap_or_else(|error| {
        let (detail, fix) = (format!("{error:#}"), Some("correct node.toml in the data directory"));
        vec![nodectl_node::doctor::Check { name: "settings", detail, fix, is_failure: true }]
    });
    nodectl_cli::ended(options.report(&checks.into_iter().map(shown).collect::<Vec<_>>()))
}

fn choice(options: &MemberOptions) -> nodectl_node::Choice {
    nodectl_node::Choice {
        data_dir: options.data_dir.clone(),
        name: options.name.clone(),
        zone: options.zone.clone(),
        pool: options.pool.clone(),
        labels: options.labels.clone(),
        listen: options.listen,
        advertise: options.advertise,
        http: options.http,
        https: options.https,
        hop: options.hop,
        wide: options.wide,
        witness: options.witness,
        replace: options.replace,
        container_subnet: options.container_subnet.clone(),
        wish: match options.role {
            nodectl_cli::Role::Any => RequestedRole::Any,
            nodectl_cli::Role::Server => RequestedRole::Server,
            nodectl_cli::Role::Worker => RequestedRole::Worker,
        },
        certificate_life: options.certificate_life,
    }
}

/// Runs several nodes on this machine.
pub fn devcluster(options: StageOptions) -> ExitCode {
    let StageOptions { site, data_dir, nodes, zones, http, https, subnet, wide, certificate_life, mode } =
        options;
    let options = devcluster::Options { data_dir, nodes, zones, http, https, subnet, wide, certificate_life };
    devcluster::main(options, |up| {
        nodectl_cli::dev_announce_https(up.https_port, &up.data_dir);
        let nodes = up.nodes.into_iter().map(|node| (node.name, node.zone, node.address, node.log)).collect();
        let up = StageUp { http: up.http, socket: up.socket, nodes };
        nodectl_cli::stage_serve(up, site, mode.watches)
    })
}
