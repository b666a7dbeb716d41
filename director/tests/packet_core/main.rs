//! Packets in, packets out: the packet core against packets written and read by etherparse.

mod accounts;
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
mod fragments;
mod full_nat;
mod hostile;
mod icmp;
mod lane;
mod misses;
mod modes;
mod properties;
mod sessions;
#[path = "../support/mod.rs"]
mod support;
mod twins;
