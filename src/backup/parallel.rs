//! Spreads blocking work over threads, to hide the store's latency.

use crate::error::Result;
use std::sync::Mutex;

/// Requests in flight.
const THREADS: usize = 8;

/// Returns the results in any order. No further item is begun after one has failed.
pub(crate) fn try_map<T: Send, R: Send>(
    items: Vec<T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let threads = THREADS.min(items.len());
    let (queue, results) = (Mutex::new(items.into_iter()), Mutex::new(Ok(Vec::new())));
    let next = || queue.lock().expect("no panic while it is held").next();

    let work_off = || {
        while let Some(item) = next() {
            let result = work(item);
            let mut results = results.lock().expect("no panic while it is held");
            match (&mut *results, result) {
                (Ok(done), Ok(value)) => done.push(value),
                (Ok(_), Err(error)) => return *results = Err(error),
                (Err(_), _) => return,
            }
        }
    };
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work_off))));
    results.into_inner().expect("no panic while it is held")
}
