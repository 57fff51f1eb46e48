//! Checks that run on every line of a log. They are here because the crates that call them are optimised for size.

/// The text, if it has nothing but ASCII's visible characters and spaces.
#[inline(never)]
pub fn as_printable_ascii(bytes: &[u8]) -> Option<&str> {
    // Without an early exit, the loop is vectorised.
    let is_printable = bytes.iter().fold(true, |all, byte| all & (b' '..=b'~').contains(byte));
    if is_printable { str::from_utf8(bytes).ok() } else { None }
}
