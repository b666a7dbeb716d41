//! Tests the real `holdfast-backend` binary in its own network namespace, with unmodified servers. The tests need root,
//! iproute2, nftables and ethtool.

mod coexistence;
mod lifecycle;
mod listeners;
mod replies;
mod support;
mod traffic;
