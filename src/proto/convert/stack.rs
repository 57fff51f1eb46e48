//! Protobuf conversions for the provenance of images and releases.

use super::{Error, Within, digest, list};
use crate::v1;
use nodectl_model::stack::{Provenance, StackUse};
use std::sync::Arc;

impl From<&Provenance> for v1::Provenance {
    fn from(provenance: &Provenance) -> Self {
        let used = |used: &StackUse| v1::StackUse {
            name: used.name.clone(),
            version: used.version,
            image: used.image.to_string(),
            via: used.via.clone(),
        };
        Self {
            stacks: provenance.stacks.iter().map(used).collect(),
            source: provenance.source.as_ref().map(ToString::to_string),
            source_bytes: provenance.source_bytes,
            source_problem: provenance.source_problem.clone(),
            rebuilt_from: provenance.rebuilt_from.as_ref().map(ToString::to_string),
        }
    }
}

impl TryFrom<v1::Provenance> for Provenance {
    type Error = Error;
    fn try_from(provenance: v1::Provenance) -> Result<Self, Error> {
        Ok(Self {
            stacks: list(provenance.stacks, "stacks")?,
            source: provenance.source.map(|text| digest(&text, "source")).transpose()?,
            source_bytes: provenance.source_bytes,
            source_problem: provenance.source_problem,
            rebuilt_from: provenance.rebuilt_from.map(|text| digest(&text, "rebuilt_from")).transpose()?,
        })
    }
}

impl TryFrom<v1::StackUse> for StackUse {
    type Error = Error;
    fn try_from(used: v1::StackUse) -> Result<Self, Error> {
        Ok(Self {
            image: digest(&used.image, "image")?,
            name: used.name,
            version: used.version,
            via: used.via,
        })
    }
}

pub(super) fn from_wire(provenance: Option<v1::Provenance>) -> Result<Option<Arc<Provenance>>, Error> {
    Ok(provenance.map(Provenance::try_from).transpose().within("provenance")?.map(Arc::new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provenance_survives_the_wire() {
        let image = |digit: u8| digest(&format!("sha256:{digit:064x}"), "test").unwrap();
        let provenance = Provenance {
            stacks: vec![StackUse {
                name: "base".into(),
                version: 3,
                image: image(1),
                via: "tools:1".into(),
            }],
            source: Some(image(2)),
            source_bytes: 7,
            source_problem: "none".into(),
            rebuilt_from: Some(image(3)),
        };

        assert_eq!(from_wire(Some((&provenance).into())).unwrap().as_deref(), Some(&provenance));
    }
}
