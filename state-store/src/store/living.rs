//! Carries out the actions of a member's [life](crate::life), and reports their results to it.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use holdfast_schema::cluster::{ControlCommand, ControlOutcome, DirectorId, Refusal, RefusalCode};
use tokio::sync::{mpsc, oneshot};

use super::command::{is_running, new_request};
use super::member::Member;
use super::pair::write_superseded;
use super::watch::upgrade_both;
use super::{Shared, Store};
use crate::codec::wire::{Request, Response};
use crate::error::StoreError;
use crate::history::superseded::Superseded;
use crate::life::{
    Action, CONTACT_TIMEOUT, Event, Facts, Logs, MERGE_TIMEOUT, MergeRequest, PeerLog,
    RESPONSE_TIMEOUT, RETRY_DELAY, Voters,
};
use crate::peer::PeerInfo;
use crate::raft::Input;

/// The time limit for one attempt to commit a command that is repeated without end.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// The file in the data directory from which the packages' scripts learn whether a downgrade is possible.
const OLDEST_RELEASE: &str = "oldest-release";

fn record_oldest_release(path: &std::path::Path, release: &str) {
    if let Err(error) = std::fs::write(path, format!("{release}\n")) {
        tracing::warn!(%error, path = %path.display(), "the package cannot refuse an impossible downgrade");
    }
}

/// An event, and the receiver of the action that answers it.
pub(super) type Submitted = (Event, Option<oneshot::Sender<Action>>);

impl Member {
    /// Passes an event to this member's life, and waits for the answer. There is none if that life ends first.
    pub(super) async fn ask(&self, event: Event) -> Option<Action> {
        let (reply, answer) = oneshot::channel();
        self.events.send((event, Some(reply))).ok()?;
        answer.await.ok()
    }
}

/// Runs until the member stops.
pub(super) async fn run(
    shared: Weak<Shared>,
    member: Weak<Member>,
    mut events: mpsc::UnboundedReceiver<Submitted>,
) -> Option<()> {
    let (store, _) = upgrade_both(&shared, &member)?;
    let (mut states, mut changes) = (store.cluster(), store.changes());
    drop(store);
    let (started, mut event, mut recorded) = (Instant::now(), None, None);
    let (mut under_way, mut take_overs, mut stops) =
        (FuturesUnordered::new(), Vec::new(), Vec::new());
    loop {
        let (store, me) = upgrade_both(&shared, &member)?;
        let release = store.shared.published.view()?.cluster.format.oldest_release();
        if recorded.replace(release) != Some(release) {
            let path = store.shared.config.data_dir.join(OLDEST_RELEASE);
            drop(tokio::task::spawn_blocking(move || record_oldest_release(&path, release)));
        }
        let (actions, deadline) = store.step(&me, started.elapsed(), event.take())?;
        for action in actions {
            let waiting: &mut Vec<oneshot::Sender<Action>> = match action {
                Action::TookOver(_) => &mut take_overs,
                Action::Stopped(_) => &mut stops,
                action => {
                    under_way.extend(store.carry_out(&me, action));
                    continue;
                }
            };
            waiting.drain(..).for_each(|reply| _ = reply.send(action.clone()));
        }
        if me.life.lock().end().is_some() {
            take_overs.clear();
        }
        drop((store, me));
        let due = async {
            tokio::time::sleep_until((started + deadline.unwrap_or_default()).into()).await
        };
        tokio::select! {
            changed = states.changed() => changed.ok()?,
            changed = changes.changed() => changed.ok()?,
            () = due, if deadline.is_some() => {}
            Some(result) = under_way.next() => event = Some(result),
            submitted = events.recv() => {
                let (new, reply) = submitted?;
                if matches!(new, Event::Stop) { &mut stops } else { &mut take_overs }.extend(reply);
                event = Some(new);
            }
        }
    }
}

impl Store {
    fn step(
        &self,
        member: &Member,
        now: Duration,
        event: Option<Event>,
    ) -> Option<(Vec<Action>, Option<Duration>)> {
        let (view, control) = (self.shared.published.view()?, &member.control.states[0]);
        let shards = member.sessions.get().map(|s| s.states.as_slice()).unwrap_or_default();
        // Read these before locking the life, which the transport's threads also lock.
        let ids = view.cluster.control_members().map(|other| other.id);
        let running = Vec::from_iter(ids.filter(|id| is_running(member, *id, None)));
        let facts = Facts {
            now,
            view: &view,
            generation: control.generation(),
            leader: member.control_leader(),
            replica: control.replica(),
            is_caught_up: control.caught_up(),
            is_steady: member.control.handle.is_steady(),
            has_failed: member.failure().is_some(),
            is_running: &|id| running.contains(&id),
            voters: &|| Voters::of(&view, control, shards),
        };
        let mut life = member.life.lock();
        let (before, actions) = (life.state(), life.step(&facts, event));
        if life.state() != before {
            tracing::debug!(state = ?life.state(), "the member's state has changed");
            self.shared.published.notify();
        }
        Some((actions, life.deadline()))
    }

    /// Returns the rest of the work, if the action has a result to wait for.
    fn carry_out(&self, member: &Arc<Member>, action: Action) -> Option<BoxFuture<'static, Event>> {
        let (store, me) = (self.clone(), member.clone());
        match action {
            Action::Propose(command, limit) => {
                return Some(Box::pin(async move {
                    let outcome = store.propose_own(&me, &command, limit).await;
                    Event::Outcome(command, outcome.map_err(|error| error.to_string()))
                }));
            }
            Action::Contact(purpose, other) => {
                return Some(Box::pin(async move {
                    Event::Contacted(purpose, store.responds(&me, other).await)
                }));
            }
            Action::ReadLogs(purpose, peers) => {
                return Some(Box::pin(async move {
                    Event::Logs(purpose, store.read_logs(&me, &peers).await)
                }));
            }
            Action::Probe(known) => {
                return Some(Box::pin(async move {
                    Event::Probed(store.runs_elsewhere((&known).into()).await)
                }));
            }
            Action::Recreate(how) => {
                return Some(Box::pin(async move {
                    let result = store.recreate_control_group(&me, how.rebuild(me.me)).await;
                    Event::Recreated(how, result.map_err(to_refusal))
                }));
            }
            Action::Merge(leader, lost) => {
                return Some(Box::pin(
                    async move { Event::Merged(store.merge(leader, lost).await) },
                ));
            }
            Action::Save(lost) => write_superseded(&self.shared.config.data_dir, &lost),
            Action::Serve(replica) => member.serve(replica),
            Action::Connect(members) => {
                member.reported_members.send_replace(members.iter().map(PeerInfo::from).collect());
            }
            Action::Follow(generation) => _ = member.control.handle.send(Input::Follow(generation)),
            Action::HandOver(with_control) => {
                let drivers = member
                    .sessions
                    .get()
                    .into_iter()
                    .chain(with_control.then_some(&member.control));
                drivers.for_each(|groups| _ = groups.handle.send(Input::HandOver));
            }
            Action::End(end) => member.end(end),
            Action::TookOver(_) | Action::Stopped(_) => {}
        }
        None
    }

    async fn propose_own(
        &self,
        member: &Member,
        command: &ControlCommand,
        limit: Option<Duration>,
    ) -> Result<ControlOutcome, StoreError> {
        let (request, attempt) = (new_request(), limit.unwrap_or(ATTEMPT_TIMEOUT));
        loop {
            match self.control_with_id(request, command.clone(), member.incarnation, attempt).await
            {
                Err(error @ StoreError::Deadline { .. }) if limit.is_none() => {
                    tracing::info!(%error, "the start is not recorded yet");
                }
                outcome => return outcome,
            }
        }
    }

    async fn responds(&self, member: &Member, other: DirectorId) -> bool {
        let contact = async {
            while self.request(member, other, &Request::Applied, CONTACT_TIMEOUT).await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        tokio::time::timeout(CONTACT_TIMEOUT, contact).await.is_ok()
    }

    async fn read_logs(&self, member: &Member, peers: &[DirectorId]) -> Logs {
        let own = member.control_log().await.ok();
        let responses =
            peers.iter().map(|peer| self.request(member, *peer, &Request::Log, RESPONSE_TIMEOUT));
        let peers = join_all(responses).await.into_iter().filter_map(|response| match response {
            Ok(Response::Log { log, incarnation, members }) => {
                Some(PeerLog { log, incarnation, members })
            }
            _ => None,
        });
        Logs { own, peers: peers.collect() }
    }

    async fn merge(&self, leader: DirectorId, lost: Vec<Superseded>) -> bool {
        let (count, request) = (lost.len(), serde_json::to_vec(&MergeRequest::Archive(lost)));
        let error = match self.call(leader, request.unwrap_or_default(), MERGE_TIMEOUT).await {
            Ok(response) if response == b"null" => {
                tracing::warn!(
                    count,
                    "the leader has merged the changes that only this director had"
                );
                return true;
            }
            Ok(response) => String::from_utf8_lossy(&response).into_owned(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(error, "cannot merge the changes that only this director has; retrying");
        false
    }
}

fn to_refusal(error: StoreError) -> Refusal {
    match error {
        StoreError::Refused(refusal) => refusal,
        other => Refusal {
            code: RefusalCode::Precondition,
            message: other.to_string(),
            hint: String::new(),
        },
    }
}
