//! Tests the XDP program, the sockets and the workers, on veth pairs in network namespaces.

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/cluster.rs"]
mod testcluster;

mod attaching;
mod director;
mod interfaces;
mod steering;
mod worker;
