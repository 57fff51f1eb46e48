//! Parses a process's `autoscale`.

use super::reader::Section;
use crate::model::app::ProcessSpec;

pub(super) fn read(_process: &Section<'_>, _spec: &mut ProcessSpec, _defaults: &mut Vec<String>) {}
