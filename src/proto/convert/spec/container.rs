//! Wire mapping of a process's container options.

use crate::convert::Error;
use crate::v1;
use nodectl_model::app::files::{FileMount, FileSource};
use nodectl_model::app::memory::Origin;
use nodectl_model::app::restart::Restart;
use nodectl_model::app::{ContainerOptions, Guest, MetricsPage};
use nodectl_model::ids::ProcessName;
use std::net::IpAddr;

impl From<&ContainerOptions> for v1::ContainerOptions {
    fn from(options: &ContainerOptions) -> Self {
        Self {
            entrypoint: options.entrypoint.clone().map(|items| v1::StringList { items }),
            user: options.user.clone(),
            working_dir: options.working_dir.clone(),
            shm_bytes: options.shm_bytes,
            init: options.init,
            image_health: options.image_health,
            files: options.files.iter().map(file_to_wire).collect(),
            hostname: options.hostname.clone(),
            disposable: options.disposable.clone(),
            extra_hosts: options
                .extra_hosts
                .iter()
                .map(|(name, address)| format!("{name}={address}"))
                .collect(),
            public_udp: options.public_udp.iter().map(|(port, to)| ((*port).into(), (*to).into())).collect(),
            restart_retries: options.restart.retries(),
            memory_reservation_bytes: options.memory_reservation_bytes,
            is_memory_defaulted: options.memory_origin.map(|origin| origin == Origin::Default),
            is_grace_defaulted: options.grace_origin.map(|origin| origin == Origin::Default),
            skips_volumes: options.skips_volumes,
            metrics_path: options.metrics.as_ref().map(|page| page.path.clone()),
            metrics_port: options.metrics.as_ref().and_then(|page| page.port).map(u32::from),
            guest: options.guest.clone().map(|Guest { owner, withheld_paths, refusal }| v1::VolumeGuest {
                owner: owner.to_string(),
                withheld_paths,
                refusal,
            }),
        }
    }
}

/// Leaves out an entry of `extra_hosts` or `public_udp` that is invalid, which only [`checked`] reports.
impl From<v1::ContainerOptions> for ContainerOptions {
    fn from(wire: v1::ContainerOptions) -> Self {
        Self {
            entrypoint: wire.entrypoint.map(|list| list.items),
            user: wire.user,
            working_dir: wire.working_dir,
            shm_bytes: wire.shm_bytes,
            init: wire.init,
            image_health: wire.image_health,
            files: wire.files.into_iter().map(file_from_wire).collect(),
            hostname: wire.hostname,
            disposable: wire.disposable,
            extra_hosts: wire.extra_hosts.iter().filter_map(|entry| host_from_wire(entry)).collect(),
            public_udp: wire.public_udp.iter().filter_map(ports_from_wire).collect(),
            restart: wire.restart_retries.map_or(Restart::Always, |retries| Restart::OnFailure { retries }),
            memory_reservation_bytes: wire.memory_reservation_bytes,
            memory_origin: wire.is_memory_defaulted.map(origin_from_wire),
            grace_origin: wire.is_grace_defaulted.map(origin_from_wire),
            skips_volumes: wire.skips_volumes,
            metrics: wire.metrics_path.map(|path| MetricsPage {
                port: wire.metrics_port.and_then(|port| u16::try_from(port).ok()),
                path,
            }),
            guest: wire.guest.and_then(guest_from_wire),
        }
    }
}

pub(in crate::convert) fn checked(wire: v1::ContainerOptions) -> Result<ContainerOptions, Error> {
    if wire.extra_hosts.iter().any(|entry| host_from_wire(entry).is_none()) {
        return Err(Error::new("extra_hosts", "has an entry that is not NAME=ADDRESS"));
    }
    if wire.public_udp.iter().any(|entry| ports_from_wire(entry).is_none()) {
        return Err(Error::new("public_udp", "has a port above 65535"));
    }
    Ok(wire.into())
}

fn origin_from_wire(is_default: bool) -> Origin {
    if is_default { Origin::Default } else { Origin::Stated }
}

fn guest_from_wire(wire: v1::VolumeGuest) -> Option<Guest> {
    let owner = ProcessName::new(&wire.owner).ok()?;
    Some(Guest { owner, withheld_paths: wire.withheld_paths, refusal: wire.refusal })
}

fn ports_from_wire((port, to): (&u32, &u32)) -> Option<(u16, u16)> {
    u16::try_from(*port).ok().zip(u16::try_from(*to).ok())
}

fn host_from_wire(entry: &str) -> Option<(String, IpAddr)> {
    let (name, address) = entry.split_once('=')?;
    Some((name.to_owned(), address.parse().ok()?))
}

fn file_to_wire(file: &FileMount) -> v1::FileMount {
    let (source, content) = match &file.source {
        FileSource::Path(path) => (path.clone(), String::new()),
        FileSource::Content(text) => (String::new(), text.clone()),
    };
    v1::FileMount {
        source,
        content,
        path: file.path.clone(),
        read_only: file.read_only,
        mode: file.mode,
        exclude: file.exclude.clone(),
        sync: file.sync,
    }
}

fn file_from_wire(wire: v1::FileMount) -> FileMount {
    let source = if wire.source.is_empty() {
        FileSource::Content(wire.content)
    } else {
        FileSource::Path(wire.source)
    };
    FileMount {
        source,
        path: wire.path,
        read_only: wire.read_only,
        mode: wire.mode,
        exclude: wire.exclude,
        sync: wire.sync,
    }
}

#[cfg(test)]
mod tests {
    use crate::v1;
    use nodectl_model::app::AppSpec;
    use nodectl_model::manifest;

    #[test]
    fn spec_with_files_a_project_and_a_shared_volume_round_trips() {
        let text = format!(
            "app = 'shop'\nstored_files = 'sha256:{:064x}'\nproject = {{ name = 'p', names = ['a', 'b_c'] }}\n\
             [process.web]\nhostname = 'a'\ndisposable = true\npublic_udp = ['53:5353']\nextra_hosts = ['db=::1']\n\
             restart = 'on-failure:2'\nmemory_reservation = '64MB'\nhealth = {{ start_interval = '5s' }}\n\
             files = ['./a:/a:ro', {{ content = '', path = '/b', mode = '0400' }}, {{ source = 'v', path = '/v', sync = true }}]\n\
             volumes = [{{ name = 'v', path = '/v', shared = true }}]\n[[tcp]]\ntarget_port = 22",
            1
        );
        let spec = manifest::parse("nodectl.toml", &text).unwrap().spec;
        assert_eq!(AppSpec::try_from(v1::AppSpec::from(&spec)).unwrap(), spec);
    }
}
