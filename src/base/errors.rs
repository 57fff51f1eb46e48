//! Turns an error and its causes into text.

use std::error::Error;

/// The messages of an error and of its causes, outermost first.
pub fn messages(error: &dyn Error) -> Vec<String> {
    std::iter::successors(Some(error), |error| (*error).source()).map(ToString::to_string).collect()
}

/// An error and its causes on one line. A cause that an outer message quotes is not repeated.
pub fn chain(error: &dyn Error) -> String {
    let append =
        |text: String, cause: String| if text.contains(&cause) { text } else { format!("{text}: {cause}") };
    messages(error).into_iter().reduce(append).unwrap_or_default()
}

/// The message of the innermost cause.
pub fn root_cause(error: &dyn Error) -> String {
    messages(error).pop().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_appears_once() {
        let error =
            anyhow::anyhow!("disk full").context("could not write: disk full").context("backup failed");
        assert_eq!(chain(&*error), "backup failed: could not write: disk full");
        assert_eq!(root_cause(&*error), "disk full");
    }
}
