//! Handles packets that test the network path instead of carrying client traffic.

pub(super) mod delivery_probe;
pub(super) mod reach_check;
