//! `holdfast-chaos`: creates a lab, generates traffic, injects faults and evaluates the results.
//!
//! Imports run one way: `program`, then `args` and `html`, `scenario`, `lab`, and [`holdfast_chaos_traffic`]. The profile
//! `lab` optimises only the last, so code that handles traffic belongs there.
//!
//! # Terms
//!
//! - *Lab*: a test network of clients, a router, directors and backends, built from network namespaces on one host.
//!   Each instance of a lab is a *run* and has a unique run ID.
//! - *Director*: a load balancer machine. Its *daemon* is the process that forwards traffic.
//! - *Guard*: the process that withdraws a director's routes when its daemon crashes or hangs. Each withdrawal is a
//!   *release*.
//! - *Fast lane*: the forwarding of established sessions in the XDP program, without a worker thread.
//! - *LIP* (local IP): an address that directors use as the source of packets to backends.
//! - *Control group*: the Raft group that stores the membership and the configuration.
//! - *Shard*, *session group*: one of the Raft groups that store sessions.
//! - *Planned change*: a director's join, drain or undrain.
//! - *Step*: one injected fault or one operator action, such as a planned change. Its measurements are its *facts*.
//! - *Matrix*: the runs that test every fault with each random seed, in several labs.
//! - *Cohort*: a set of connections with the same traffic pattern.
//! - *Young connection*: a connection that is too new for its session to have been replicated. A *burst* is a large
//!   batch of young connections that are opened around the time of a fault.
//! - *Age groups*: at the time of a fault, a connection is *long* (old enough to be replicated), *young*, *newborn*
//!   (under 50 ms old) or *later* (opened after the fault began).
//! - *Eligible connection*: a connection that counts towards a step's failovers and stalls. No step may lose one.
//! - *Path*: the director to which the router sends a connection. In a *failover*, another director continues the
//!   connection.
//! - *Exchange*: a request and its reply, or a message of a stream and its echo.
//! - *Query*: a DNS-like UDP request that is never retried.
//! - *Drip*: a test service that sends one byte every two seconds.
//! - *Stall*: the time by which a connection's data arrives later than expected.
//! - *Silence*: the time for which a connection's data is overdue. A connection counts as lost if its silence exceeds
//!   the *silence limit*.
#![forbid(unsafe_code)]

mod admin;
mod args;
mod doctor;
mod files;
mod html;
mod interrupt;
mod lab;
pub mod program;
pub mod scenario;

pub use holdfast_chaos_traffic::{clock, pauses};
use holdfast_chaos_traffic::{
    command, delay, machine, packet_socket, process, relay, router, services, wait, workload,
};
pub use lab::backends::{ECHO_PORT, HTTP_PORT, UDP_PORT};
pub use lab::certificate::Certificate;
pub use lab::cluster::{Readiness, last_lines};
pub use lab::keepalived::conntrackd_file;
pub use lab::plan::{ADMIN_PORT, DATA_INTERFACE, PEER_PORT, Plan, director};
pub use lab::protection::{Steadiness, check_protection};
pub use lab::spawn::{LAUNCH_PREFIX, has_exited};
pub use lab::sysctls::Sysctls;
pub use lab::{containers, describe};
pub use workload::wire;
