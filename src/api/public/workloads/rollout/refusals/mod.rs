//! The checks that a deploy shares with other requests, such as builds, `scale` and `status`. A deploy makes them
//! through `rules`, except for `privileges`, which must refuse before anything else is revealed.

pub mod capacity;
pub(crate) mod environments;
pub(crate) mod exposed_routes;
pub(crate) mod privileges;
pub(super) mod site_files;
pub(crate) mod superseded;
