//! Tests the real `holdfast-backend` binary in its own network namespace, with unmodified servers. The tests need root,
//! iproute2, nftables and ethtool.
//!
//! The program's `main.rs` defines the terms, such as facts, LIP and TOA.

mod coexistence;
mod lifecycle;
mod listeners;
mod replies;
mod support;
mod traffic;
