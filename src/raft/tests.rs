//! Tests of the store as a whole.

mod damage;
mod encrypted;
mod full;
mod many;
mod property;
mod snapshots;
mod suite;
mod support;
mod versions;
mod whole;
