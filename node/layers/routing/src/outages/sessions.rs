//! Finds BGP and BFD sessions that stay down. A round is one run of the outage checks, which happens once a second.
//! This module does no I/O.

use std::collections::BTreeMap;

use holdfast_admin::FindingKind;
use holdfast_node_os::bird::{BirdError, Exported};

use super::report::Fault;

/// A session is reported once it has been down for this many rounds. Sessions need a few seconds to come up after BIRD
/// starts.
const MIN_DOWN_ROUNDS: u32 = 6;

/// The sessions that are down, by name.
#[derive(Debug, Default)]
pub struct Sessions(BTreeMap<String, Down>);

#[derive(Debug)]
struct Down {
    rounds: u32,
    finding: Fault,
    /// Whether the finding quotes a BGP protocol error. Such a finding is kept even if later connection attempts fail
    /// with less informative socket errors.
    specific: bool,
}

impl Sessions {
    /// Records the state that BIRD reports in this round.
    pub fn record(&mut self, bird: &Result<Exported, BirdError>) {
        let mut before = std::mem::take(&mut self.0);
        for (name, finding, specific) in down(bird) {
            let current = Down { rounds: 0, finding, specific };
            let (rounds, kept) = match before.remove(&name) {
                Some(earlier) if earlier.specific && !specific => (earlier.rounds, earlier),
                Some(earlier) => (earlier.rounds, current),
                None => (0, current),
            };
            self.0.insert(name, Down { rounds: rounds.saturating_add(1), ..kept });
        }
    }

    /// Returns a finding for each session that has been down for long enough to be reported.
    pub fn findings(&self) -> Vec<Fault> {
        self.0
            .values()
            .filter(|down| down.rounds >= MIN_DOWN_ROUNDS)
            .map(|d| d.finding.clone())
            .collect()
    }
}

fn down(bird: &Result<Exported, BirdError>) -> Vec<(String, Fault, bool)> {
    let bird = match bird {
        Ok(bird) => bird,
        Err(error) => {
            let message = format!("the state of BGP is unknown: {error}");
            let remedy = "start BIRD, or correct `bird-socket` in the node file";
            return vec![(String::new(), Fault::new(FindingKind::BgpDown, message, remedy), false)];
        }
    };
    let bgp = bird.down.iter().map(|session| {
        let (name, info) = (&session.name, &session.info);
        let finding = Fault::new(
            FindingKind::BgpDown,
            format!("BGP session {name} is down: BIRD reports {info:?}"),
            format!(
                "compare addresses, AS numbers and passwords in bird.conf and on the router, and allow TCP port 179; \
                 `birdc show protocols all {name}` has the details"
            ),
        );
        (format!("bgp {name}"), finding, info.contains("Received:") || info.contains("BGP Error:"))
    });
    // Skip a BFD session if the BGP session to the same router is down, because BFD then goes down as a consequence.
    let bfd = bird.bfd.iter().filter(|session| {
        !session.is_up() && bird.down.iter().all(|bgp| bgp.neighbor != Some(session.neighbor))
    });
    let bfd = bfd.map(|session| {
        let (neighbor, state) = (session.neighbor, &session.state);
        let finding = Fault::new(
            FindingKind::BfdDown,
            format!(
                "BFD to {neighbor} is configured but not up (BIRD reports {state:?}): if the director fails, the \
                 router keeps its routes until the BGP hold time expires"
            ),
            "enable BFD for this neighbor on the router and allow UDP port 3784 (4784 for multihop); some routers also require a source \
             port of 49152 or above (`net.ipv4.ip_local_port_range` on the director)",
        );
        (format!("bfd {neighbor}"), finding, false)
    });
    bgp.chain(bfd).collect()
}

#[cfg(test)]
mod tests {
    use holdfast_node_os::bird::view::{BfdSession, DownSession};

    use super::*;

    fn bird(bgp_error: Option<&str>, bfd: &str) -> Result<Exported, BirdError> {
        let neighbor = "192.0.2.1".parse().unwrap();
        let down = bgp_error.map(|info| DownSession {
            name: "r1".to_owned(),
            neighbor: Some(neighbor),
            info: info.to_owned(),
        });
        let bfd = vec![BfdSession { neighbor, interface: "eth0".into(), state: bfd.to_owned() }];
        Ok(Exported { down: Vec::from_iter(down), bfd, ..Exported::default() })
    }

    #[test]
    fn persistent_bgp_error_is_reported_with_escaped_text() {
        let mut sessions = Sessions::default();
        sessions.record(&bird(Some("Idle Received: Bad\u{1b}[2J peer AS"), "Down"));
        for _ in 1..MIN_DOWN_ROUNDS {
            assert_eq!(sessions.findings(), []);
            sessions.record(&bird(Some("Active Socket: Connection reset by peer"), "Down"));
        }
        let [finding] = &sessions.findings()[..] else { panic!("{sessions:?}") };
        let expected =
            r#"BGP session r1 is down: BIRD reports "Idle Received: Bad\u{1b}[2J peer AS""#;
        assert_eq!(finding.message, expected);
        sessions.record(&bird(None, "Init"));
        assert_eq!(sessions.findings(), [], "BFD gets time to come up after BGP is established");
        (1..MIN_DOWN_ROUNDS).for_each(|_| sessions.record(&bird(None, "Down")));
        assert_eq!(sessions.findings()[0].kind, FindingKind::BfdDown);
        sessions.record(&bird(None, "Up"));
        assert_eq!(sessions.findings(), []);
    }
}
