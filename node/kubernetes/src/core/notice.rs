//! Defines the contents of the Events that the controller records for a Service.

/// The API server's limit for an Event's note.
const NOTE_BYTES: usize = 1_024;

/// The reason of an Event. The variants' names are public; see docs/reference/kubernetes-reference.md.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Reason {
    AddressAssigned,
    PathChanged,
    Recovered,
    AddressChanged,
    Pending,
    NoEndpoints,
    BackendsUnhealthy,
    PortUnreachable,
    Outage,
    DirectorsUnavailable,
    WriteFailed,
    InvalidSettings,
    Refused,
    NameInUse,
    IgnoredAnnotation,
    UnsupportedProtocol,
    ClientAddressHidden,
    AffinityLimited,
    NodesUnusable,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Notice {
    pub reason: Reason,
    /// One line that states what happened and how to fix it.
    pub note: String,
}

impl Notice {
    pub fn new(reason: Reason, text: &str) -> Notice {
        let fitting = text.char_indices().take_while(|(at, c)| at + c.len_utf8() <= NOTE_BYTES);
        Notice {
            reason,
            note: fitting.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect(),
        }
    }

    /// Whether the notice describes the Service's overall state, and so supersedes earlier notices. A warning about one
    /// setting does not.
    pub fn describes_state(&self) -> bool {
        use Reason::*;
        matches!(
            self.reason,
            Recovered
                | Pending
                | NoEndpoints
                | BackendsUnhealthy
                | PortUnreachable
                | Outage
                | DirectorsUnavailable
        )
    }

    pub fn is_warning(&self) -> bool {
        !matches!(self.reason, Reason::AddressAssigned | Reason::PathChanged | Reason::Recovered)
    }
}
