//! Protobuf conversions for the records of edits to an app.

use super::{Error, name};
use crate::v1;
use nodectl_model::app::edit::{Basis, EditedKeys};
use nodectl_model::ids::{ProcessName, ReleaseNumber};
use std::collections::BTreeMap;

impl From<&Basis> for v1::SpecBasis {
    fn from(basis: &Basis) -> Self {
        Self {
            release: basis.release.0,
            edited: basis.edited.iter().cloned().collect(),
            unscaled: basis.unscaled.iter().map(ToString::to_string).collect(),
            keeps_stopped: basis.keeps_stopped,
        }
    }
}

impl TryFrom<v1::SpecBasis> for Basis {
    type Error = Error;
    fn try_from(basis: v1::SpecBasis) -> Result<Self, Error> {
        let unscaled = basis.unscaled.iter().map(|process| name(ProcessName::new(process), "unscaled"));
        Ok(Self {
            release: ReleaseNumber(basis.release),
            unscaled: unscaled.collect::<Result<_, _>>()?,
            edited: basis.edited.into_iter().collect(),
            keeps_stopped: basis.keeps_stopped,
        })
    }
}

pub(super) fn edits_to_wire(edits: &BTreeMap<ReleaseNumber, EditedKeys>) -> BTreeMap<u64, v1::StringList> {
    let list = |keys: &EditedKeys| v1::StringList { items: keys.iter().cloned().collect() };
    edits.iter().map(|(release, keys)| (release.0, list(keys))).collect()
}

pub(super) fn edits_from_wire(edits: BTreeMap<u64, v1::StringList>) -> BTreeMap<ReleaseNumber, EditedKeys> {
    edits
        .into_iter()
        .map(|(release, keys)| (ReleaseNumber(release), keys.items.into_iter().collect()))
        .collect()
}
