//! How requests reach apps: addresses, names, routes and TLS.

mod acme;
mod addresses;
mod balancers;
mod dns;
pub(super) mod https;
mod names;
mod on_demand;
mod outside;
mod outside_database;
mod paths;
mod routing;
