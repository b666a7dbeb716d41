//! Packets in, packets out: the packet core against packets written and read by etherparse.

mod accounts;
#[path = "../../fuzz/checks/mod.rs"]
mod checks;
mod client_address;
mod dead;
mod delivery;
mod direct;
mod doubts;
mod drops;
mod expiry;
mod families;
mod floods;
mod forged;
mod forged_address;
mod fragments;
mod full_nat;
mod fuzz_replay;
mod half_closed;
mod hostile;
mod icmp;
mod lane;
mod long_connections;
mod misses;
mod modes;
mod new_udp_flows;
mod no_allocation;
mod path_mtu;
mod properties;
mod sessions;
#[path = "../support/mod.rs"]
mod support;
mod twins;
