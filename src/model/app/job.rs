//! A scheduled job, as its manifest defines it.

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobSpec {}

impl JobSpec {
    /// Lists its manifest keys and values, for `nodectl plan`.
    pub(super) fn describe(&self, _put: &mut impl FnMut(&str, String)) {}
}
