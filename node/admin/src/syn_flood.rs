//! Defines the admin API's types for SYN floods and SYN cookies.

use serde::{Deserialize, Serialize};

/// A listener's current defence against forged SYNs.
// If the directors use different defences, the status reports whichever of those defences is declared last here.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum SynDefence {
    /// The defence starts when a flood begins and the listener has a backend.
    #[default]
    Standby,
    /// SYNs are answered with cookies.
    Cookies,
    /// SYNs are forwarded without a session.
    Stateless,
    /// There is no defence, because `syn-cookies` is `never`.
    Never,
    /// There is no defence, because the cluster's data format is older than 9.
    OlderFormat,
    /// A director of a later release has reported another defence.
    #[serde(other)]
    Unknown,
}

impl SynDefence {
    /// Whether directors currently handle SYNs without creating sessions.
    pub fn is_active(self) -> bool {
        matches!(self, SynDefence::Cookies | SynDefence::Stateless)
    }

    /// A name for a table.
    pub fn name(self) -> &'static str {
        match self {
            SynDefence::Standby => "standby",
            SynDefence::Cookies => "cookies",
            SynDefence::Stateless => "no sessions",
            SynDefence::Never => "none (never)",
            SynDefence::OlderFormat => "none (older format)",
            SynDefence::Unknown => "unknown",
        }
    }

    /// Describes how directors handle a flood, and what the operator has to do, if anything.
    pub fn description(self) -> &'static str {
        match self {
            SynDefence::Standby => "no defence is active while the listener has no backend",
            SynDefence::Cookies => "directors answer SYNs with cookies",
            SynDefence::Stateless => {
                "directors forward SYNs without sessions, so the backends need their own SYN cookies"
            }
            SynDefence::Never => {
                "no defence is active, because `syn-cookies` is \"never\"; set it to \"auto\""
            }
            SynDefence::OlderFormat => {
                "no defence is active, because the cluster's data format is older than 9; upgrade all directors, and \
                 run `holdfast cluster release-format` if the format is held"
            }
            SynDefence::Unknown => "this release does not know the active defence",
        }
    }
}

/// The handling of a TCP listener's SYNs. Each director counts from the start of its daemon.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SynStatus {
    /// The current defence.
    pub defence: SynDefence,
    /// During a SYN flood, the number of handshakes per second that stay incomplete.
    pub flood_rate: Option<u64>,
    /// The number of SYNs that were answered with a cookie or, without full NAT, forwarded without a session.
    pub sent: u64,
    /// The number of these handshakes that clients have completed.
    pub accepted: u64,
    /// The number of segments that had neither a session nor a valid cookie, counted while cookies were being sent.
    pub rejected: u64,
    /// The main reason why connections fail after their cookie was accepted, such as `limit`. It is set only if most of
    /// those connections fail.
    pub failure: Option<String>,
}

impl SynStatus {
    /// Whether the listener is flooded, or has used a defence.
    pub fn is_notable(&self) -> bool {
        self.flood_rate.is_some() || self.sent > 0 || self.accepted > 0
    }

    /// Adds the status of the same listener on another director.
    pub fn merge(&mut self, other: &SynStatus) {
        self.defence = self.defence.max(other.defence);
        self.flood_rate =
            self.flood_rate.into_iter().chain(other.flood_rate).reduce(u64::saturating_add);
        self.sent = self.sent.saturating_add(other.sent);
        self.accepted = self.accepted.saturating_add(other.accepted);
        self.rejected = self.rejected.saturating_add(other.rejected);
        self.failure = self.failure.take().or_else(|| other.failure.clone());
    }
}
