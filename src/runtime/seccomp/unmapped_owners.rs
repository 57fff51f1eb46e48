//! A filter for build steps that makes `chown` to an id above 65,535 succeed without effect.
//!
//! As root, tar restores the owners in an archive, and fails on one that the user namespace does not map.
//! Such ids come from Windows or a directory service. The file stays root's, as when an image is unpacked.

use super::Program;
use crate::rootfs::users::RANGE;

const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
const IF_AT_LEAST: u16 = (libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K) as u16;
const IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
/// The id that leaves the owner or the group as it is.
const UNCHANGED: u32 = u32::MAX;

/// Each call with the position of its user id. The group id follows it.
const CALLS: &[(libc::c_long, u32)] = &[
    (libc::SYS_fchown, 1),
    (libc::SYS_fchownat, 2),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_chown, 1),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_lchown, 1),
];

/// The default allow-list checks the architecture.
pub(crate) fn program() -> Program {
    // The low half of seccomp_data.args[position], on a little-endian machine.
    let argument = |position: u32| 16 + 8 * position;

    let mut instructions = Vec::new();
    for &(call, user) in CALLS {
        for position in [user, user + 1] {
            instructions.extend([
                (LOAD, 0, 0, 0), // seccomp_data.nr
                (IF_EQUAL, 0, 4, call as u32),
                (LOAD, 0, 0, argument(position)),
                (IF_EQUAL, 2, 0, UNCHANGED),
                (IF_AT_LEAST, 0, 1, RANGE),
                (RETURN, 0, 0, libc::SECCOMP_RET_ERRNO), // with errno 0
            ]);
        }
    }

    instructions.push((RETURN, 0, 0, libc::SECCOMP_RET_ALLOW));
    Program::new(instructions)
}
