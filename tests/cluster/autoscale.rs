//! Autoscale.
