//! Defines findings. A finding describes one fault, and is created where that fault is detected.

use std::fmt;

use serde::{Deserialize, Serialize};

holdfast_schema::labels! {
    /// The kinds of finding. Causes come before their consequences.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub enum FindingKind {
        DirectorDown "director_down" "A director or the tie-breaker does not respond, and was not drained.";
        NoMajority "no_majority" "A Raft group has no majority, so its state cannot change.";
        Removed "removed" "A director was removed or replaced, but its daemon still runs.";
        Members "members" "The members differ from a list of peers, or that list or its secret cannot be read.";
        Lan "lan" "In LAN mode, a director cannot use the LAN or an address on it, or directors have different modes.";
        AddressConflict "address_conflict" "In LAN mode, a host outside the cluster answers for a VIP or LIP.";
        Interface "interface" "A director cannot forward on one of its data interfaces.";
        BgpDown "bgp_down" "A BGP session of a director is down, or the routing daemon BIRD does not respond.";
        BfdDown "bfd_down" "A BFD session is configured but is not up.";
        VipUndelivered "vip_undelivered" "The routers do not deliver packets for a VIP to a director.";
        LipUndelivered "lip_undelivered" "The routers do not deliver packets for a LIP to a director.";
        Routes "routes" "A director's routes, routing rules or gateways are wrong, or cannot be verified.";
        NoTraffic "no_traffic" "A director announces the VIPs, but the routers send it no clients.";
        Mtu "mtu" "The directors' MTUs differ from each other or from the MTU of their network.";
        SourceFilter "source_filter" "A router drops packets whose source is another director's LIP.";
        PeerAddress "peer_address" "A director's machine no longer has the address in `peer-address`.";
        Storage "storage" "A director's disk is nearly full, damaged or read-only.";
        NotReady "not_ready" "A director is not ready, or does not announce its routes.";
        Flapping "flapping" "A director or its link fails and returns repeatedly.";
        Restarted "restarted" "A director's daemon has recently crashed, or its machine has paused.";
        PeerLink "peer_link" "Two directors cannot reach each other directly, or are too far apart.";
        Clock "clock" "A director's clock differs from the other directors' clocks.";
        Replicas "replicas" "Raft groups tolerate fewer failures than intended.";
        Unprotected "unprotected" "One failure can break connections.";
        Resource "resource" "A director is close to a limit, such as that of its sessions or local ports.";
        Drops "drops" "A director drops most of its traffic for a single reason, or sheds new connections.";
        ListenerUnanswered "listener_unanswered" "A director cannot reach a healthy backend on the clients' path.";
        Flood "flood" "A listener is under a SYN flood, or most of a director's traffic is a flood that it drops.";
        Backend "backend" "A backend is unhealthy, unusable or cannot be checked, or backups serve a listener.";
        Discovery "discovery" "A discovery source fails or lists no backends.";
        Proxy "proxy" "A proxy is down, is behind or cannot use a part of its configuration.";
        Certificate "certificate" "A certificate expires soon, has expired or cannot be renewed.";
        Configuration "configuration" "The configuration is unsafe, cannot be rolled back or differs between directors.";
        Log "log" "Lines of an access log are dropped, or notifications cannot be delivered.";
        Degraded "degraded" "Some clients of a listener or site fail.";
        Down "down" "A listener or site serves no clients.";
        #[serde(other)]
        Other "other" "A fault that another release reports, and for which this release has no kind.";
    }
}

holdfast_schema::labels! {
    /// The urgency of a finding.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[cfg_attr(test, derive(schemars::JsonSchema))]
    pub enum Severity {
        Problem "problem" "Clients fail, or will fail after one more fault.";
        Warning "warning" "The fault needs a repair, but clients are served.";
        Note "note" "A limit of the configuration that the operator should know. It raises no alert.";
    }
}

/// A fault, with its remedy.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Finding {
    /// The urgency.
    pub severity: Severity,
    /// The kind of fault. Later releases may add kinds.
    pub kind: FindingKind,
    /// The affected item: a director's name, or a type and a name, such as `backend web/web1`. It is empty for the whole
    /// cluster.
    pub subject: String,
    /// The fault, as a sentence that names its subject.
    pub message: String,
    /// The action that ends the fault.
    pub remedy: String,
}

impl FindingKind {
    /// Creates a finding of this kind with the severity `problem`.
    pub fn problem(
        self,
        subject: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding {
            severity: Severity::Problem,
            kind: self,
            subject: subject.into(),
            message: message.into(),
            remedy: remedy.into(),
        }
    }

    /// Creates a finding of this kind with the severity `warning`.
    pub fn warning(
        self,
        subject: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding { severity: Severity::Warning, ..self.problem(subject, message, remedy) }
    }

    /// Creates a finding of this kind with the severity `note`.
    pub fn note(
        self,
        subject: impl Into<String>,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding { severity: Severity::Note, ..self.problem(subject, message, remedy) }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; remedy: {}", self.message, self.remedy)
    }
}
