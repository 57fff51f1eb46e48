//! Findings.

use crate::v1::{self, FindingLevel, RefusalCause, finding_remedy};
use nodectl_model::finding::{Cause, Finding, Level, Means, Place, Remedy};

impl From<&Finding> for v1::Finding {
    fn from(finding: &Finding) -> Self {
        let level = match finding.level {
            Level::Note => FindingLevel::Note,
            Level::Warning => FindingLevel::Warning,
            Level::Problem => FindingLevel::Problem,
            Level::NeedsConsent => FindingLevel::NeedsConsent,
            Level::Refusal(_) => FindingLevel::Refusal,
        };
        let cause = match finding.level {
            Level::Refusal(Cause::Invalid) => RefusalCause::InvalidArgument,
            Level::Refusal(Cause::NotFound) => RefusalCause::NotFound,
            _ => RefusalCause::FailedPrecondition,
        };
        let place = finding.place.as_ref();

        Self {
            code: finding.code.clone(),
            level: level.into(),
            subject: finding.subject.clone(),
            text: finding.text.clone(),
            remedies: finding.remedies.iter().map(write_remedy).collect(),
            file: place.map(|place| place.file.clone()).unwrap_or_default(),
            line: place.map_or(0, |place| u32::try_from(place.line).unwrap_or(u32::MAX)),
            is_provisional: finding.is_provisional,
            cause: cause.into(),
        }
    }
}

/// Findings are never stored, so a remedy of a later version is skipped instead of being an error.
impl From<&v1::Finding> for Finding {
    fn from(wire: &v1::Finding) -> Self {
        let level = match (wire.level(), wire.cause()) {
            (FindingLevel::Note, _) => Level::Note,
            (FindingLevel::Warning, _) => Level::Warning,
            (FindingLevel::Problem, _) => Level::Problem,
            (FindingLevel::NeedsConsent, _) => Level::NeedsConsent,
            (FindingLevel::Refusal, RefusalCause::FailedPrecondition) => Level::Refusal(Cause::Conflict),
            (FindingLevel::Refusal, RefusalCause::InvalidArgument) => Level::Refusal(Cause::Invalid),
            (FindingLevel::Refusal, RefusalCause::NotFound) => Level::Refusal(Cause::NotFound),
        };

        Self {
            code: wire.code.clone(),
            level,
            subject: wire.subject.clone(),
            text: wire.text.clone(),
            remedies: wire.remedies.iter().filter_map(read_remedy).collect(),
            place: (!wire.file.is_empty())
                .then(|| Place { file: wire.file.clone(), line: wire.line as usize }),
            is_provisional: wire.is_provisional,
        }
    }
}

fn write_remedy(remedy: &Remedy) -> v1::FindingRemedy {
    let means = match &remedy.means {
        Means::Command(command) => finding_remedy::Means::Command(command.clone()),
        Means::ManifestLine(line) => finding_remedy::Means::ManifestLine(line.clone()),
        Means::Advice(advice) => finding_remedy::Means::Advice(advice.clone()),
        Means::Consent => finding_remedy::Means::Consent(true),
    };
    v1::FindingRemedy { purpose: remedy.purpose.clone(), means: Some(means) }
}

fn read_remedy(wire: &v1::FindingRemedy) -> Option<Remedy> {
    let means = match wire.means.clone()? {
        finding_remedy::Means::Command(command) => Means::Command(command),
        finding_remedy::Means::ManifestLine(line) => Means::ManifestLine(line),
        finding_remedy::Means::Advice(advice) => Means::Advice(advice),
        finding_remedy::Means::Consent(_) => Means::Consent,
    };
    Some(Remedy { purpose: wire.purpose.clone(), means })
}
