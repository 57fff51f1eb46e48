//! Restart policies: whether a process that exits by itself is started again.

use std::fmt;
use std::str::FromStr;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Restart {
    /// After every exit, except for a process with `once`.
    #[default]
    Always,
    /// Not after status 0, and at most `retries` times in a row.
    OnFailure { retries: u32 },
}

impl Restart {
    pub const NO: Self = Self::OnFailure { retries: 0 };
    pub const ON_FAILURE: Self = Self::OnFailure { retries: u32::MAX };

    /// `None` for [`Self::Always`].
    pub fn retries(self) -> Option<u32> {
        match self {
            Self::Always => None,
            Self::OnFailure { retries } => Some(retries),
        }
    }
}

/// The values of `docker run --restart`.
impl FromStr for Restart {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix("on-failure:").and_then(|count| count.trim().parse().ok())) {
            ("always" | "unless-stopped", _) => Ok(Self::Always),
            ("no", _) => Ok(Self::NO),
            ("on-failure", _) | (_, Some(0)) => Ok(Self::ON_FAILURE),
            (_, Some(retries)) => Ok(Self::OnFailure { retries }),
            _ => {
                Err(format!("must be \"always\", \"no\", \"on-failure\" or \"on-failure:N\"; it is {text:?}"))
            }
        }
    }
}

impl fmt::Display for Restart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.retries() {
            None => f.write_str("always"),
            Some(0) => f.write_str("no"),
            Some(u32::MAX) => f.write_str("on-failure"),
            Some(retries) => write!(f, "on-failure:{retries}"),
        }
    }
}
