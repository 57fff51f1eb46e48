//! Applies capabilities, no_new_privs and seccomp filters just before exec, for both a container's
//! first process and later ones.
//!
//! The order matters. Without `no_new_privs`, installing a filter needs `CAP_SYS_ADMIN`, and a filter may
//! block any later step. So all other capabilities are dropped first, then the filters are installed,
//! immediately before execve. execve drops `CAP_SYS_ADMIN`, because the kernel recomputes the permitted set
//! from the bounding set (for root) or the ambient set (capabilities(7), "Transformation of capabilities
//! during execve").

use crate::seccomp::{self, Filters};
use oci_spec::runtime::{Capabilities, LinuxCapabilities};
use std::io;

/// CAP_SYS_ADMIN of linux/capability.h.
const SYS_ADMIN: u64 = 1 << 21;

/// Capability sets, one bit for each number of linux/capability.h.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CapabilitySets {
    pub bounding: u64,
    pub effective: u64,
    pub permitted: u64,
    pub inheritable: u64,
    pub ambient: u64,
}

impl CapabilitySets {
    /// The sets of a specification; without any, none are held.
    pub(crate) fn of(capabilities: Option<&LinuxCapabilities>) -> Self {
        let Some(sets) = capabilities else { return Self::default() };
        let bits = |set: &Option<Capabilities>| set.as_ref().map_or(0, bits);
        Self {
            bounding: bits(sets.bounding()),
            effective: bits(sets.effective()),
            permitted: bits(sets.permitted()),
            inheritable: bits(sets.inheritable()),
            ambient: bits(sets.ambient()),
        }
    }

    /// Adds capabilities to the bounding, effective and permitted sets.
    pub(crate) fn add(&mut self, capabilities: &Capabilities) {
        let more = bits(capabilities);
        self.bounding |= more;
        self.effective |= more;
        self.permitted |= more;
    }

    /// Puts `numbers` in the bounding set and, if `held` (for root), in the permitted and effective sets.
    pub(crate) fn bounded(numbers: &[u8], held: bool) -> Self {
        let bounding = numbers.iter().fold(0, |all, number| all | 1 << number);
        let permitted = if held { bounding } else { 0 };
        Self { bounding, effective: permitted, permitted, ..Self::default() }
    }
}

fn bits(set: &Capabilities) -> u64 {
    let number = |capability: &oci_spec::runtime::Capability| {
        let name = format!("CAP_{capability}");
        name.parse::<caps::Capability>().ok().map(|capability| 1 << capability.index())
    };
    set.iter().filter_map(number).fold(0, |all, bit| all | bit)
}

/// The complete confinement of one process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Confinement {
    pub held: CapabilitySets,
    pub no_new_privileges: bool,
    pub filters: Filters,
}

impl Confinement {
    /// Reduces this process's capabilities to the configured sets, limited to those that it already has.
    ///
    /// # Errors
    /// A system call fails.
    pub(crate) fn drop_capabilities(&self) -> io::Result<()> {
        // A uid change keeps capabilities permitted but clears the effective set.
        raise()?;
        let has = permitted()?;
        bound(self.held.bounding)?;

        let needs_admin = !self.no_new_privileges && !self.filters.programs.is_empty();
        let admin = if needs_admin { SYS_ADMIN & has } else { 0 };
        let permitted = self.held.permitted & has | admin;
        let effective = self.held.effective & permitted | admin;

        // The kernel requires inheritable capabilities to be in the bounding set.
        let inheritable = self.held.inheritable & self.held.bounding & has;
        set(effective, permitted, inheritable)?;
        raise_ambient(self.held.ambient & permitted & inheritable)
    }

    /// The last step before execve.
    ///
    /// # Errors
    /// A filter cannot be installed.
    pub(crate) fn filter(&self) -> Result<(), seccomp::Error> {
        seccomp::install(&self.filters)
    }
}

/// Makes all permitted capabilities effective and clears the inheritable set.
///
/// # Errors
/// A system call fails.
pub(crate) fn raise() -> io::Result<()> {
    let has = permitted()?;
    set(has, has, 0)
}

/// Irreversibly drops from the bounding set every capability not in `keep`.
fn bound(keep: u64) -> io::Result<()> {
    for capability in 0..=63_u8 {
        if keep & 1 << capability != 0 {
            continue;
        }
        // SAFETY: plain integers; a number that this kernel doesn't know is an error.
        if unsafe { libc::prctl(libc::PR_CAPBSET_DROP, libc::c_ulong::from(capability)) } < 0 {
            let error = io::Error::last_os_error();
            if error.raw_os_error() != Some(libc::EINVAL) {
                return Err(error);
            }
        }
    }

    Ok(())
}

#[repr(C)]
struct Header {
    version: u32,
    pid: i32,
}

#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Data {
    effective: u32,
    permitted: u32,
    inheritable: u32,
}

/// _LINUX_CAPABILITY_VERSION_3: two words of each set, of this process.
const THIS_PROCESS: Header = Header { version: 0x2008_0522, pid: 0 };

fn permitted() -> io::Result<u64> {
    let (header, mut data) = (THIS_PROCESS, [Data::default(); 2]);
    // SAFETY: the structures are those of capget(2) for this version, two words of data.
    if unsafe { libc::syscall(libc::SYS_capget, &raw const header, data.as_mut_ptr()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(u64::from(data[0].permitted) | u64::from(data[1].permitted) << 32)
}

fn set(effective: u64, permitted: u64, inheritable: u64) -> io::Result<()> {
    let word = |shift: u32| Data {
        effective: (effective >> shift) as u32,
        permitted: (permitted >> shift) as u32,
        inheritable: (inheritable >> shift) as u32,
    };
    let (header, data) = (THIS_PROCESS, [word(0), word(32)]);
    // SAFETY: the structures are those of capset(2) for this version, two words of data.
    if unsafe { libc::syscall(libc::SYS_capset, &raw const header, data.as_ptr()) } < 0 {
        return Err(io::Error::last_os_error());
    }

    Ok(())
}

fn raise_ambient(ambient: u64) -> io::Result<()> {
    // SAFETY: plain integers.
    unsafe { libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0) };
    for capability in (0..=63_u8).filter(|number| ambient & 1 << number != 0) {
        let raise = libc::PR_CAP_AMBIENT_RAISE;
        // SAFETY: plain integers.
        if unsafe { libc::prctl(libc::PR_CAP_AMBIENT, raise, libc::c_ulong::from(capability), 0, 0) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::create::spec::{CAPABILITIES, CAPABILITY_NUMBERS};

    #[test]
    fn capability_names_map_to_kernel_bits() {
        let set: Capabilities = CAPABILITIES.into_iter().collect();
        assert_eq!(bits(&set), CapabilitySets::bounded(&CAPABILITY_NUMBERS, true).permitted);
        let text = r#"{"bounding":["CAP_CHECKPOINT_RESTORE"],"ambient":["CAP_CHOWN"]}"#;
        let sets: LinuxCapabilities = serde_json::from_str(text).expect("sets");
        let held = CapabilitySets { bounding: 1 << 40, ambient: 1, ..CapabilitySets::default() };
        assert_eq!(CapabilitySets::of(Some(&sets)), held);
        assert_eq!(CapabilitySets::of(None), CapabilitySets::default());
    }
}
