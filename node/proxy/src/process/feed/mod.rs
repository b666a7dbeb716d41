//! Tracks the cluster's state. A [`link`] to every director passes messages to the [`view`], which makes the decisions.

mod connection;
mod link;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use connection::{Credentials, Messages, send};
use holdfast_proxy::Handle;
use holdfast_schema::proxy::{DirectorContact, DirectorMessage, ProxyReport};
use link::{Event, Link, Outgoing, RECONNECT_PAUSE};
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
pub use view::{Effect, View};

use super::saved::State;

/// The number of messages that may be queued for the supervisor. Links stop reading while the queue is full.
const QUEUE_LENGTH: usize = 8;

struct Peer {
    contact: DirectorContact,
    /// Whether the link works; `None` before its first event.
    works: Option<bool>,
    task: AbortHandle,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The links to all directors.
pub struct Feed {
    view: View,
    /// The directors, by the IDs of their links.
    peers: BTreeMap<u64, Peer>,
    last_id: u64,
    credentials: Arc<Credentials>,
    server: Handle,
    outgoing: watch::Sender<Outgoing>,
    sender: mpsc::Sender<(u64, Event)>,
    events: mpsc::Receiver<(u64, Event)>,
}

impl Feed {
    /// Creates a feed that connects after the first call of [`Feed::report`].
    pub fn new(credentials: Credentials, state: State, server: Handle) -> Feed {
        let (sender, events) = mpsc::channel(QUEUE_LENGTH);
        Feed {
            view: View::new(state),
            peers: BTreeMap::new(),
            last_id: 0,
            credentials: Arc::new(credentials),
            server,
            outgoing: watch::Sender::default(),
            sender,
            events,
        }
    }

    pub fn view(&self) -> &View {
        &self.view
    }

    /// Whether every director has responded or failed at least once.
    pub fn has_tried_all(&self) -> bool {
        self.peers.values().all(|peer| peer.works.is_some())
    }

    /// Replaces the report that is sent to all directors. If only the load has changed, the update waits for the next
    /// periodic report.
    pub fn report(&mut self, report: ProxyReport) {
        let next = Outgoing { report, source: self.view.source() };
        self.outgoing.send_if_modified(|outgoing| {
            let essentials = |of: &Outgoing| (of.source, of.report.state, of.report.position);
            let urgent = essentials(outgoing) != essentials(&next);
            *outgoing = next;
            urgent
        });
        self.follow_membership();
    }

    fn follow_membership(&mut self) {
        let directors = &self.view.state.directors;
        self.peers.retain(|_, peer| directors.contains(&peer.contact));
        let is_new =
            |contact: &&DirectorContact| self.peers.values().all(|p| p.contact != **contact);
        for contact in directors.iter().filter(is_new).cloned().collect::<Vec<_>>() {
            self.connect(contact, Duration::ZERO, None);
        }
    }

    fn connect(&mut self, contact: DirectorContact, pause: Duration, works: Option<bool>) {
        self.last_id += 1;
        let link = Link {
            id: self.last_id,
            director: contact.clone(),
            credentials: self.credentials.clone(),
            server: self.server.clone(),
            outgoing: self.outgoing.subscribe(),
            events: self.sender.clone(),
        };
        let task = tokio::spawn(link.run(pause)).abort_handle();
        self.peers.insert(self.last_id, Peer { contact, works, task });
    }

    /// Processes the next event of a link. Cancelling the future loses no event.
    pub async fn next(&mut self) -> Effect {
        let (id, event) = self.events.recv().await.expect("the feed holds a sender");
        let Some(peer) = self.peers.get_mut(&id) else { return Effect::None };
        let director = peer.contact.address;
        let result = match &event {
            Event::Message(DirectorMessage::NotEnrolled { .. }) => {
                Err("it does not know this proxy")
            }
            Event::Message(_) => Ok(()),
            Event::Lost(reason) => Err(reason.as_str()),
        };
        // Only the first of successive failures is logged.
        match (peer.works, result) {
            (None | Some(false), Ok(())) => tracing::info!(%director, "connected to a director"),
            (None | Some(true), Err(reason)) => {
                tracing::warn!(%director, reason, "cannot use a director")
            }
            (_, Err(reason)) => tracing::debug!(%director, reason, "cannot use a director"),
            (Some(true), Ok(())) => {}
        }
        peer.works = Some(result.is_ok());
        let Event::Message(message) = event else {
            self.view.lose(director, Instant::now());
            return Effect::None;
        };
        let effect = self.view.receive(director, message, Instant::now());
        if effect == Effect::Reconnect
            && let Some(peer) = self.peers.remove(&id)
        {
            self.connect(peer.contact.clone(), RECONNECT_PAUSE, peer.works);
        }
        effect
    }
}
