//! The table of all losses that the lab and the simulation permit. `docs/concepts/protection.md` is generated from it.
//!
//! Every check that tolerates a loss (an *exemption*) refers to that loss's row in the table. After fixing a known
//! fault, delete the row: the compiler then lists the exemptions to remove.
//!
//! A test fails beyond a row's limit. To a budget, the test adds room for two bad runs. Limits other than shares and
//! budgets confine the loss to a time and a place.
#![forbid(unsafe_code)]

#[cfg(test)]
mod limits;
#[cfg(test)]
mod reference;
mod table;

pub use table::Cause;

/// Whether a better design could avoid a loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// No design could avoid the loss. The string explains why.
    Inherent(&'static str),
    /// Holdfast could avoid the loss, at least in some of the cases.
    KnownFault,
}

/// How an endpoint loses its connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Loss {
    /// The connection was reset.
    Reset,
    /// The other end did not respond.
    TimedOut,
    /// Expected data did not arrive.
    Stalled,
}

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Whether the loss is avoidable.
    pub kind: Kind,
    /// The traffic that may be harmed.
    pub harm: &'static str,
    /// Why the loss is permitted, phrased as a clause that the lab's reports can quote.
    pub reason: &'static str,
    /// A step in the lab may lose at most the fraction `1 / one_in` of the connections at risk.
    pub one_in: u64,
    /// The rates measured in the simulation. Each entry holds the kind of loss, the number of losses per 10,000 seeds,
    /// and the highest number in a single seed.
    pub rates: &'static [(Loss, u64, u64)],
    /// The time and place outside which this loss fails a test. It limits a loss that can hit all traffic within them.
    pub scope: &'static str,
}

/// The scope of a loss that fails every test in which it occurs.
const NOT_PERMITTED: &str = "no loss";

impl Cause {
    /// Returns `condition` unchanged. If a check permits a loss without counting it, wrap the check's condition in this
    /// call. The call ties the exemption to a row of the table of permitted losses.
    pub const fn applies_if(self, condition: bool) -> bool {
        condition
    }
}
