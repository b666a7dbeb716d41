//! Bundles the three parts that the deciding parts share. Each holds packets or sends them, and calls no other part.

use super::egress::Egress;
use super::protection::Protection;
use super::waiting::Waiting;

/// The supporting parts, which the pipeline lends to one deciding part at a time.
pub(crate) struct Support {
    pub(crate) egress: Egress,
    pub(crate) waiting: Waiting,
    pub(crate) protection: Protection,
}
