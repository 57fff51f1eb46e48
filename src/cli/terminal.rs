//! Puts the terminal in raw mode and restores it however the command ends.

use super::failure::Failure;
use nodectl_proto::v1::TerminalSize;
use rustix::termios::{self, OptionalActions, Termios};
use std::io::{self, IsTerminal};

/// Whether a user sits at a terminal that a remote command can take over: no standard stream is redirected,
/// and this process is not a background job, which would be stopped for changing the terminal's mode.
pub fn is_attended() -> bool {
    let is_background =
        termios::tcgetpgrp(io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp());
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal() && !is_background
}

/// Keeps standard input in raw mode until dropped, including by a panic, since panics unwind here.
pub struct RawMode {
    before: Termios,
    raw: Termios,
}

impl RawMode {
    /// # Errors
    /// Standard input is not a terminal.
    pub fn enter() -> anyhow::Result<Self> {
        let stdin = io::stdin();
        if !stdin.is_terminal() {
            return Err(Failure::usage("-t with -i requires standard input to be a terminal")
                .hint("omit -t to pass a file or a pipe to the command")
                .into());
        }

        let before = termios::tcgetattr(&stdin).map_err(io::Error::from)?;
        let mut raw = before.clone();
        raw.make_raw();

        // Do not flush: type-ahead input is meant for the command.
        termios::tcsetattr(&stdin, OptionalActions::Now, &raw).map_err(io::Error::from)?;
        Ok(Self { before, raw })
    }

    /// Restores the terminal's settings while this process is stopped.
    pub fn suspend(&self) {
        _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.before);
    }

    pub fn resume(&self) {
        _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.raw);
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Do not wait for output to drain: there may be no reader left.
        self.suspend();
    }
}

/// Disables echo until dropped. Unread input, such as further lines of a pasted key, is then discarded,
/// because the shell would otherwise execute it.
pub struct EchoGuard {
    /// Dropped after the unread input is discarded.
    _raw: RawMode,
}

impl EchoGuard {
    /// # Errors
    /// Standard input is not a terminal.
    pub fn enter() -> anyhow::Result<Self> {
        Ok(Self { _raw: RawMode::enter()? })
    }

    /// Prints `prompt` and reads one line, byte by byte. Ctrl-C arrives as a byte, not as a signal.
    ///
    /// # Errors
    /// The user pressed Ctrl-C or entered nothing.
    pub fn read(&mut self, prompt: &str) -> anyhow::Result<Vec<u8>> {
        use std::io::Write;

        let mut stderr = io::stderr();
        write!(stderr, "{prompt}")?;
        stderr.flush()?;
        let typed = read_line();

        // In raw mode, `\n` does not return the cursor to the first column.
        write!(stderr, "\r\n")?;
        match typed? {
            typed if typed.is_empty() => Err(Failure::new("no value entered: nothing was changed").into()),
            typed => Ok(typed),
        }
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        // A long paste arrives in chunks, as space in the input buffer frees up.
        for _ in 0..PIECES_MAX {
            std::thread::sleep(PIECE_WITHIN);
            let has_more = rustix::io::ioctl_fionread(io::stdin()).is_ok_and(|bytes| bytes > 0);
            _ = termios::tcflush(io::stdin(), termios::QueueSelector::IFlush);
            if !has_more {
                break;
            }
        }
    }
}

/// Far longer than a terminal takes to deliver the next chunk, yet too short for a user to notice.
const PIECE_WITHIN: std::time::Duration = std::time::Duration::from_millis(20);
/// One second in total: input that lasts longer is not a pasted value.
const PIECES_MAX: u32 = 50;

fn read_line() -> anyhow::Result<Vec<u8>> {
    let (mut typed, mut byte) = (Vec::new(), [0; 1]);
    loop {
        // Bypass the buffer of `stdin()`, so that input after this line stays unread.
        if rustix::io::read(io::stdin(), &mut byte).map_err(io::Error::from)? == 0 {
            return Ok(typed);
        }

        match byte[0] {
            b'\r' | b'\n' => return Ok(typed),
            CTRL_C => return Err(Failure::new("nothing was changed").into()),
            CTRL_D if typed.is_empty() => return Ok(typed),
            CTRL_U => typed.clear(),
            BACKSPACE | DELETE => {
                // A whole character, which may be several bytes (UTF-8).
                while typed.pop().is_some_and(|byte| byte & 0xc0 == 0x80) {}
            }
            other => typed.push(other),
        }
    }
}

const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const BACKSPACE: u8 = 0x08;
const CTRL_U: u8 = 0x15;
const DELETE: u8 = 0x7f;

/// The size of the terminal that the command's output goes to; `None` without one.
pub fn size() -> Option<TerminalSize> {
    let size = termios::tcgetwinsize(io::stdout()).or_else(|_| termios::tcgetwinsize(io::stdin())).ok()?;
    let known = size.ws_row > 0 && size.ws_col > 0;
    known.then(|| TerminalSize { rows: u32::from(size.ws_row), columns: u32::from(size.ws_col) })
}
