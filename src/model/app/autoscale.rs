//! The autoscaling policy of a process, as its manifest defines it.

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AutoscaleSpec {}

impl AutoscaleSpec {
    /// Lists its manifest keys and values, for `nodectl plan`.
    pub(super) fn describe(&self, _put: &mut impl FnMut(&str, String)) {}
}
