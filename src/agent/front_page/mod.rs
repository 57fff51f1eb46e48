//! The HTTP side of the default health check, which otherwise only connects. `model::app::front_page` decides
//! which processes may be asked.

pub(crate) mod hang;
pub(crate) mod readiness;
pub(crate) mod request;
