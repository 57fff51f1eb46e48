//! All that goes between the nodes of a stage, as somebody on its network would see it.

use crate::stage::Inside;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket,
    sockopt::ReceiveTimeout,
};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

/// Longer than any frame, also one that the kernel has not cut yet.
const FRAME_MAX: usize = 1 << 18;

/// Listens until it is asked what it heard.
pub struct Wire {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Vec<usize>>,
}

impl Wire {
    /// On all links of the machines' network. `texts` are looked for in each frame.
    pub fn tap(inside: Inside, texts: Vec<Vec<u8>>) -> Wire {
        let is_over = Arc::new(AtomicBool::new(false));
        let over = is_over.clone();
        let (ready, listens) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            inside.enter();
            let all = SockProtocol::EthAll;
            let socket =
                socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, all).expect("root may");
            let timeout = nix::sys::time::TimeVal::new(0, 100_000);
            setsockopt(&socket, ReceiveTimeout, &timeout).expect("a timeout");
            ready.send(()).expect("somebody waits");

            let mut frame = vec![0; FRAME_MAX];
            let mut seen = vec![0; texts.len()];
            while !over.load(Ordering::Relaxed) {
                // An error is the timeout, or frames that came too fast: there are others.
                let Ok(length) = recv(socket.as_raw_fd(), &mut frame, MsgFlags::empty()) else { continue };
                for (text, count) in texts.iter().zip(&mut seen) {
                    *count += usize::from(memchr::memmem::find(&frame[..length], text).is_some());
                }
            }

            seen
        });

        listens.recv().expect("it listens");
        Wire { is_over, thread }
    }

    /// In how many frames each text was.
    pub fn heard(self) -> Vec<usize> {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().expect("it only listens")
    }
}
