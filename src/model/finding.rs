//! A finding is one thing that a rule has to say about a change, or a check about a running app or the cluster.
//!
//! Code acts on a finding's code and level, never on its text. It becomes a sentence last, with [`Finding::sentence`].

use crate::command::Rejection;
use crate::manifest::ManifestError;
use serde::{Deserialize, Serialize};
use std::fmt::Display;

/// The codes that are known outside their rule. A code never changes, because scripts accept findings by it.
pub mod code {
    pub const COPIED_PASSWORD: &str = "copied-password";
    pub const ANONYMOUS_ACCESS: &str = "anonymous-access";
    pub const DEFAULTS: &str = "defaults";
    pub const EXPOSED_ROUTE: &str = "exposed-route";
    pub const FORECAST: &str = "forecast";
    pub const FORMER_NAME: &str = "former-name";
    pub const LEFT_VOLUME: &str = "left-volume";
    pub const LOST_BACKUP: &str = "lost-backup";
    pub const LOST_LAST_COPY: &str = "lost-last-copy";
    pub const LOST_TRASH: &str = "lost-trash";
    pub const NEW_VOLUME: &str = "new-volume";
    pub const NOT_BUILT: &str = "not-built";
    pub const NO_CAPACITY: &str = "no-capacity";
    pub const REMOVED_PROCESS: &str = "removed-process";
    pub const REMOVED_ROUTE: &str = "removed-route";
    pub const REPLACED_ENVIRONMENT: &str = "replaced-environment";
    pub const RESET_SETTING: &str = "reset-setting";
    pub const ROLLBACK: &str = "rollback";
    pub const SECOND_APP: &str = "second-app";
    pub const STRANDED_VOLUME: &str = "stranded-volume";
    pub const UDP_PORT: &str = "udp-port";
    pub const UNCHECKED_TAG: &str = "unchecked-tag";
    pub const UNDONE_EDIT: &str = "undone-edit";
    pub const VIEWER_PLAN: &str = "viewer-plan";
}

/// Marks a warning in a list of notes.
const WARNING_PREFIX: &str = "warning: ";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Names the rule, such as `left-volume`.
    pub code: String,
    pub level: Level,
    /// The app, volume, route or process that it is about.
    pub subject: String,
    pub text: String,
    pub remedies: Vec<Remedy>,
    /// The line of the manifest that causes it.
    pub place: Option<Place>,
    /// The image is not built yet, and the build may change this finding.
    pub is_provisional: bool,
}

/// Ordered by severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Note,
    Warning,
    /// Something that runs does not work now.
    Problem,
    NeedsConsent,
    Refusal(Cause),
}

/// Selects the status code of a refused call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The cluster's state forbids the change.
    Conflict,
    Invalid,
    NotFound,
}

/// One way to deal with a finding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy {
    /// Continues "to …", such as `delete its data`.
    pub purpose: String,
    pub means: Means,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Means {
    Command(String),
    /// A line of TOML at the top level of the manifest.
    ManifestLine(String),
    /// Accepting the finding: an answer, a flag or a checkbox.
    Consent,
    /// Steps in words, where no single command will do.
    Advice(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub file: String,
    /// From 1.
    pub line: usize,
}

/// The means by which the author of a deploy consents, if a server runs that deploy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsentWay {
    Push {
        commit: String,
    },
    /// A connected repository. `program` is `nodectl`, with the app's tenant if that must be named.
    Repository {
        program: String,
        app: String,
        commit: String,
    },
    /// The dashboard's form, or `GitDeploys/Deploy`.
    Form,
}

/// The constructors leave the code empty, because the list of rules gives each finding that of its rule.
impl Finding {
    pub fn note(subject: impl Display, text: impl Into<String>) -> Self {
        Self::new(Level::Note, subject, text.into())
    }

    pub fn warning(subject: impl Display, text: impl Into<String>) -> Self {
        Self::new(Level::Warning, subject, text.into())
    }

    pub fn problem(subject: impl Display, text: impl Into<String>) -> Self {
        Self::new(Level::Problem, subject, text.into())
    }

    /// A refusal that the cluster's state causes.
    pub fn conflict(subject: impl Display, text: impl Into<String>) -> Self {
        Self::new(Level::Refusal(Cause::Conflict), subject, text.into())
    }

    pub fn refusal(subject: impl Display, rejection: Rejection) -> Self {
        match rejection {
            Rejection::Conflict(text) => Self::conflict(subject, text),
            Rejection::Invalid(text) => Self::new(Level::Refusal(Cause::Invalid), subject, text),
            Rejection::NotFound(text) => Self::new(Level::Refusal(Cause::NotFound), subject, text),
        }
    }

    pub fn of_manifest(subject: impl Display, error: ManifestError) -> Self {
        let place = Some(Place { file: error.file, line: error.line });
        Self { place, ..Self::refusal(subject, Rejection::Invalid(error.message)) }
    }

    /// The reverse of [`Self::to_note`], for the lists of sentences that parsers, the scheduler and older servers return.
    pub fn of_note(subject: impl Display, note: &str) -> Self {
        match note.strip_prefix(WARNING_PREFIX) {
            Some(text) => Self::warning(subject, text),
            None => Self::note(subject, note),
        }
    }

    pub fn new(level: Level, subject: impl Display, text: String) -> Self {
        Self {
            code: String::new(),
            level,
            subject: subject.to_string(),
            text,
            remedies: Vec::new(),
            place: None,
            is_provisional: false,
        }
    }

    pub fn with_code(self, code: &str) -> Self {
        Self { code: code.to_owned(), ..self }
    }

    pub fn with_remedy(mut self, purpose: impl Into<String>, means: Means) -> Self {
        self.remedies.push(Remedy { purpose: purpose.into(), means });
        self
    }

    /// The change is refused unless the caller accepts this finding, in order to achieve `purpose`.
    pub fn needing_consent(self, purpose: impl Into<String>) -> Self {
        Self { level: Level::NeedsConsent, ..self.with_remedy(purpose, Means::Consent) }
    }
}

impl Finding {
    /// The name by which a caller accepts this finding and no other: `left-volume:shop/data.1`.
    pub fn id(&self) -> String {
        format!("{}:{}", self.code, self.subject)
    }

    pub fn is_refusal(&self) -> bool {
        matches!(self.level, Level::Refusal(_))
    }

    /// Whether it needs a consent that `accepted` lacks. An entry is an [id](Self::id), or a code for all its subjects.
    pub fn lacks_consent(&self, accepted: &[String]) -> bool {
        self.level == Level::NeedsConsent && !accepted.contains(&self.code) && !accepted.contains(&self.id())
    }

    /// The purpose of its consent. `None` if it needs none.
    pub fn consent_purpose(&self) -> Option<&str> {
        let consent = self.remedies.iter().find(|remedy| remedy.means == Means::Consent)?;
        Some(&consent.purpose)
    }

    /// Whether it matters even to a user who has written no manifest, and so does not care for its defaults.
    pub fn needs_attention(&self) -> bool {
        self.level > Level::Note || [code::NEW_VOLUME, code::UDP_PORT].contains(&self.code.as_str())
    }

    /// The text with its place and its remedies. Each client has its own words for a consent, so that is left out.
    pub fn sentence(&self) -> String {
        let mut sentence = match &self.place {
            Some(Place { file, line }) => format!("{file}:{line}: {}", self.text),
            None => self.text.clone(),
        };
        for Remedy { purpose, means } in &self.remedies {
            match means {
                Means::Command(command) => sentence += &format!("; to {purpose}, run `{command}`"),
                Means::ManifestLine(line) => {
                    sentence += &format!("; to {purpose}, write {line} in the manifest")
                }
                Means::Advice(advice) => sentence += &format!("; fix: {advice}"),
                Means::Consent => {}
            }
        }
        sentence
    }

    /// The entry for a reply's `notes`.
    pub fn to_note(&self) -> String {
        match self.level {
            Level::Note => self.sentence(),
            _ => format!("{WARNING_PREFIX}{}", self.sentence()),
        }
    }

    /// The error of a call that this finding refuses, with `message`.
    pub fn to_rejection(&self, message: String) -> Rejection {
        match self.level {
            Level::Refusal(Cause::Invalid) => Rejection::Invalid(message),
            Level::Refusal(Cause::NotFound) => Rejection::NotFound(message),
            _ => Rejection::Conflict(message),
        }
    }
}

/// The `notes` of a reply with these findings. Refusals are errors, and no notes.
pub fn notes<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Vec<String> {
    findings.into_iter().filter(|finding| !finding.is_refusal()).map(Finding::to_note).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left(volume: &str) -> Finding {
        Finding::warning(volume, "it is not mounted").needing_consent("leave it").with_code(code::LEFT_VOLUME)
    }

    #[test]
    fn consent_covers_its_own_finding_or_its_own_code() {
        for (accepted, is_covered) in [
            ("left-volume:shop/data.1", true),
            ("left-volume", true),
            ("left-volume:shop/data.2", false),
            ("left-volume:shop/data", false),
            ("former-name", false),
            ("", false),
        ] {
            assert_eq!(left("shop/data.1").lacks_consent(&[accepted.to_owned()]), !is_covered, "{accepted}");
        }
    }

    #[test]
    fn remedies_become_words_except_for_a_consent() {
        let finding = left("shop/data.1")
            .with_remedy("delete it", Means::Command("nodectl volume rm shop/data.1".into()))
            .with_remedy("keep it", Means::ManifestLine("app = \"store\"".into()));

        assert_eq!(
            finding.to_note(),
            "warning: it is not mounted; to delete it, run `nodectl volume rm shop/data.1`; to keep it, write \
             app = \"store\" in the manifest"
        );
    }
}
