//! Defines the reasons why connections are unprotected, and their texts for operators.
//!
//! Directors detect a stateful filter with an ICMP echo reply that answers no request. On a LAN that is a warning and
//! an alert. With BGP it is a note, because a filter in a router that all traffic passes is harmless. Neither fails
//! `status --check`, because the filter may accept connections in mid-stream.

use holdfast_admin::Unprotected;
use holdfast_schema::cluster::name_list;
use holdfast_schema::protection::{Coverage, Shortfall};

holdfast_schema::labels! {
    /// The reason why some connections lack a second copy, even if a witness is available.
    pub(super) enum Exemption {
        NeverReplicated "never_replicated" "A listener disables replication.";
        CookiesAlways "cookies_always" "A listener always uses SYN cookies.";
        SynFlood "syn_flood" "A flooded listener's SYNs get cookies, or are forwarded by hash.";
        Flood "flood" "New sessions are tentative, or too many sessions are half-open.";
        CopiesEvicted "copies_evicted" "A witness evicts half-open copies.";
        StatefulFilter "stateful_filter" "A filter between the directors on a LAN tracks connections.";
        StatefulRoute "stateful_route" "A router, or a filter on the way to it, tracks connections.";
    }
}

/// The labels of all reasons.
pub fn labels() -> impl Iterator<Item = &'static str> {
    Shortfall::LABELS.iter().chain(Exemption::LABELS).map(|(label, _)| *label)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Reason {
    Shortfall(Coverage, Shortfall),
    Exemption(Exemption),
}

impl Reason {
    /// Whether something is broken. The other reasons can last in a healthy cluster, so they must not block an upgrade.
    pub(super) fn is_failure(self) -> bool {
        matches!(
            self,
            Reason::Shortfall(_, Shortfall::Silent | Shortfall::Refused | Shortfall::Copying)
        )
    }

    pub(super) fn describe(self, directors: Vec<String>, listeners: Vec<String>) -> Unprotected {
        let names = |all: &[String]| name_list(all.iter().map(String::as_str));
        let (label, (subject, cause, remedy)) = match self {
            Reason::Shortfall(coverage, shortfall) => {
                (shortfall.label(), shortfall_texts(coverage, shortfall, &names(&directors)))
            }
            Reason::Exemption(exemption) => {
                let noun = if listeners.len() == 1 { "listener" } else { "listeners" };
                let listeners = format!("{noun} {}", names(&listeners));
                (exemption.label(), exemption_texts(exemption, &names(&directors), &listeners))
            }
        };
        let (reason, remedy) = (label.to_owned(), remedy.to_owned());
        Unprotected { reason, is_failure: false, directors, listeners, subject, cause, remedy }
    }
}

const STATEFUL_REMEDY: &str = "switch off connection tracking for the directors' ports (Proxmox: `nf_conntrack_allow_invalid: 1`; \
    OpenStack: stateless security groups; NSX: the exclusion list; EC2: rules that are open to all addresses in both \
    directions); see docs/how-to/interfaces.md#stateful-filters";

/// The subject, the cause and the remedy.
type Texts = (String, String, &'static str);

fn shortfall_texts(coverage: Coverage, shortfall: Shortfall, directors: &str) -> Texts {
    let (extent, peer) = match coverage {
        Coverage::Nothing | Coverage::Domain => ("", "other director"),
        Coverage::Director if shortfall == Shortfall::Copying => ("", "other director"),
        Coverage::Director => (
            "they survive the loss of their director, but not of its failure domain, because ",
            "director in another domain",
        ),
    };
    let (cause, remedy) = match shortfall {
        Shortfall::OldFormat => (
            "the cluster's format is too old".to_owned(),
            "run `holdfast status` on an upgraded director",
        ),
        Shortfall::SoleDirector => (
            "the cluster has only one director".to_owned(),
            "add a director with `holdfast setup --invite` or `holdfast node add NAME`",
        ),
        Shortfall::SoleDomain => (
            "all directors are in that domain".to_owned(),
            "add a director with another `failure-domain`",
        ),
        Shortfall::NoWait => (
            match coverage {
                Coverage::Nothing => "`second-copy` is \"no-wait\"".to_owned(),
                _ => "`second-copy` is \"nearest\"".to_owned(),
            },
            "remove that key from the node file, and restart the daemon",
        ),
        Shortfall::Silent => (
            match coverage {
                Coverage::Nothing => format!(
                    "no {peer} responds, so even replicated sessions may have only one copy"
                ),
                _ => format!("no {peer} responds"),
            },
            "start the directors that are down, or repair the network; firewalls must permit any UDP on the peers' port, not only QUIC",
        ),
        Shortfall::Refused => (
            format!("no {peer} accepts copies"),
            "unless the other directors are stopping, check their load, `max-young-sessions` and `max-sessions`",
        ),
        Shortfall::Copying => (
            format!("no {peer} has confirmed its copies of them since it returned"),
            "wait; if this lasts over a minute, look for a slow link between the directors, or for a group without a leader",
        ),
    };
    let age = if shortfall == Shortfall::Copying { "older" } else { "new" };
    (format!("{age} connections on {directors}"), format!("{extent}{cause}"), remedy)
}

fn exemption_texts(exemption: Exemption, directors: &str, listeners: &str) -> Texts {
    match exemption {
        Exemption::NeverReplicated => (
            format!("connections of {listeners}"),
            "`replicate-after` is \"never\"".to_owned(),
            "set it to a duration, if these connections must survive their director",
        ),
        Exemption::CookiesAlways => (
            format!("unfinished handshakes of {listeners}"),
            "`syn-cookies` is \"always\"".to_owned(),
            "set it to \"auto\"",
        ),
        Exemption::SynFlood => (
            format!("unfinished handshakes of flooded listeners on {directors}"),
            format!("SYNs for {listeners} open no session during the flood"),
            "filter the flood upstream, or wait until it ends",
        ),
        Exemption::Flood => (
            format!("unfinished handshakes and new flows on {directors}"),
            "they are so many that they count as a flood, and do not wait for a second copy"
                .to_owned(),
            "filter the flood upstream; if the clients are real, check that the backends answer, and raise \
             `max-sessions` or add directors",
        ),
        Exemption::CopiesEvicted => (
            format!("unfinished handshakes with copies on {directors}"),
            "the room for half-open copies is full, so the oldest are evicted".to_owned(),
            "filter the flood upstream, or raise `max-young-sessions`",
        ),
        Exemption::StatefulFilter => (
            format!("connections that move to or from {directors}"),
            "a stateful filter on the LAN drops packets whose connection it has not seen from the start".to_owned(),
            STATEFUL_REMEDY,
        ),
        Exemption::StatefulRoute => (
            format!("connections that move to or from {directors}"),
            "the path through a router has a stateful filter, which is harmless only in a router that all traffic passes"
                .to_owned(),
            STATEFUL_REMEDY,
        ),
    }
}
