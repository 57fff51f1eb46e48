//! Parses `[[job]]`.

use super::reader::Section;
use crate::model::app::AppSpec;

pub(super) fn read(_top: &Section<'_>, _spec: &mut AppSpec, _notes: &mut Vec<String>) {}
