//! Parses a process's `uptests`.

use super::reader::Section;
use crate::model::app::ProcessSpec;

pub(super) fn read(_process: &Section<'_>, _spec: &mut ProcessSpec) {}
