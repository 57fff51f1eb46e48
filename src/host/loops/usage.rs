//! Samples usage on this node and, on the leader, runs the autoscaler.

use crate::background::Tasks;
use crate::cluster::member::Cluster;
use crate::host::adapters::host::LocalHost;

pub(crate) fn spawn(_tasks: &mut Tasks, _host: &LocalHost, _cluster: Option<&Cluster>) {}
