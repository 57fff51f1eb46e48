//! Parses `[alerts]`.

use super::reader::Section;
use crate::model::app::alert::AlertSpec;

pub(super) fn read(_top: &Section<'_>) -> Option<AlertSpec> {
    None
}
