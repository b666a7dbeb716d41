//! Tests the packet core by passing packets in and checking the packets that come out. The tests build and parse the
//! packets with etherparse.
//!
//! The packet core is the part of a worker that decides what happens to each frame; it performs no I/O.

mod access_lists;
mod access_log;
mod admission;
mod arbitrary_input;
mod backend_counters;
mod client_address;
mod commits;
mod dead_backends;
mod delivery_probes;
mod direct_server_return;
mod drain_probes;
mod drops;
mod dual_stack;
mod duplicates;
mod expiry;
mod fast_lane;
mod fast_lane_modes;
mod fetches;
mod finished;
mod floods;
mod forged_address;
mod forged_flows;
mod forged_misses;
mod forged_segments;
mod fragments;
mod full_nat;
mod half_closed;
mod hashed_syns;
mod icmp;
mod imports;
mod long_connections;
mod misses;
mod modes;
mod new_udp_flows;
mod no_allocation;
mod outcomes;
mod path_mtu;
mod properties;
mod proxy_mac;
mod proxy_v1;
mod revalidation;
mod sessions;
#[path = "../support/mod.rs"]
mod support;
mod syn_cookies;
mod time_wait;
mod updates;
