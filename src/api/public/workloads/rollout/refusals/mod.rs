//! The checks that refuse a deploy before it changes anything.

pub mod capacity;
pub(crate) mod environments;
pub(crate) mod exposed_routes;
pub(super) mod former_name;
pub(crate) mod left_volumes;
pub(crate) mod privileges;
pub(super) mod site_files;
pub(crate) mod superseded;
