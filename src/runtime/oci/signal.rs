//! Parses signal names and numbers, and blocks signals during setup.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

/// `TERM`, `SIGTERM`, `15`, `RTMIN+3`, in any case.
pub(super) fn parse(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse::<i32>() {
        return (0..=64).contains(&number).then_some(number);
    }

    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let offset = |rest: &str| if rest.is_empty() { Some(0) } else { rest.parse::<i32>().ok() };
    if let Some(rest) = name.strip_prefix("RTMIN") {
        return Some(libc::SIGRTMIN() + offset(rest)?).filter(|number| *number <= libc::SIGRTMAX());
    }
    if let Some(rest) = name.strip_prefix("RTMAX") {
        return Some(libc::SIGRTMAX() + offset(rest)?).filter(|number| *number >= libc::SIGRTMIN());
    }

    format!("SIG{name}").parse::<Signal>().ok().map(|signal| signal as i32)
}

/// SIGTERM and SIGINT held back, so that what is begun can be undone; they take effect when this is
/// dropped. One that the caller had ignored (a shell does so for what it runs in the background) stays so.
pub(super) struct BlockedSignals {
    signals: SignalFd,
    before: SigSet,
}

impl BlockedSignals {
    /// # Errors
    /// The kernel refuses.
    pub(super) fn new() -> io::Result<Self> {
        let set: SigSet =
            [Signal::SIGTERM, Signal::SIGINT].into_iter().filter(|signal| !is_ignored(*signal)).collect();
        let signals = SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let before = set.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        Ok(Self { signals, before })
    }

    /// Readable when one of them waits.
    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.signals.as_fd()
    }

    pub(super) fn one_waits(&self) -> bool {
        poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO).is_ok_and(|n| n > 0)
    }

    /// In a forked child: they take effect there.
    pub(super) fn let_through(&self) {
        let _ = self.before.thread_set_mask();
    }
}

impl Drop for BlockedSignals {
    fn drop(&mut self) {
        self.let_through();
    }
}

fn is_ignored(signal: Signal) -> bool {
    // SAFETY: all zeroes is a valid sigaction, and the call writes one.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: nothing is set; what is asked for outlives the call.
    let asked = unsafe { libc::sigaction(signal as i32, std::ptr::null(), &raw mut action) };
    asked == 0 && action.sa_sigaction == libc::SIG_IGN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_parse_by_name_or_number() {
        for (text, number) in [
            ("TERM", Some(15)),
            ("SIGTERM", Some(15)),
            ("sigkill", Some(9)),
            ("9", Some(9)),
            ("0", Some(0)),
            ("RTMIN", Some(libc::SIGRTMIN())),
            ("SIGRTMIN+3", Some(libc::SIGRTMIN() + 3)),
            ("RTMAX-1", Some(libc::SIGRTMAX() - 1)),
            ("RTMIN+99", None),
            ("65", None),
            ("-1", None),
            ("SIG", None),
            ("NONE", None),
            ("", None),
        ] {
            assert_eq!(parse(text), number, "{text}");
        }
    }
}
