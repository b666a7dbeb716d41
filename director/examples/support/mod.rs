//! Provides shared code for the benchmarks that run on a veth pair.

#[path = "../../tests/common/cluster.rs"]
pub mod cluster;
pub mod cpu;
#[path = "../../tests/common/mod.rs"]
pub mod link;
pub mod reflector;
pub mod traffic;
