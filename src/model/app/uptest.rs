//! The uptests of a process, as its manifest defines it.

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UptestSpec {}

impl UptestSpec {
    /// Lists its manifest keys and values, for `nodectl plan`.
    pub(super) fn describe(&self, _put: &mut impl FnMut(&str, String)) {}
}
