//! The alert settings of an app, as its manifest defines it.

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlertSpec {}

impl AlertSpec {
    /// Lists its manifest keys and values, for `nodectl plan`.
    pub(super) fn describe(&self, _put: &mut impl FnMut(&str, String)) {}
}
