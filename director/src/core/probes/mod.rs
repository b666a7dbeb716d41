//! Handles packets that test the network path instead of carrying client traffic.

pub(super) mod echo;
pub(super) mod reach_check;
pub(super) mod reach_datagram;
