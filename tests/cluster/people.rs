//! People who use an app while something happens to it, and what became of each request.

use super::harness::{HTTP, text, wait_for};
use super::stage::SOON;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The outcomes of requests.
#[derive(Default)]
struct Counts {
    good: usize,
    bad: Vec<String>,
    /// The current operation on the app, for failure messages.
    during: String,
}

/// Requests through the stage's own way in, each on a connection of its own, until stopped.
pub struct People {
    stop: Arc<AtomicBool>,
    counts: Arc<Mutex<Counts>>,
    threads: Vec<std::thread::JoinHandle<()>>,
}

impl People {
    pub fn start(count: usize) -> People {
        let (stop, counts) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Counts::default())));
        let visit = |_| {
            let (stop, counts) = (stop.clone(), counts.clone());
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    super::load::pace();
                    let visited = get();
                    let mut counts = counts.lock().expect("no panic");
                    match visited {
                        Ok(()) => counts.good += 1,
                        Err(reason) => {
                            let reason = format!("{}{reason}", counts.during);
                            counts.bad.push(reason);
                        }
                    }
                }
            })
        };

        let threads = (0..count).map(visit).collect();
        People { stop, counts, threads }
    }

    /// Names the operation that starts now.
    pub fn during(&self, description: &str) {
        self.counts.lock().expect("no panic").during = format!("{description}: ");
    }

    pub fn good(&self) -> usize {
        self.counts.lock().expect("no panic").good
    }

    pub fn failed(&self) -> usize {
        self.counts.lock().expect("no panic").bad.len()
    }

    pub fn wait_for_more(&self, more: usize) {
        let before = self.good();
        wait_for("more good answers", SOON, || match self.good() {
            now if now >= before + more => Ok(()),
            now => Err(format!("{} of {more}", now - before)),
        });
    }

    /// (good, bad with their reasons).
    pub fn stop(self) -> (usize, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("a visitor does not panic");
        }
        let mut counts = self.counts.lock().expect("no panic");
        (counts.good, std::mem::take(&mut counts.bad))
    }
}

fn get() -> Result<(), String> {
    let send_request = || -> std::io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect(HTTP)?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: shop.localhost\r\nConnection: close\r\n\r\n")?;
        let mut all = Vec::new();
        stream.read_to_end(&mut all)?;
        Ok(all)
    };
    let response = text(&send_request().map_err(|error| error.to_string())?);
    let first = response.lines().next().unwrap_or("an empty answer").to_owned();
    if first.contains(" 200 ") { Ok(()) } else { Err(first) }
}
