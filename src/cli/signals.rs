//! Signal handling for `exec`: forwards most signals and handles those for the local terminal.

use super::output::{Tone, say};
use super::terminal::{self, RawMode};
use nodectl_proto::v1::ExecInput;
use nodectl_proto::v1::exec_input::Input;
use std::io;
use std::task::Poll;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

pub struct Signals {
    sources: Vec<(i32, Signal)>,
}

const FORWARDED: [i32; 6] =
    [libc::SIGTERM, libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGUSR1, libc::SIGUSR2];
/// Window resizes, and stop and continue, for which the terminal's settings must be switched.
const OF_TERMINAL: [i32; 3] = [libc::SIGWINCH, libc::SIGTSTP, libc::SIGCONT];

/// After this many Ctrl-C presses, disconnect even if the command has not exited.
const INTERRUPTS: u32 = 3;

impl Signals {
    /// # Errors
    /// The process has run out of file descriptors.
    pub fn listen(on_terminal: bool) -> io::Result<Self> {
        let more: &[i32] = if on_terminal { &OF_TERMINAL } else { &[] };
        let sources =
            FORWARDED.iter().chain(more).map(|&number| Ok((number, signal(SignalKind::from_raw(number))?)));
        Ok(Self { sources: sources.collect::<io::Result<_>>()? })
    }

    /// Forwards signals. Returns, with the exit status, only when the client should exit.
    pub async fn forward(&mut self, sender: &mpsc::Sender<ExecInput>, raw: Option<&RawMode>) -> i32 {
        let mut interrupts = 0;
        loop {
            let number = self.next().await;
            match (number, raw) {
                (libc::SIGWINCH, _) => resize(sender),
                (libc::SIGTSTP, Some(raw)) => {
                    raw.suspend();
                    // Stop the process, as the signal's default action would.
                    _ = nix::sys::signal::raise(nix::sys::signal::Signal::SIGSTOP);
                }
                (libc::SIGCONT, Some(raw)) => {
                    raw.resume();
                    resize(sender);
                }
                (libc::SIGUSR1 | libc::SIGUSR2, _) => _ = hand_on(sender, number),
                // In raw mode Ctrl-C is a key, so this signal is a termination request or a hangup. Forward
                // it and exit without waiting for the command.
                (_, Some(_)) => {
                    hand_on(sender, number);
                    return 128 + number;
                }
                (_, None) => {
                    let sent = hand_on(sender, number);
                    interrupts += u32::from(number == libc::SIGINT);
                    if !sent || interrupts == INTERRUPTS {
                        say(Tone::Warn, "disconnecting; the command may still be running");
                        return 128 + number;
                    }
                }
            }
        }
    }

    async fn next(&mut self) -> i32 {
        std::future::poll_fn(|context| {
            let mut sources = self.sources.iter_mut();
            let came =
                sources.find_map(|(number, source)| source.poll_recv(context).is_ready().then_some(*number));
            came.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Forwards a signal; returns false if the node accepts no more input. Never blocks, because a stuck session
/// is exactly what the user wants to interrupt.
fn hand_on(sender: &mpsc::Sender<ExecInput>, number: i32) -> bool {
    sender.try_send(ExecInput { input: Some(Input::Signal(number)) }).is_ok()
}

/// Waits in the background for channel capacity, then sends the terminal's size at that time.
fn resize(sender: &mpsc::Sender<ExecInput>) {
    let sender = sender.clone();
    tokio::spawn(async move {
        if let (Ok(permit), Some(size)) = (sender.reserve().await, terminal::size()) {
            permit.send(ExecInput { input: Some(Input::Resize(size)) });
        }
    });
}
