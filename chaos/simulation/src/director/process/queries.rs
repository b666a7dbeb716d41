//! Drives the daemon's resolver, and answers the lookups of other directors.

use holdfast_director::core::{ClaimResult, MissAnswer, MissKind, MissQuery, Resolution};
use holdfast_director::director::WorkerId;
use holdfast_node_cluster::node::NO_DENIAL_MS;
use holdfast_node_traffic::persistence::claims::ClaimRequest;
use holdfast_node_traffic::resolver::{Reply, Request, View};
use holdfast_schema::bucket::ShardId;
use holdfast_schema::cluster::{ClusterState, DirectorId, Member};
use holdfast_schema::session::SessionSink;
use holdfast_state_store::PeerStatus;
use holdfast_state_store::codec::wire::Lookup;
use holdfast_state_store::witness::{Answer, Recipients, bucket_of};

use super::{Effects, Miss, Process};
use crate::director::message::Message;
use crate::plan::Without;

/// The resolver's view of a process: the process itself, and the current time in milliseconds.
pub(super) struct At<'p>(pub &'p Process, pub u64);

impl View for At<'_> {
    fn cluster(&self) -> &ClusterState {
        &self.0.cluster
    }

    fn peers(&self) -> Vec<PeerStatus> {
        let (At(process, now_ms), silent) = (self, self.0.store.liveness.silent(self.1));
        let status = |member: &Member| {
            let heartbeat_age_ms =
                process.store.liveness.last_heartbeat(*now_ms, member.id).map(|last| last.0);
            PeerStatus {
                id: member.id,
                name: String::new(),
                up: !member.down,
                heartbeat_age_ms,
                is_silent: silent.contains(&member.id) || heartbeat_age_ms.is_none(),
                rtt_us: Some(process.round_trip_us),
            }
        };
        process
            .cluster
            .members
            .values()
            .filter(|member| member.id != process.me)
            .map(status)
            .collect()
    }

    fn holders(&self, query: &MissQuery) -> Recipients {
        let (At(process, now_ms), cluster, key) = (self, self.cluster(), &query.key);
        let shard = cluster.shards.shard(bucket_of(cluster, key));
        let (leader, state) = (
            process.store.leader_of(shard),
            process.store.shard_states().get(usize::from(shard.0)),
        );
        let local = query.has_record().then(|| process.table.find(key).session()).flatten();
        let recipients =
            process.young.state().recipients(*now_ms, cluster, key, leader, self.is_stable());
        let mut recipients = recipients
            .unwrap_or_default()
            .with_voters(cluster, || state.map(|s| s.replica_config()).unwrap_or_default())
            .with_forwarders(cluster, local.as_ref());
        recipients.settled |= process.without == Some(Without::Authority);
        recipients
    }

    fn arbiter(
        &self,
        query: &MissQuery,
        is_absent: impl Fn(DirectorId) -> bool,
    ) -> Option<(ClaimRequest, DirectorId)> {
        let (request, arbiter) =
            ClaimRequest::of(query, &self.0.tables, self.cluster(), is_absent)?;
        Some((request, if self.0.without == Some(Without::Arbiter) { self.0.me } else { arbiter }))
    }

    fn is_stable(&self) -> bool {
        self.0.without == Some(Without::Authority) || self.0.stable_for_ms(self.1) >= NO_DENIAL_MS
    }
}

impl Process {
    /// Passes a worker's query to the resolver.
    pub(super) fn submit(&mut self, now_us: u64, worker: usize, query: MissQuery) {
        let omits = self.without == Some(Without::AckInQuery);
        let query = MissQuery { ack: query.ack.filter(|_| !omits), ..query };
        assert!(self.resolver.submit(now_us * 1_000, WorkerId(worker as u16), query));
    }

    /// Performs the resolver's actions until none is due.
    pub(super) fn poll_queries(&mut self, now_us: u64, out: &mut Effects) {
        while self.resolver.wake_ns().is_some_and(|at_ns| at_ns <= now_us * 1_000) {
            let mut resolver = std::mem::take(&mut self.resolver);
            let actions = resolver.poll(now_us * 1_000, &At(self, now_us / 1_000));
            self.resolver = resolver;
            for (to, request) in actions.requests {
                if to == self.me {
                    self.handle_request(now_us, to, request, out)
                } else {
                    out.messages.push((to, Message::Request(request)))
                }
            }
            for (worker, query, result) in actions.results {
                let result = self.note_result(now_us, &query, result, out);
                self.packets.answer(
                    worker.0.into(),
                    &self.tables,
                    now_us * 1_000,
                    &result,
                    |sent| out.sent.push(sent),
                );
            }
        }
        self.take_opened(now_us);
    }

    /// Records a query's result for the simulation's checks, and returns the result. If this run disables queries for
    /// new connections, their results are replaced with `Denied`.
    fn note_result(
        &mut self,
        now_us: u64,
        query: &MissQuery,
        result: Resolution,
        out: &mut Effects,
    ) -> Resolution {
        let cluster = &self.cluster;
        let is_outside =
            !cluster.is_placed_on(cluster.shards.shard(bucket_of(cluster, &query.key)), self.me);
        let is_member_down =
            At(self, now_us / 1_000).is_stable() && cluster.members.values().any(|m| m.down);
        match (&result, query.kind) {
            (_, MissKind::Syn(_) | MissKind::Udp)
                if self.without == Some(Without::PlacementQuery) =>
            {
                return MissAnswer::Denied { id: query.id }.into();
            }
            (Resolution::Claim(_, result), MissKind::Claim(_)) => {
                self.exchanges.claims_failed += u64::from(*result != ClaimResult::Granted);
            }
            (Resolution::Claim(_, result), _) => self.end_cookie_claim(query, *result, out),
            (Resolution::Lookup(answer), kind) => out.misses.push(match answer {
                MissAnswer::Found { .. } if kind.is_placement() => Miss::SynFound,
                MissAnswer::Found { .. } if is_outside => Miss::FoundOutsideShard,
                MissAnswer::Found { .. } => Miss::Found,
                MissAnswer::Denied { .. } => Miss::Denied,
                _ if is_member_down => Miss::MemberDown,
                _ => Miss::Unknown,
            }),
        }
        result
    }

    /// Handles a request from the resolver of this or another director.
    pub(super) fn handle_request(
        &mut self,
        now_us: u64,
        from: DirectorId,
        request: Request,
        out: &mut Effects,
    ) {
        let (lookups, is_batch) = match request {
            Request::Cookies(claims) => {
                return claims.into_iter().for_each(|claim| self.vote(now_us, from, claim, out));
            }
            Request::Withdrawal(id, cookie) => {
                return self.cookies.ledger.withdraw(cookie, (from, id));
            }
            Request::Binding(id, claim) => return self.arbitrate(now_us, from, (id, claim), out),
            Request::Lookups(lookups) => (lookups, true),
            Request::Lookup(lookup) => (vec![Lookup { confirm: true, ..lookup }], false),
        };
        let mut answers = Vec::new();
        for lookup in lookups {
            let answer = self.current_answer(now_us, lookup);
            let needs_quorum = lookup.confirm && matches!(answer, Answer::NotFound { .. });
            if !(needs_quorum && self.store.confirm_leadership(now_us, (from, lookup, is_batch))) {
                answers.push((lookup.id, answer));
            }
        }
        self.send_answers(now_us, (from, is_batch), answers, out);
    }

    fn current_answer(&self, now_us: u64, lookup: Lookup) -> Answer {
        let shard = ShardId(lookup.shard);
        let is_complete =
            self.store.shard_states().get(usize::from(shard.0)).is_some_and(|state| {
                self.store.is_shard_caught_up(shard)
                    && !(state.is_subscriber() && self.cluster.is_placed_on(shard, self.me))
            });
        self.table.tick(now_us / 1_000);
        self.young.state().answer(now_us / 1_000, &self.cluster, &lookup, &*self.table, is_complete)
    }

    fn send_answers(
        &mut self,
        now_us: u64,
        (to, is_batch): (DirectorId, bool),
        answers: Vec<(u64, Answer)>,
        out: &mut Effects,
    ) {
        if to == self.me {
            self.receive_answers(now_us, to, answers);
        } else if !answers.is_empty() {
            out.messages.push((to, Message::Answers { answers, is_batch }));
        }
    }

    pub(super) fn receive_answers(
        &mut self,
        now_us: u64,
        from: DirectorId,
        answers: Vec<(u64, Answer)>,
    ) {
        for (id, answer) in answers {
            self.resolver.receive(now_us * 1_000, from, id, Reply::Lookup(answer));
        }
    }

    /// Answers the lookups that were waiting for a quorum to confirm leadership.
    pub(super) fn answer_confirmed(&mut self, now_us: u64, out: &mut Effects) {
        for ((from, lookup, is_batch), as_leader) in self.store.take_confirmed() {
            // All entries that were committed before the confirmation have now been applied.
            let answer = match self.current_answer(now_us, lookup) {
                Answer::NotFound { as_witness, .. } => Answer::NotFound { as_leader, as_witness },
                known => known,
            };
            self.send_answers(now_us, (from, is_batch), vec![(lookup.id, answer)], out);
        }
    }
}
