//! Builds the sample values for the placement of shards and for subscriptions.

use holdfast_schema::cluster::{DirectorId, Placement, PlacementCommand};
use holdfast_schema::session::SessionChange;

use super::{Samples, name, nth_wrapping, values};
use crate::codec::subscription::{Content, Event, Poll, Position, Reply, Subscriptions};

impl Samples {
    pub(super) fn placement(&self) -> Placement {
        if self.0 < 9 {
            return Placement::default();
        }
        let domains = [(DirectorId(4), "rack".into())].into();
        Placement { version: 1, replicas: vec![vec![DirectorId(2), DirectorId(3)]], domains }
    }

    pub(super) fn placement_commands(&self) -> Vec<(&'static str, PlacementCommand)> {
        each!(self.0, PlacementCommand {
            9 PlacementCommand::Assign { .. } => PlacementCommand::Assign { expected: 1, replicas: Vec::new() },
            9 PlacementCommand::SetDomain { .. } => {
                PlacementCommand::SetDomain { director: DirectorId(2), domain: Some("rack".into()) }
            },
        })
    }

    pub(super) fn subscriptions(&self) -> Subscriptions {
        let (_, SessionChange::Update(update)) = self.changes().remove(1) else { unreachable!() };
        let events = values(each!(self.0, Event {
            9 Event::Created(_) => Event::Created(nth_wrapping(&self.sessions(), 0)),
            9 Event::Updated(_) => Event::Updated(update),
            9 Event::Expired(..) => Event::Expired(self.key(1), self.incarnation(2)),
            9 Event::Refused(..) => Event::Refused(self.key(3), self.incarnation(4)),
            9 Event::Released(..) => Event::Released(self.key(5), self.incarnation(6)),
        }));
        let page = Content::Page { is_first: true, records: self.sessions(), next: 7 };
        let poll = |position| Poll {
            shard: 1,
            generation: 2,
            term: 3,
            replica: Some(4),
            nonce: 5,
            position,
        };
        let reply = |content| Reply {
            shard: 1,
            generation: 2,
            nonce: 3,
            leader: 4,
            term: 5,
            applied: 6,
            sessions: 7,
            conf_state: vec![8],
            content,
        };
        Subscriptions {
            polls: [Position::After(6), Position::Slot(7)].map(poll).into(),
            replies: [Content::Events(events), page].map(reply).into(),
        }
    }
}
