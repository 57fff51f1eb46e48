//! Tests of the model's rules that need placed instances, and therefore the scheduler.

mod configs;
mod data;
mod deploys;
mod image_retention;
mod network;
mod off_hours;
mod operations;
mod platforms;
mod projections;
mod projects;
mod reverts;
mod rewinds;
mod secrets;
mod self_service;
mod storage_quotas;
mod tenants;
mod uptests;
