//! Defines the messages that simulated directors exchange.

use std::sync::Arc;

use holdfast_node_cluster::summary::Summary;
use holdfast_node_traffic::resolver::Request;
use holdfast_node_traffic::syn_cookies::claims::Vote;
use holdfast_node_traffic::syn_cookies::ledger::LedgerCopy;
use holdfast_schema::format::Format;
use holdfast_schema::protection::Datagram;
use holdfast_state_store::codec::datagram::DatagramFrame;
use holdfast_state_store::codec::wire::{Lookups, Register, Registration, Replies, Response};
use holdfast_state_store::codec::{self, Framed};
use holdfast_state_store::liveness::View;
use holdfast_state_store::peer::TrafficClass;
use holdfast_state_store::simulation::{newest_in_image, newest_in_message};
use holdfast_state_store::witness::Answer;

use super::process::SchedulingMessage;
use super::store::StoreMessage;
use crate::plan::Stream;
use crate::plan::upgrade::PREVIOUS;

/// A message from one director to another.
#[derive(Clone, Debug)]
pub enum Message {
    /// Shows that the sender is alive, and reports the peers from which it receives heartbeats.
    Heartbeat {
        /// The sender's incarnation, a number that increases each time the sender starts.
        incarnation: u64,
        /// A sequence number that orders the sender's heartbeats.
        sequence: u64,
        /// The sender's view of its peers' liveness.
        views: Vec<View>,
    },
    /// Commits of new sessions, a probe, or the reply to either.
    Datagram(Datagram),
    /// A resolver's request.
    Request(Request),
    /// The answers to lookups.
    Answers {
        /// Each answer with the ID of its lookup.
        answers: Vec<(u64, Answer)>,
        /// Whether the lookups have arrived in a batch.
        is_batch: bool,
    },
    /// Registers young sessions of the sender with a witness.
    Register(Register),
    /// A witness's reply to a registration.
    Registration(Registration),
    /// A message between the replicated stores of two directors.
    Store(StoreMessage),
    /// The sender's status summary.
    Summary(Arc<Summary>),
    /// A message about session counts or persistence entries.
    Scheduling(SchedulingMessage),
    /// The ID of a claim, its cookie's fingerprint, and the vote.
    Vote(u64, u64, Vote),
    /// Requests a copy of the recipient's ledger of claimed SYN cookies.
    GetLedger,
    /// The reply to `GetLedger`.
    Ledger(LedgerCopy),
}

impl Message {
    /// Whether the message is a probe or its reply. Neither creates further work for its recipient.
    pub fn is_probe(&self) -> bool {
        matches!(self, Message::Datagram(Datagram::Probe(_) | Datagram::ProbeReply { .. }))
    }

    /// Whether the message is delivered independently of earlier messages.
    pub fn is_unordered(&self) -> bool {
        matches!(self, Message::Heartbeat { .. })
    }

    /// Identifies which of the connections between two directors carries the message. Unless a fault is injected, each
    /// connection delivers its messages in order.
    pub fn connection(&self) -> u8 {
        match self {
            Message::Store(StoreMessage::Message(..)) => 1,
            Message::Store(StoreMessage::Snapshot(..)) => 2,
            _ => 0,
        }
    }

    /// The stream that this message shares with other messages, if any. Heartbeats, requests, answers and snapshots use
    /// no shared stream, so they never wait for another message.
    pub fn stream(&self) -> Option<Stream> {
        match self {
            Message::Store(StoreMessage::Message(TrafficClass::Log, _)) => Some(Stream::Log),
            Message::Store(StoreMessage::Message(TrafficClass::Control, _))
            | Message::Request(Request::Lookups(_))
            | Message::Answers { is_batch: true, .. }
            | Message::Register(_)
            | Message::Registration(_)
            | Message::Scheduling(SchedulingMessage::Load(_) | SchedulingMessage::Update(_))
            | Message::Summary(_) => Some(Stream::Control),
            _ => None,
        }
    }

    /// The newest format that the recipient must be able to read.
    pub fn required_format(&self) -> Format {
        match self {
            Message::Register(batch) => Format(batch.layout()),
            Message::Registration(answer) => Format(answer.layout()),
            Message::Store(StoreMessage::Message(_, bytes)) => newest_in_message(bytes),
            Message::Store(StoreMessage::Snapshot(_, header, image)) => {
                newest_in_message(header).max(newest_in_image(image))
            }
            Message::Store(StoreMessage::Command(proposal)) => {
                proposal.command.min_encoding_format()
            }
            // The other messages have not changed since the previous release.
            _ => PREVIOUS,
        }
    }

    /// The encoded size of a store, commit, registration or query message. Returns 0 for all other messages.
    pub fn session_bytes(&self) -> usize {
        match self {
            Message::Store(StoreMessage::Message(_, bytes)) => bytes.len(),
            Message::Store(StoreMessage::Snapshot(_, header, image)) => header.len() + image.len(),
            Message::Register(batch) => batch.clone().into_frame().len(),
            Message::Registration(reply) => codec::encode(reply).len(),
            Message::Datagram(datagram) if !self.is_probe() => {
                codec::encode(&DatagramFrame(datagram.clone())).len()
            }
            Message::Request(Request::Lookups(lookups)) => {
                codec::encode(&Lookups { lookups: lookups.clone() }).len()
            }
            Message::Request(Request::Lookup(lookup)) => {
                codec::encode(&Lookups { lookups: vec![*lookup] }).len()
            }
            Message::Answers { answers, .. } => {
                let reply = |(id, answer): &(u64, Answer)| match answer {
                    Answer::Found(record) => (*id, Response::Found(record.clone())),
                    _ => (*id, Response::No { as_leader: true, as_witness: true }),
                };
                codec::encode(&Replies { replies: answers.iter().map(reply).collect() }).len()
            }
            _ => 0,
        }
    }

    /// The message's name in the trace. `None` if it is not traced.
    pub fn trace_name(&self) -> Option<&'static str> {
        Some(match self {
            Message::Heartbeat { .. }
            | Message::Summary(_)
            | Message::Store(StoreMessage::Message(..)) => {
                return None;
            }
            Message::Register(batch) if batch.records.is_empty() => return None,
            Message::Register(_) => "register",
            Message::Datagram(Datagram::Verdicts(..)) => "verdicts",
            // Probes and repeated commits would displace all other events.
            Message::Datagram(_) => return None,
            Message::Scheduling(message) => match message {
                SchedulingMessage::Load(_) => return None,
                SchedulingMessage::Update(update) if update.bindings.is_empty() => return None,
                SchedulingMessage::Update(_) => "bindings",
                SchedulingMessage::GetPage(..) => "page?",
                SchedulingMessage::Page(..) => "page",
                SchedulingMessage::Granted(_, Some(_)) => "granted",
                SchedulingMessage::Granted(_, None) => "not-granted",
            },
            Message::Registration(_) => "registration",
            Message::Store(StoreMessage::Snapshot(..)) => "snapshot",
            Message::Store(StoreMessage::SnapshotAck(_)) => "snapshot-arrived",
            Message::Store(StoreMessage::Command(_)) => "command",
            Message::Store(StoreMessage::Outcome(..) | StoreMessage::NotLeader(_)) => "outcome",
            Message::Store(StoreMessage::GetLog(_) | StoreMessage::Log(..)) => "log",
            Message::Store(StoreMessage::Merge(..) | StoreMessage::Merged(..)) => "merge",
            Message::Store(StoreMessage::Barrier(..)) => "barrier?",
            Message::Store(StoreMessage::BarrierAt(..)) => "barrier",
            Message::Store(StoreMessage::GetReplicaConfigs) => "forms?",
            Message::Store(StoreMessage::ReplicaConfigs(_)) => "forms",
            Message::Request(Request::Lookups(_) | Request::Lookup(_)) => "ask",
            Message::Request(Request::Cookies(_)) => "cookie?",
            Message::Request(Request::Withdrawal(..)) => "withdrawal",
            Message::Request(Request::Binding(..)) => "claim",
            Message::Answers { answers, .. } => match answers[..] {
                [(_, Answer::Found(_))] => "found",
                [(_, Answer::NotFound { as_leader: true, .. })] => "no-as-leader",
                [(_, Answer::NotFound { as_witness: true, .. })] => "no-as-home",
                [(_, Answer::NotFound { .. })] => "no",
                [(_, Answer::Unknown)] => "dont-know",
                _ => "answers",
            },
            Message::Vote(..) => "vote",
            Message::GetLedger => "ledger?",
            Message::Ledger(_) => "ledger",
        })
    }
}
