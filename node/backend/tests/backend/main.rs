//! The real program on a machine of its own, with ordinary servers. Needs root, iproute2, nftables and ethtool.

mod coexistence;
mod life;
mod listeners;
mod replies;
mod support;
mod traffic;
