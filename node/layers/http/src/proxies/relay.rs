//! Broadcasts rate-limit usage and `explain` requests to all connected proxies.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use holdfast_schema::proxy::{DirectorMessage, RequestExplanation, RequestQuery};
use tokio::sync::broadcast::{self, error::RecvError};

use super::snapshot::line;

/// The capacity of each queue. A receiver that falls further behind loses the oldest messages.
const QUEUE_LENGTH: usize = 128;
/// The time limit of `Relay::explain`. It includes the wait for a proxy to receive the required configuration.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The queues that carry messages between this director's connections to proxies.
pub struct Relay {
    /// The encoded messages for all proxies. Each message may name one connection to skip.
    pub(super) outgoing: broadcast::Sender<(Option<u64>, Bytes)>,
    pub(super) answers: broadcast::Sender<(u64, Box<RequestExplanation>)>,
}

impl Default for Relay {
    fn default() -> Relay {
        Relay {
            outgoing: broadcast::Sender::new(QUEUE_LENGTH),
            answers: broadcast::Sender::new(QUEUE_LENGTH),
        }
    }
}

impl Relay {
    pub(super) fn send(&self, except: Option<u64>, message: &DirectorMessage) {
        // Ignore the result, because sending fails only if no proxy is connected.
        drop(line(message).map(|line| self.outgoing.send((except, line))));
    }

    /// Asks the proxies to explain a request, and returns the first answer. A proxy answers only if its configuration
    /// is at `revision` or newer.
    pub async fn explain(
        &self,
        front: SocketAddr,
        query: RequestQuery,
        revision: u64,
    ) -> Option<RequestExplanation> {
        let (id, mut answers) = (rand::random(), self.answers.subscribe());
        self.send(None, &DirectorMessage::Explain { id, revision, front, query: Box::new(query) });
        let answer = async {
            loop {
                match answers.recv().await {
                    Ok((answered, explanation)) if answered == id => return Some(*explanation),
                    Err(RecvError::Closed) => return None,
                    _ => {}
                }
            }
        };
        tokio::time::timeout(ANSWER_TIMEOUT, answer).await.ok()?
    }
}
