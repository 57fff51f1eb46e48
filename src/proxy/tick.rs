//! A worker's cheap clocks. [`now_ms`] is coarse: milliseconds since the worker began, as of its last sweep. It
//! is good enough for timeouts of seconds. [`now`] is exact enough for latencies, and [`next`] lets a request
//! put off its timer until it turns out to be slow. An idle worker [`doze`]s instead of ticking.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// The sweep interval, and so the most that a timeout can fire late.
pub const EVERY: Duration = Duration::from_millis(100);

/// The sweep interval of a worker without clients.
pub const DOZE: Duration = Duration::from_secs(2);

/// Counts the sweeps of all workers, and the ends of their dozes.
static ACTIVITY: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// 0 while the worker dozes.
    static NOW_MS: Cell<u64> = const { Cell::new(1) };
    static BEGAN: Instant = Instant::now();
    /// `Some` during [`with_one_reading`], and then holds the reading once it is made.
    static READING: Cell<Option<Option<Instant>>> = const { Cell::new(None) };
    static DOZER: Cell<Option<Waker>> = const { Cell::new(None) };
    static WAITERS: RefCell<Waiters> = RefCell::default();
}

/// Never returns 0, which callers use for "unset".
pub fn now_ms() -> u64 {
    match NOW_MS.get() {
        0 => read_ms(),
        now => now,
    }
}

#[cold]
fn read_ms() -> u64 {
    BEGAN.with(|began| began.elapsed().as_millis() as u64) + 1
}

/// A number that stays the same only while every worker dozes.
pub fn activity() -> u64 {
    ACTIVITY.load(Ordering::Acquire)
}

/// Waits for [`resume`], but no longer than `limit`, and returns whether it came. Meanwhile [`now_ms`] reads the real
/// clock.
pub async fn doze(limit: Duration) -> bool {
    ACTIVITY.fetch_add(1, Ordering::Release);
    NOW_MS.set(0);
    let resumed = std::future::poll_fn(|cx| {
        if NOW_MS.get() != 0 {
            return Poll::Ready(());
        }
        DOZER.set(Some(cx.waker().clone()));
        Poll::Pending
    });
    tokio::time::timeout(limit, resumed).await.is_ok()
}

/// Ends a [`doze`], for work that depends on the sweep.
pub fn resume() {
    if NOW_MS.get() == 0 {
        ACTIVITY.fetch_add(1, Ordering::Release);
        NOW_MS.set(read_ms());
        DOZER.take().into_iter().for_each(Waker::wake);
    }
}

/// Whether anything has waited for [`next`] since the last [`advance`].
pub fn was_awaited() -> bool {
    WAITERS.with_borrow(|waiters| !waiters.wakers.is_empty())
}

/// Reads the real clock, and ends every wait for [`next`].
pub fn advance() {
    ACTIVITY.fetch_add(1, Ordering::Release);
    NOW_MS.set(read_ms());

    let wakers = WAITERS.with_borrow_mut(|waiters| {
        waiters.tick += 1;
        waiters.free.clear();
        std::mem::take(&mut waiters.wakers)
    });
    wakers.into_iter().flatten().for_each(Waker::wake);
}

/// Returns the time, which is read only once within [`with_one_reading`].
pub fn now() -> Instant {
    let Some(reading) = READING.get() else { return Instant::now() };
    let now = reading.unwrap_or_else(Instant::now);
    READING.set(Some(Some(now)));
    now
}

/// Runs one poll of a task, in which [`now`] stands still. A reading is not shared between tasks, because a
/// busy worker may never run out of them.
pub fn with_one_reading<T>(poll: impl FnOnce() -> T) -> T {
    struct Reset;
    impl Drop for Reset {
        fn drop(&mut self) {
            READING.set(None);
        }
    }

    READING.set(Some(None));
    let _reset = Reset;
    poll()
}

/// Waits for the next [`advance`] on this thread. Unlike a timer, it takes no lock and reads no clock.
pub fn next() -> Next {
    resume();
    Next { place: None }
}

#[derive(Debug)]
pub struct Next {
    /// The tick in which the wait began, and the index of its waker.
    place: Option<(u64, usize)>,
}

#[derive(Default)]
struct Waiters {
    tick: u64,
    wakers: Vec<Option<Waker>>,
    /// Indexes of the `None`s in `wakers`.
    free: Vec<usize>,
}

impl Future for Next {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        WAITERS.with_borrow_mut(|waiters| {
            let (tick, index) = *self.place.get_or_insert_with(|| {
                let index = waiters.free.pop().unwrap_or_else(|| {
                    waiters.wakers.push(None);
                    waiters.wakers.len() - 1
                });
                (waiters.tick, index)
            });
            if tick != waiters.tick {
                return Poll::Ready(());
            }

            waiters.wakers[index] = Some(cx.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for Next {
    fn drop(&mut self) {
        let Some((tick, index)) = self.place else { return };
        // The list is gone if the thread is ending.
        let _ = WAITERS.try_with(|waiters| {
            let mut waiters = waiters.borrow_mut();
            (tick == waiters.tick).then(|| {
                waiters.free.push(index);
                waiters.wakers[index].take()
            })
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn wait_ends_at_the_next_tick_and_a_cancelled_one_frees_its_place() {
        let mut waiting = next();
        assert_eq!((&mut waiting).now_or_never(), None);
        for _ in 0..10 {
            assert_eq!(next().now_or_never(), None);
        }
        assert_eq!(WAITERS.with_borrow(|waiters| waiters.wakers.len()), 2);

        advance();
        let mut later = next();
        assert_eq!((&mut later).now_or_never(), None);
        assert_eq!(waiting.now_or_never(), Some(()));
        assert!(WAITERS.with_borrow(|waiters| waiters.wakers[0].is_some()));
    }

    #[tokio::test]
    async fn dozing_worker_has_the_real_time_and_resumes_for_a_waiter() {
        let mut dozing = Box::pin(doze(DOZE));
        assert_eq!((&mut dozing).now_or_never(), None);
        let before = now_ms();
        std::thread::sleep(Duration::from_millis(2));
        assert!(now_ms() > before);

        let _waiting = next();
        assert_eq!(dozing.now_or_never(), Some(true));
    }

    #[test]
    fn time_stands_still_only_within_a_poll() {
        let reading = with_one_reading(|| {
            let reading = now();
            while Instant::now() == reading {}
            assert_eq!(now(), reading);
            reading
        });
        assert!(now() > reading && with_one_reading(now) > reading);
    }
}
