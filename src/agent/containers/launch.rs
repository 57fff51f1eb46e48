//! Turns an assignment into the runtime's description of a container: its image, mounts, secrets and limits.

use super::environment::{environment, hosts, secret_files, with_secrets};
use super::{Given, Host, MountReservation, mounts};
use nodectl_model::app::{ContainerOptions, ProcessSpec, UserNamespace};
use nodectl_model::project::Assignment;
use nodectl_model::routes::policy::{Caller, Server};
use nodectl_model::tenant::network::caller_of;
use nodectl_project::launcher;
use nodectl_runtime::Launch;

impl Host {
    pub(super) async fn launch(
        &self,
        assignment: &Assignment,
        attempt: u32,
    ) -> Result<(Launch, MountReservation), String> {
        let mut process = assignment.process().ok_or("its process is not defined in its release")?.clone();
        let digest = assignment.release.image_for(&nodectl_images::Platform::of_this_machine().to_string());
        let _kept = self.bring_image(digest).await?;
        let files = self.unpack_files(assignment, &process).await?;

        let images = self.images.clone();
        let digest = digest.clone();
        let unpacked = tokio::task::spawn_blocking(move || {
            let image = images.image(&digest)?;
            let layers = images.unpack(&digest)?;
            Ok::<_, nodectl_images::Error>((image, layers))
        });
        let (image, layers) =
            unpacked.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        if !image.platform.runs_here() {
            return Err(format!("its image is for {}, which this node cannot run", image.platform));
        }

        let mut layers = self.with_supervisor(&process, layers).await?;
        // A backup's pause does not include a guest that starts during it.
        let turn = match process.container.guest.is_some() && process.has_volumes() {
            true => Some(self.pauses.turn.lock().await),
            false => None,
        };
        let host = self.clone();
        let of = assignment.clone();
        let claimed = tokio::task::spawn_blocking(move || host.claim_volumes(&of)).await;
        let (mut mounts, mut mounting) = claimed.map_err(|error| error.to_string())??;
        drop(turn);
        if let Some((layer, pin)) = files {
            mounts.extend(mounts::file_mounts(&process, &layer));
            layers.insert(0, layer);
            mounting.files = Some(pin);
        }
        let given = match &self.secrets {
            Some(secrets) => secrets.open(assignment)?,
            None => Given::new(),
        };
        mounts.extend(secret_files(&process, &given)?);
        for arguments in process.command.iter_mut().chain(&mut process.container.entrypoint) {
            *arguments = with_secrets(arguments, &given);
        }

        let mut config = image.config.config().clone().unwrap_or_default();
        if skips_entrypoint(&process) {
            let launcher = launcher::of_entrypoint(config.entrypoint().as_deref().unwrap_or_default());
            config.set_entrypoint(launcher);
        }

        // Take the lease last, after all slow work, so that it is fresh when the shim starts.
        let lease = match process.placement.exclusive {
            true => Some(self.leases.fresh(assignment.instance.id).await?),
            false => None,
        };

        let instance = &assignment.instance;
        let hostname = process.container.hostname.clone();
        let server = process.port.map(|port| Server {
            process: instance.process.clone(),
            release: instance.release,
            port,
        });
        let launch = Launch {
            instance: instance.id,
            attempt,
            // The name decides the log directory, so it must differ between tenants.
            name: format!("{}/{}.{}", instance.app.dotted(), instance.process, instance.slot),
            hostname: hostname
                .unwrap_or_else(|| format!("{}-{}-{}", instance.app, instance.process, instance.slot)),
            layers,
            image: with_overrides(config, &process.container),
            command: process.command.clone(),
            env: environment(assignment, &process, &given, self.peers.as_deref())?.into(),
            resources: nodectl_runtime::Resources {
                cpu_milli: u32::try_from(process.cpu_milli).ok(),
                cpu_max_milli: process.cpu_max_milli.and_then(|milli| u32::try_from(milli).ok()),
                memory_bytes: Some(process.memory_bytes),
                pids_max: u32::try_from(process.pids_max).ok(),
            },
            read_only_root: process.read_only_root,
            mounts,
            lease,
            user_namespace: match process.user_namespace {
                UserNamespace::Private => nodectl_runtime::UserNamespace::Private,
                UserNamespace::Host => nodectl_runtime::UserNamespace::Host,
            },
            stop: nodectl_runtime::Stop { signal: process.stop.signal, grace: process.stop.grace },
            hosts: hosts(assignment, &process),
            options: nodectl_runtime::Options {
                shm_bytes: process.container.shm_bytes,
                init: process.container.init,
                is_guest: process.container.guest.is_some(),
                ..Default::default()
            },
            caller: Some(Caller { server, ..caller_of(&instance.app, &assignment.release.spec.network) }),
        };

        Ok((launch, mounting))
    }
}

/// Whether the process is a task on a live volume, where an entrypoint such as s6 would start a second server. A
/// rehearsal, which has no volumes, starts like the command that it stands for.
fn skips_entrypoint(process: &ProcessSpec) -> bool {
    let guest = process.container.guest.as_ref();
    guest.is_some_and(|guest| process.has_volumes() || guest.withheld_paths.is_empty())
}

/// The image's defaults with the process's overrides applied.
fn with_overrides(mut image: oci_spec::image::Config, options: &ContainerOptions) -> oci_spec::image::Config {
    if options.entrypoint.is_some() {
        // The image's CMD holds arguments for the entrypoint that is being replaced.
        image.set_entrypoint(options.entrypoint.clone()).set_cmd(None);
    }
    if options.user.is_some() {
        image.set_user(options.user.clone());
    }
    if options.working_dir.is_some() {
        image.set_working_dir(options.working_dir.clone());
    }

    image
}
