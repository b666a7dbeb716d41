//! Dispatches the messages and requests that arrive from other directors to the store's handlers.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_schema::cluster::DirectorId;

use super::command::Attempt;
use super::inputs;
use super::member::Member;
use super::{Shared, Store, stale};
use crate::codec;
use crate::codec::compact::CompactRegister;
use crate::codec::subscription::Subscriptions;
use crate::codec::wire::{
    Address, Forward, JoinAsk, Lookups, NodeMessage, RaftBatch, Registration, ReplicaConfig,
    Replies, Request, Response,
};
use crate::life::Event;
use crate::metrics::count;
use crate::peer::Reply;
use crate::permissions::{Privilege, Role};
use crate::raft::Input;
use crate::sealing::Sealing;
use crate::transport::Receiver;

/// How long a leader waits for the outcome of a forwarded command.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

const FORBIDDEN: &str = "the sender's role does not permit this";

/// Receives inbound traffic for the store. The inbox holds only a weak reference, so it does not keep the store alive.
pub struct Inbox {
    shared: Weak<Shared>,
}

impl Inbox {
    pub(super) fn new(shared: Weak<Shared>) -> Inbox {
        Inbox { shared }
    }

    fn store(&self) -> Option<Store> {
        self.shared.upgrade().map(|shared| Store { shared })
    }
}

impl Receiver for Inbox {
    fn message(&self, from: DirectorId, message: Bytes) {
        let Some(store) = self.store() else { return };
        let Some(member) = store.shared.member() else { return };
        if store.handle_message(&member, from, &message).is_err() {
            count(&store.shared.metrics.messages_malformed);
        }
    }

    fn try_message(&self, from: DirectorId, message: &Bytes) -> bool {
        // Raft messages and replies can be handled on this thread, because they are only put into a queue, which never
        // blocks. Registrations and lookups wait only for single operations on the session index.
        let is_quick = codec::is::<RaftBatch>(message)
            || codec::is::<Forward>(message)
            || codec::is::<Subscriptions>(message)
            || codec::is::<Replies>(message)
            || codec::is::<CompactRegister>(message)
            || codec::is::<Lookups>(message);
        if is_quick {
            self.message(from, message.clone());
        }
        is_quick
    }

    fn datagram(&self, from: DirectorId, frame: &[u8], reply: &mut Reply<'_>) {
        if let Some(store) = self.store().filter(|store| store.permits(from, Privilege::Sessions)) {
            store.handle_datagram(from, frame, reply);
        }
    }

    fn steady(&self, steady: bool) {
        if let Some(member) = self.store().and_then(|store| store.shared.member()) {
            member.set_steady(steady);
        }
    }

    fn connected(&self) {
        let Some(store) = self.store() else { return };
        if let Some((member, view)) = store.shared.member().zip(store.shared.published.view()) {
            member.life.lock().note_connection(&view.cluster);
            store.shared.published.notify();
        }
    }

    fn duplicated(&self, cause: String) {
        if let Some(member) = self.store().and_then(|store| store.shared.member()) {
            stale::mark_copy(&member.deps.config.data_dir, &cause);
            member
                .require_restart("this machine has a copy of a running director's data directory");
        }
    }

    fn try_request(&self, from: DirectorId, request: &[u8]) -> Option<Bytes> {
        let Request::Node { body } = codec::decode(request).ok()? else { return None };
        // A forbidden request is counted and refused on the ordinary path.
        let store = self.store().filter(|store| store.role_of(from).may(Privilege::Features))?;
        let body = store.shared.config.on_call.try_call(from, &body)?;
        Some(codec::encode(&Response::Node { body }).into())
    }

    fn request(&self, from: DirectorId, body: Bytes) -> BoxFuture<'static, Bytes> {
        let store = self.store();
        Box::pin(async move {
            let response = match store {
                Some(store) => store.handle_request(from, &body).await,
                None => Response::Failed("the director is stopping".to_owned()),
            };
            Bytes::from(codec::encode(&response))
        })
    }

    fn snapshot(&self, from: DirectorId, header: Bytes, image: Bytes) -> Result<(), String> {
        let store = self.store().ok_or("the director is stopping")?;
        let member = store.shared.member().ok_or("the director is starting")?;
        if !member.life.lock().admits_raft() {
            return Err("the control logs have not been compared yet".to_owned());
        }
        let (group, mut input) = inputs::snapshot(from, &header, image)?;
        if !store.permits(from, Privilege::of_group(group)) {
            return Err(FORBIDDEN.to_owned());
        }
        if group == Address::CONTROL {
            store.open_secrets(&mut input)?;
        }
        let groups = match group {
            Address::CONTROL => Some(&member.control),
            _ => member.sessions.get(),
        };
        let groups = groups.ok_or("the session groups have not started")?;
        if groups.handle.send(input) { Ok(()) } else { Err("the driver is busy".to_owned()) }
    }

    fn removed(&self, by: DirectorId) {
        if let Some(member) = self.store().and_then(|store| store.shared.member()) {
            // The channel is closed only while the member stops.
            let _ = member.events.send((Event::Removed(by), None));
        }
    }

    fn notice(&self, notice: &[u8]) {
        let sender = self.store().and_then(|store| store.verify_notice(notice));
        sender.inspect(|by| self.removed(*by));
    }

    fn former_member(&self, id: DirectorId) {
        self.store().inspect(|store| store.note_former_member(id));
    }

    fn join(&self, request: Bytes) -> BoxFuture<'static, Bytes> {
        let store = self.store();
        Box::pin(async move {
            use crate::codec::wire::JoinAnswer;
            let answer = match (store, codec::decode::<JoinAsk>(&request)) {
                (_, Err(e)) => JoinAnswer::Refused(format!("the join request cannot be read: {e}")),
                (None, _) => JoinAnswer::Again("the director is stopping".to_owned()),
                // Reset the forwarding count `hops`. This request comes directly from a joining director, because
                // members forward join requests over their peer connections instead.
                (Some(store), Ok(join_request)) => {
                    store.serve_join(JoinAsk { hops: 0, ..join_request }).await
                }
            };
            Bytes::from(codec::encode(&answer))
        })
    }
}

impl Store {
    fn role_of(&self, peer: DirectorId) -> Role {
        self.shared.published.view().map_or(Role::TieBreaker, |view| Role::of(&view.cluster, peer))
    }

    /// Enforces the [permissions](crate::permissions). Everything that a member sends passes through this method.
    fn permits(&self, from: DirectorId, privilege: Privilege) -> bool {
        let is_permitted = self.role_of(from).may(privilege);
        if !is_permitted {
            count(&self.shared.metrics.messages_forbidden);
            tracing::debug!(%from, ?privilege, "{FORBIDDEN}");
        }
        is_permitted
    }

    /// Opens the [sealed](crate::sealing) secrets in an input of the control group, if this member has the key.
    fn open_secrets(&self, input: &mut Input) -> Result<(), String> {
        let opener = self.shared.published.view().and_then(|view| Sealing::opener(&view.cluster));
        match (opener, input) {
            (Some(opener), Input::Raft(_, messages)) => opener.messages(messages),
            (Some(opener), Input::Snapshot(.., image)) => opener.image(image),
            _ => Ok(()),
        }
    }

    fn handle_message(
        &self,
        member: &Arc<Member>,
        from: DirectorId,
        message: &[u8],
    ) -> Result<(), codec::CodecError> {
        if codec::kind(message).is_some() && !self.permits(from, Privilege::of_message(message)) {
            return Ok(());
        }
        if let Some(inputs) = inputs::message(from, message)? {
            if !member.life.lock().admits_raft() {
                count(&self.shared.metrics.messages_dropped);
                return Ok(());
            }
            if let Some(mut control) = inputs.control {
                match self.open_secrets(&mut control) {
                    Ok(()) => _ = member.control.handle.send(control),
                    Err(_) => count(&self.shared.metrics.messages_malformed),
                }
            }
            if let (Some(input), Some(sessions)) = (inputs.sessions, member.sessions.get())
                && self.permits(from, Privilege::Sessions)
            {
                sessions.handle.send(input);
            }
        } else if codec::is::<CompactRegister>(message) {
            self.handle_registrations(member, from, codec::decode::<CompactRegister>(message)?.0);
        } else if codec::is::<Registration>(message) {
            self.handle_registration_reply(member, from, &codec::decode(message)?);
        } else if codec::is::<Lookups>(message) {
            self.answer_lookups(member, from, codec::decode(message)?);
        } else if codec::is::<Replies>(message) {
            self.deliver(from, codec::decode(message)?);
        } else {
            let message: NodeMessage = codec::decode(message)?;
            self.shared.config.on_call.message(from, message.body);
        }
        Ok(())
    }

    async fn handle_request(&self, from: DirectorId, body: &[u8]) -> Response {
        let request = match codec::decode::<Request>(body) {
            Ok(request) => request,
            Err(e) => {
                count(&self.shared.metrics.messages_malformed);
                return Response::Failed(e.to_string());
            }
        };
        let Some(member) = self.shared.member() else {
            return Response::Failed("the director is starting".to_owned());
        };
        if !self.permits(from, Privilege::of_request(from, &request)) {
            return Response::Failed(FORBIDDEN.to_owned());
        }
        match request {
            Request::Miss { key, shard } => self.answer_miss(&member, &key, shard).await,
            Request::Control(proposal) => {
                if !member.leads_control() {
                    return Response::NotLeader(member.control_leader());
                }
                match self.propose_control(&member, &proposal, COMMIT_TIMEOUT).await {
                    Attempt::Decided(outcome) => Response::Outcome(outcome),
                    Attempt::NotLeader(leader) => Response::NotLeader(leader),
                    Attempt::Unknown(reason) => Response::Failed(reason),
                }
            }
            Request::Barrier { shards } => {
                Response::Barrier(self.barrier_local(&member, &shards).await)
            }
            Request::Log => {
                let view = self.shared.published.view();
                let members =
                    view.iter().flat_map(|view| view.cluster.control_members()).cloned().collect();
                match member.control_log().await {
                    Ok(log) => Response::Log { log, incarnation: member.incarnation, members },
                    Err(error) => Response::Failed(error.to_string()),
                }
            }
            Request::Applied => Response::Applied(member.applied()),
            Request::Forms => Response::Forms(shard_configs(&member)),
            Request::Join(join_request) => {
                Response::Join(Box::new(self.serve_join(*join_request).await))
            }
            Request::Node { body } => {
                Response::Node { body: self.shared.config.on_call.call(from, body).await }
            }
        }
    }
}

/// Returns the Raft configuration of each local replica of a shard (a Raft group that replicates sessions).
pub(super) fn shard_configs(member: &Member) -> Vec<ReplicaConfig> {
    let states = member.sessions.get().map(|s| s.states.as_slice()).unwrap_or_default();
    states.iter().map(|state| state.replica_config()).collect()
}
