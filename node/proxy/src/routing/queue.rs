//! Makes requests wait for a backend that is below its limit, in the order of their arrival.
//!
//! Requests that can use the same backends form a *class*. Each class has its own line, so that the clients of a full
//! backend do not delay those of the others.
//!
//! If a client leaves, its waiting request is removed, unless the client's close is behind a long body that is not
//! buffered. Its request to an HTTP/1 backend keeps its slot until the response begins, because the backend keeps
//! working.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::Scheduler;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::{Group, Lease, Unavailable};
use crate::metrics::GroupMetrics;

/// The backend that a request insists on, and those that it has already tried.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    pub named: Option<BackendId>,
    pub tried: Vec<BackendId>,
}

/// A request's place: the time at which it began to wait, and a serial number.
type Ticket = (Instant, u64);

struct Waiter {
    /// The version of the group that applies if the configuration no longer has the group.
    group: Arc<Group>,
    scheduler: Scheduler,
    hash: u64,
    reply: oneshot::Sender<Result<Lease, Unavailable>>,
}

/// The waiting requests of one group, from all threads. It is kept across configuration changes.
pub(super) struct Queue {
    /// The number of waiters. A request increments it before it reads the backends' counts, and a lease reads it after
    /// it has decremented a count, so at least one of them sees the other.
    length: AtomicUsize,
    lines: Mutex<Lines>,
    metrics: Arc<GroupMetrics>,
}

#[derive(Default)]
struct Lines {
    group: Weak<Group>,
    classes: BTreeMap<Class, BTreeMap<Ticket, Waiter>>,
    serial: u64,
}

/// Removes a request from the queue when it stops waiting.
struct Place<'q> {
    queue: &'q Queue,
    class: Class,
    ticket: Ticket,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.queue.remove(&mut self.queue.lines.lock(), &self.class, self.ticket);
    }
}

impl Queue {
    pub fn new(metrics: Arc<GroupMetrics>) -> Queue {
        Queue { length: AtomicUsize::new(0), lines: Mutex::default(), metrics }
    }

    pub fn is_empty(&self) -> bool {
        self.length.load(SeqCst) == 0
    }

    /// Makes the waiting requests use this version of the group.
    pub fn follow(&self, group: &Arc<Group>) {
        self.lines.lock().group = Arc::downgrade(group);
        self.dispatch();
    }

    /// Waits for a backend until `deadline`. `since` determines the request's place.
    pub async fn wait(
        &self,
        group: &Arc<Group>,
        (class, scheduler, hash): (Class, Scheduler, u64),
        (since, deadline): (Instant, Instant),
    ) -> Result<Lease, Unavailable> {
        let (reply, mut answer) = oneshot::channel();
        let place = {
            let mut lines = self.lines.lock();
            lines.serial += 1;
            let (ticket, waiter) =
                ((since, lines.serial), Waiter { group: group.clone(), scheduler, hash, reply });
            lines.classes.entry(class.clone()).or_default().insert(ticket, waiter);
            self.length.fetch_add(1, SeqCst);
            Place { queue: self, class, ticket }
        };
        self.dispatch();
        if let Ok(result) = answer.try_recv() {
            return result;
        }
        if self.length.load(SeqCst) > group.max_queued {
            return Err(Unavailable::QueueFull);
        }
        if deadline <= since {
            return Err(Unavailable::Busy);
        }
        let _waiting = self.metrics.waiting();
        let result = timeout_at(deadline, &mut answer).await;
        drop(place);
        result.ok().and_then(Result::ok).unwrap_or(Err(Unavailable::QueueTimeout))
    }

    /// Gives the backends that have room to the requests that have waited longest.
    pub fn dispatch(&self) {
        let mut replies = Vec::new();
        let mut lines = self.lines.lock();
        let current = lines.group.upgrade();
        let head = |class: &Class, line: &BTreeMap<Ticket, Waiter>| {
            Some((*line.first_key_value()?.0, class.clone()))
        };
        let mut heads: BTreeMap<Ticket, Class> =
            lines.classes.iter().filter_map(|(class, line)| head(class, line)).collect();
        while let Some((ticket, class)) = heads.pop_first() {
            let Waiter { group, scheduler, hash, .. } = &lines.classes[&class][&ticket];
            let result = current.as_ref().unwrap_or(group).take(
                class.named,
                &class.tried,
                *scheduler,
                *hash,
            );
            if !matches!(result, Err(Unavailable::Busy)) {
                replies.extend(
                    self.remove(&mut lines, &class, ticket).map(|waiter| (waiter.reply, result)),
                );
                heads.extend(lines.classes.get(&class).and_then(|line| head(&class, line)));
            }
        }
        // A lease that finds no receiver is dropped, which takes the lock again.
        drop(lines);
        for (reply, result) in replies {
            drop(reply.send(result));
        }
    }

    fn remove(&self, lines: &mut Lines, class: &Class, ticket: Ticket) -> Option<Waiter> {
        let line = lines.classes.get_mut(class)?;
        let waiter = line.remove(&ticket)?;
        if line.is_empty() {
            lines.classes.remove(class);
        }
        self.length.fetch_sub(1, SeqCst);
        Some(waiter)
    }
}
