//! Provides shared code for the benchmarks that run on a veth pair.

#[path = "../../tests/xdp/cluster.rs"]
pub mod cluster;
pub mod cpu;
pub mod reflector;
pub mod traffic;
