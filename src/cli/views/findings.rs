//! Findings in JSON output.

use crate::advice::qualify;
use nodectl_model::finding::{self, Level, Means};
use serde::Serialize;

#[derive(Serialize)]
pub struct Finding {
    /// For `--accept`.
    pub id: String,
    pub code: String,
    pub level: &'static str,
    pub subject: String,
    pub message: String,
    pub remedies: Vec<Remedy>,
    pub file: Option<String>,
    pub line: Option<usize>,
    pub provisional: bool,
}

#[derive(Serialize)]
pub struct Remedy {
    pub purpose: String,
    pub command: Option<String>,
    pub manifest_line: Option<String>,
    pub consent: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

impl Finding {
    pub fn new(finding: &finding::Finding) -> Self {
        let level = match finding.level {
            Level::Note => "note",
            Level::Warning => "warning",
            Level::Problem => "problem",
            Level::NeedsConsent => "needs_consent",
            Level::Refusal(_) => "refusal",
        };
        Self {
            id: finding.id(),
            code: finding.code.clone(),
            level,
            subject: finding.subject.clone(),
            message: finding.text.clone(),
            remedies: finding.remedies.iter().map(Remedy::new).collect(),
            file: finding.place.as_ref().map(|place| place.file.clone()),
            line: finding.place.as_ref().map(|place| place.line),
            provisional: finding.is_provisional,
        }
    }

    /// With the caller's context in its commands, for an error. `Out` does that for all other output.
    pub fn qualified(finding: &finding::Finding) -> Self {
        let mut view = Self::new(finding);
        view.message = qualify(&view.message);
        for command in view.remedies.iter_mut().filter_map(|remedy| remedy.command.as_mut()) {
            *command = qualify(command);
        }
        view
    }
}

impl Remedy {
    fn new(remedy: &finding::Remedy) -> Self {
        let mut view = Self {
            purpose: remedy.purpose.clone(),
            command: None,
            manifest_line: None,
            consent: false,
            advice: None,
        };
        match &remedy.means {
            Means::Command(command) => view.command = Some(command.clone()),
            Means::ManifestLine(line) => view.manifest_line = Some(line.clone()),
            Means::Advice(advice) => view.advice = Some(advice.clone()),
            Means::Consent => view.consent = true,
        }
        view
    }
}
