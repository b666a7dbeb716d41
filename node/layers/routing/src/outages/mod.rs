//! Finds outages that health checks and Raft do not show.
//!
//! Once a second, every director runs its outage checks and broadcasts a [`report::Report`]. One such run is a *round*.
//! Any director can [merge](report::merge) the reports into a list of the cluster's outages. All delays are measured in
//! rounds instead of elapsed time, so a director that was stalled does not mistake its own pause for an outage.
//!
//! [`delivery`], [`drops`], [`peers`], [`redirects`], [`sessions`], [`attempts`], [`syn_floods`], [`unprotected`],
//! [`verdict`] and [`report`] make the decisions and do no I/O. [`packet`] encodes the ICMP probes that test
//! delivery through the routers, `socket` sends the probes, and [`watch`] is the thread that runs the rounds.

pub mod attempts;
mod clients;
pub mod delivery;
pub mod drops;
pub mod handover;
pub mod handover_probes;
mod lan;
pub mod packet;
mod peer_paths;
pub mod peers;
pub mod redirects;
pub mod report;
pub mod resources;
mod routers;
pub mod sessions;
mod socket;
pub mod syn_floods;
pub mod unprotected;
pub mod verdict;
pub mod watch;
