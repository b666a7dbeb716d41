//! Tests the real binary in its own network namespace, with unmodified servers. Needs root, iproute2, nftables and
//! ethtool.

mod coexistence;
mod lifecycle;
mod listeners;
mod replies;
mod support;
mod traffic;
