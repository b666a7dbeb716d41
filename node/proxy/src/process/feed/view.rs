//! Decides which director is the source of the configuration, and which messages to accept. No I/O and no clock.
//!
//! A proxy switches to another director if its source disconnects, lags or is silent for a second. It never returns to
//! an older configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use holdfast_schema::proxy::{DirectorMessage, DrainOrder, Heartbeat, Position, Siblings};

use crate::process::saved::State;

/// The proxy switches to another director if its source (the director that sends the configuration) lags for this long.
/// Even an up-to-date source can appear to lag briefly, because the directors send heartbeats at different times.
const LAG_LIMIT: Duration = Duration::from_millis(400);

/// The consequence of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    None,
    /// The list of directors or its version (`enrolled_at`) has changed. The configuration has not.
    Membership,
    /// The state has a new configuration.
    Config,
    /// A configuration was ignored. Reconnect, because the director would not resend it on the same connection.
    Reconnect,
    /// The cluster has removed the proxy.
    Removed,
}

/// The proxy's view of the cluster.
pub struct View {
    pub state: State,
    /// The last heartbeat of each director that responds.
    heartbeats: BTreeMap<SocketAddr, Heartbeat>,
    source: Option<SocketAddr>,
    lagging_since: Option<Instant>,
    drain: Option<DrainOrder>,
}

impl View {
    pub fn new(state: State) -> View {
        View { state, heartbeats: BTreeMap::new(), source: None, lagging_since: None, drain: None }
    }

    pub fn source(&self) -> Option<SocketAddr> {
        self.source
    }

    pub fn drain(&self) -> Option<DrainOrder> {
        self.drain
    }

    /// The load of the proxy's other processes, as a responding director sees it.
    pub fn siblings(&self) -> Siblings {
        let reported = self.heartbeats.values().map(|heartbeat| &heartbeat.siblings);
        reported.max_by_key(|siblings| siblings.connections).cloned().unwrap_or_default()
    }

    /// The number of directors that respond.
    pub fn responding(&self) -> usize {
        self.heartbeats.len()
    }

    /// The position of the configuration in force.
    pub fn position(&self) -> Position {
        self.state.config.as_ref().map(|(position, _)| *position).unwrap_or_default()
    }

    pub fn receive(&mut self, from: SocketAddr, message: DirectorMessage, now: Instant) -> Effect {
        let effect = match message {
            DirectorMessage::Heartbeat(heartbeat) => self.heartbeat(from, heartbeat),
            DirectorMessage::Config { position, config } => {
                // Accept a configuration only from the current source. `position` alone cannot show that a former
                // source's message is stale, because health changes do not advance it.
                if self.source == Some(from) && position >= self.position() {
                    self.state.config = Some((position, *config));
                    self.state.enrolled_at = self.state.enrolled_at.max(position);
                    Effect::Config
                } else {
                    self.heartbeats.remove(&from);
                    Effect::Reconnect
                }
            }
            DirectorMessage::NotEnrolled { position } if position > self.state.enrolled_at => {
                Effect::Removed
            }
            _ => Effect::None,
        };
        self.decide(now);
        effect
    }

    pub fn lose(&mut self, director: SocketAddr, now: Instant) {
        self.heartbeats.remove(&director);
        self.decide(now);
    }

    fn heartbeat(&mut self, from: SocketAddr, heartbeat: Heartbeat) -> Effect {
        let State { enrolled_at, directors, .. } = &mut self.state;
        let changed = heartbeat.position >= *enrolled_at
            && !heartbeat.directors.is_empty()
            && (heartbeat.position > *enrolled_at || heartbeat.directors != *directors);
        if changed {
            *enrolled_at = heartbeat.position;
            directors.clone_from(&heartbeat.directors);
        }
        self.heartbeats.insert(from, heartbeat);
        self.heartbeats
            .retain(|address, _| directors.iter().any(|known| known.address == *address));
        if changed { Effect::Membership } else { Effect::None }
    }

    fn decide(&mut self, now: Instant) {
        let heartbeats: Vec<_> = self.heartbeats.values().collect();
        if heartbeats.iter().any(|heartbeat| heartbeat.position >= self.state.enrolled_at) {
            self.drain = DrainOrder::agreed(&heartbeats, self.drain);
        }

        let rank = |address: &SocketAddr| {
            let heartbeat = self.heartbeats.get(address).filter(|beat| beat.has_config)?;
            // The source's configuration may arrive before its heartbeat of the same position.
            let usable = heartbeat.position >= self.position() || self.source == Some(*address);
            usable.then_some((heartbeat.has_leader, heartbeat.position))
        };
        let ranked = self.heartbeats.keys().filter_map(|address| Some((rank(address)?, *address)));
        let best = ranked.max();
        let current = self.source.as_ref().and_then(rank);
        if current >= best.map(|(rank, _)| rank) && current.is_some() {
            self.lagging_since = None;
        } else if current.is_none() || now - *self.lagging_since.get_or_insert(now) >= LAG_LIMIT {
            (self.source, self.lagging_since) = (best.map(|(_, address)| address), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_schema::proxy::{DirectorContact, ProxyConfig};

    use super::*;

    fn address(director: u8) -> SocketAddr {
        ([192, 0, 2, director], 7400).into()
    }

    fn at(changes: u64) -> Position {
        Position { generation: 1, changes }
    }

    fn contacts(directors: &[u8]) -> Vec<DirectorContact> {
        let contact = |n: &u8| DirectorContact { address: address(*n), key_fingerprint: [*n; 32] };
        directors.iter().map(contact).collect()
    }

    fn beat(changes: u64) -> Heartbeat {
        let directors = contacts(&[1, 2, 3]);
        Heartbeat {
            siblings: Default::default(),
            position: at(changes),
            has_leader: true,
            has_config: true,
            directors,
            drain: None,
        }
    }

    /// A view with a configuration of position 10, whose source is director 1.
    struct Case {
        view: View,
        now: Instant,
    }

    impl Case {
        fn new() -> Case {
            let config = Some((at(10), ProxyConfig::default()));
            let state = State { enrolled_at: at(10), directors: contacts(&[1, 2, 3]), config };
            let mut case = Case { view: View::new(state), now: Instant::now() };
            case.beat(1, beat(10));
            assert_eq!(case.view.source(), Some(address(1)));
            case
        }

        fn beat(&mut self, from: u8, heartbeat: Heartbeat) -> Effect {
            self.view.receive(address(from), DirectorMessage::Heartbeat(heartbeat), self.now)
        }

        fn config(&mut self, from: u8, changes: u64) -> Effect {
            let message = DirectorMessage::Config { position: at(changes), config: Box::default() };
            self.view.receive(address(from), message, self.now)
        }
    }

    #[test]
    fn source_is_replaced_only_after_lasting_lag() {
        for (source, other) in
            [(beat(10), beat(11)), (Heartbeat { has_leader: false, ..beat(10) }, beat(10))]
        {
            let mut case = Case::new();
            case.beat(1, source);
            case.beat(2, other.clone());
            assert_eq!(case.view.source(), Some(address(1)));
            case.now += LAG_LIMIT;
            case.beat(2, other);
            assert_eq!(case.view.source(), Some(address(2)));
        }
    }

    #[test]
    fn source_that_catches_up_is_kept() {
        let mut case = Case::new();
        for changes in 11..20 {
            case.beat(2, beat(changes));
            assert_eq!(case.config(1, changes), Effect::Config);
            case.now += LAG_LIMIT / 2;
            case.beat(1, beat(changes));
        }
        assert_eq!(case.view.source(), Some(address(1)));
    }

    #[test]
    fn lagging_director_never_becomes_the_source() {
        let mut case = Case::new();
        case.beat(2, beat(9));
        case.beat(3, Heartbeat { has_config: false, ..beat(10) });
        case.view.lose(address(1), case.now);
        assert_eq!(case.view.source(), None);
        case.beat(2, beat(10));
        assert_eq!(case.view.source(), Some(address(2)));
    }

    #[test]
    fn older_and_unrequested_configurations_are_ignored() {
        let mut case = Case::new();
        assert_eq!(case.config(1, 10), Effect::Config);
        assert_eq!(case.config(2, 10), Effect::Reconnect);
        assert_eq!(case.config(1, 9), Effect::Reconnect);
        assert_eq!((case.view.position(), case.view.source()), (at(10), None));
    }

    #[test]
    fn lagging_director_changes_neither_members_nor_drain() {
        let mut case = Case::new();
        let drain = Some(DrainOrder { timeout_ms: 1 });
        let directors = contacts(&[1, 2]);
        assert_eq!(case.beat(1, Heartbeat { drain, directors, ..beat(11) }), Effect::Membership);
        case.view.lose(address(1), case.now);
        assert_eq!(case.beat(2, beat(10)), Effect::None);
        assert_eq!((case.view.drain(), &case.view.state.directors), (drain, &contacts(&[1, 2])));
    }

    #[test]
    fn only_a_later_position_proves_removal() {
        let mut case = Case::new();
        for (changes, effect) in [(9, Effect::None), (10, Effect::None), (11, Effect::Removed)] {
            let message = DirectorMessage::NotEnrolled { position: at(changes) };
            assert_eq!(case.view.receive(address(2), message, case.now), effect);
        }
    }
}
