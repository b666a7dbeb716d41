//! Tests the XDP program, the sockets and the workers, on veth pairs in network namespaces.

mod attaching;
mod cluster;
mod director;
mod interfaces;
mod offloads;
mod reflector;
mod sleeping;
mod steering;
mod syn_cookies;
mod worker;
