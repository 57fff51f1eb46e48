//! One receive window of hyper, of a stream or of the connection, and the padding in it.
//!
//! `headroom` is the third of the window that the peer does not know of. Padding never exceeds it, so hyper has
//! room for all that the peer may send.

/// Returns the headroom of a window of `size` bytes.
pub fn headroom(size: u32) -> usize {
    size.div_ceil(3) as usize
}

/// The bytes for which hyper has not returned the credit yet.
#[derive(Debug, Default)]
pub struct Window {
    used: usize,
    padding: usize,
}

impl Window {
    /// Whether h2 is certain to send a WINDOW_UPDATE by the time that the reader has read everything.
    ///
    /// It sends one when the bytes that were read reach half of the window's remainder. `tests.rs` fails if a new
    /// version waits longer.
    pub fn expects_update(&self, headroom: usize) -> bool {
        headroom > 0 && self.used >= headroom
    }

    pub fn free_headroom(&self, headroom: usize) -> usize {
        headroom.saturating_sub(self.padding)
    }

    /// The most padding for a stream's next frame. h2 counts padding as read, so with any more it could send an
    /// update although nothing was read.
    pub fn padding_max(&self, headroom: usize, data_bytes: usize) -> usize {
        self.free_headroom(headroom).min(headroom.saturating_sub(self.used + data_bytes))
    }

    pub fn add_frame(&mut self, data_bytes: usize, padding: usize) {
        self.used += data_bytes + padding;
        self.padding += padding;
    }

    /// Takes the increment of hyper's WINDOW_UPDATE, and returns the one for the peer, which may not be zero.
    pub fn handle_update(&mut self, increment: usize) -> usize {
        let withheld = self.padding.min(increment.saturating_sub(1));
        self.used = self.used.saturating_sub(increment);
        self.padding -= withheld;
        increment - withheld
    }
}
