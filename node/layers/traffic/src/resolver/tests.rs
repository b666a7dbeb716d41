//! Drives director 1's resolver against peers with scripted replies.

use ClaimResult::{Granted, Refused, Undecided};
use Vote::{Contested, First, FirstSinceStart, Spent};
use holdfast_director::core::MissKind::{self, DnatReply, Fragment, Reset, Syn, Tcp, Udp};
use holdfast_director::syn_cookie::Cookie;
use holdfast_node_fixture as fixture;
use holdfast_schema::cluster::{BackendId, ListenerId, MemberState};
use holdfast_schema::flow::{FlowKey, Protocol};
use holdfast_schema::session::{
    DirectionState, ForwardingMode, Incarnation, SessionFlags, SessionRecord,
};

use super::*;

const MS: u64 = 1_000_000;
const ABSENT: Reply = Reply::Lookup(Answer::NotFound { as_leader: true, as_witness: true });
const UNSURE: Reply = Reply::Lookup(Answer::Unknown);
const DENIED: Resolution = Resolution::Lookup(MissAnswer::Denied { id: 0 });
const UNKNOWN: Resolution = Resolution::Lookup(MissAnswer::Unknown { id: 0 });
const UNANSWERED: Resolution = Resolution::Lookup(MissAnswer::Unanswered { id: 0 });

/// The delay of a director that does not reply.
const NEVER: u64 = 60_000;

/// A cluster whose witnesses are directors 1 to 3, and whose leader is director 2.
struct Site {
    cluster: ClusterState,
    holders: Recipients,
    /// Each director's delay in milliseconds, and its reply.
    replies: Vec<(u64, Reply)>,
    path_ms: u64,
    silent: Vec<u32>,
    silent_ms: u64,
    is_stable: bool,
    /// The requests of the last run, each with its time and its recipient.
    sent: Vec<(u64, u32, Request)>,
}

impl View for Site {
    fn cluster(&self) -> &ClusterState {
        &self.cluster
    }

    fn peers(&self) -> Vec<PeerStatus> {
        let status = |id: &DirectorId| PeerStatus {
            id: *id,
            name: String::new(),
            up: true,
            heartbeat_age_ms: Some(if self.silent.contains(&id.0) { self.silent_ms } else { 0 }),
            is_silent: self.silent.contains(&id.0),
            rtt_us: Some(self.path_ms * 1_000),
        };
        self.cluster.members.keys().skip(1).map(status).collect()
    }

    fn holders(&self, _: &MissQuery) -> Recipients {
        self.holders.clone()
    }

    fn arbiter(
        &self,
        query: &MissQuery,
        is_absent: impl Fn(DirectorId) -> bool,
    ) -> Option<(ClaimRequest, DirectorId)> {
        Some((
            ClaimRequest {
                listener: ListenerId(1),
                client: query.key.src.to_ip(),
                backend: BackendId(1),
            },
            [2, 1].map(DirectorId).into_iter().find(|id| !is_absent(*id))?,
        ))
    }

    fn is_stable(&self) -> bool {
        self.is_stable
    }
}

fn site<const N: usize>(replies: [(u64, Reply); N]) -> Site {
    let members = (1..=N as u32).map(|id| (DirectorId(id), fixture::member(id, false))).collect();
    let (witnesses, leader) = ([1, 2, 3].map(DirectorId).into(), Some(DirectorId(2)));
    Site {
        cluster: ClusterState {
            members,
            format: holdfast_schema::format::Format::NEWEST,
            ..fixture::cluster()
        },
        holders: Recipients { witnesses, leader, settled: true, ..Recipients::default() },
        replies: replies.into(),
        path_ms: 0,
        silent: Vec::new(),
        silent_ms: 0,
        is_stable: true,
        sent: Vec::new(),
    }
}

impl Site {
    /// Submits queries at these times, and returns the results with their times.
    fn run_all(&mut self, queries: &[(u64, MissQuery)]) -> Vec<(u64, Resolution)> {
        let (mut resolver, mut in_flight, mut results) =
            (Resolver::new(DirectorId(1), 1), Vec::new(), Vec::new());
        self.sent.clear();
        for ms in 0..6_000 {
            let now_ns = (100_000 + ms) * MS;
            queries
                .iter()
                .filter(|query| query.0 == ms)
                .for_each(|q| assert!(resolver.submit(now_ns, WorkerId(0), q.1)));
            loop {
                for (_, from, id, reply) in
                    in_flight.extract_if(.., |reply: &mut (u64, _, _, _)| reply.0 == ms)
                {
                    resolver.receive(now_ns, from, id, reply);
                }
                if resolver.wake_ns().is_none_or(|at_ns| at_ns > now_ns) {
                    break;
                }
                let actions = resolver.poll(now_ns, self);
                results.extend(actions.results.into_iter().map(|(.., result)| (ms, result)));
                for (to, request) in actions.requests {
                    let (delay_ms, reply) = &self.replies[to.0 as usize - 1];
                    let ids = match &request {
                        Request::Lookups(lookups) => {
                            lookups.iter().map(|lookup| lookup.id).collect()
                        }
                        Request::Cookies(claims) => claims.iter().map(|claim| claim.0).collect(),
                        Request::Withdrawal(..) => Vec::new(),
                        Request::Lookup(wire::Lookup { id, .. }) | Request::Binding(id, _) => {
                            vec![*id]
                        }
                    };
                    in_flight
                        .extend(ids.into_iter().map(|id| (ms + delay_ms, to, id, reply.clone())));
                    self.sent.push((ms, to.0, request));
                }
            }
        }
        assert_eq!((resolver.unresolved(), resolver.wake_ns()), (0, None));
        results
    }

    fn run(&mut self, query: MissQuery) -> Vec<(u64, Resolution)> {
        self.run_all(&[(0, query)])
    }

    /// The times and sizes of the batches for director 2.
    fn batches(&self) -> Vec<(u64, usize)> {
        let batch = |sent: &(u64, u32, Request)| match sent {
            (ms, 2, Request::Lookups(lookups)) => Some((*ms, lookups.len())),
            (ms, 2, Request::Cookies(claims)) => Some((*ms, claims.len())),
            _ => None,
        };
        self.sent.iter().filter_map(batch).collect()
    }

    fn with_down(mut self, id: u32) -> Site {
        let member = self.cluster.members.get_mut(&DirectorId(id)).unwrap();
        (member.down, member.state) = (true, MemberState::Active);
        self
    }

    fn claim(&mut self) -> (u64, ClaimResult) {
        match self.run(query(MissKind::Cookie(Cookie::new(7))))[..] {
            [(ms, Resolution::Claim(_, result))] => (ms, result),
            ref other => panic!("{other:?}"),
        }
    }
}

fn query(kind: MissKind) -> MissQuery {
    MissQuery::new(
        FlowKey::new(Protocol::Tcp, ([192, 0, 2, 1], 1).into(), ([203, 0, 113, 10], 80).into()),
        kind,
    )
}

/// Returns a query that revalidates the record `session(1)`.
fn revalidation(kind: MissKind) -> MissQuery {
    MissQuery { known: Some(session(1).incarnation), ..query(kind) }
}

/// The `n`-th connection from one port.
fn session(n: u32) -> SessionRecord {
    let (key, seen) = (query(Tcp).key, DirectionState { age_ms: 5, seq: n, ack: 1 });
    SessionRecord {
        key,
        reply: key.reversed(),
        incarnation: Incarnation { stamp: n.into(), isn: n, creator: DirectorId(n), counter: 0 },
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        owner: DirectorId(2),
        generation: 0,
        flags: SessionFlags::ESTABLISHED,
        idle_timeout_ms: 60_000,
        created_age_ms: 5,
        client: seen,
        backend_seen: seen,
        isn_delta: 0,
        cookie_options: 0,
    }
}

fn has(record: SessionRecord) -> Reply {
    Reply::Lookup(Answer::Found(record.into()))
}

fn found(record: SessionRecord) -> Resolution {
    MissAnswer::Found { id: 0, record }.into()
}

#[test]
fn later_session_is_found_at_any_round_trip() {
    for path_ms in [1, 10, 30, 100] {
        let mut site = Site {
            path_ms,
            ..site([(0, ABSENT), (0, has(session(1))), (2 * path_ms, has(session(2)))])
        };
        assert_eq!(site.run(revalidation(Tcp)), [(2 * path_ms, found(session(2)))]);
        assert_eq!(site.sent.len(), 3, "nothing is repeated");
    }
}

#[test]
fn late_answer_is_used_and_extends_the_next_deadline() {
    let mut site = site([(0, has(session(1))), (0, ABSENT), (40, has(session(2)))]);
    let results = site.run_all(&[0, 100, 3_000].map(|ms| (ms, revalidation(Tcp))));
    let later = |ms| (ms, found(session(2)));
    assert_eq!(
        results,
        [(15, UNANSWERED), later(40), later(140), (3_015, UNANSWERED), later(3_040)]
    );
}

#[test]
fn record_ends_the_wait_after_a_second_copy_or_a_timeout() {
    for (second, ms) in [(has(session(1)), 1), (ABSENT, 5)] {
        assert_eq!(
            site([(0, has(session(1))), (1, second), (NEVER, ABSENT)]).run(query(Tcp)),
            [(ms, found(session(1)))]
        );
    }
}

#[test]
fn records_of_one_session_are_merged() {
    let recent = DirectionState { age_ms: 1, seq: 9, ack: 9 };
    let (up, down) = (
        SessionRecord { client: recent, ..session(1) },
        SessionRecord { backend_seen: recent, ..session(1) },
    );
    let both = SessionRecord { client: recent, ..down.clone() };
    assert_eq!(
        site([(0, ABSENT), (1, has(up)), (2, has(down))]).run(revalidation(Tcp)),
        [(2, found(both))]
    );
}

#[test]
fn peer_is_awaited_until_its_heartbeat_is_overdue() {
    for (silent, ms) in [(vec![], 250), (vec![2], 5)] {
        let mut site = Site { silent, ..site([(0, ABSENT), (NEVER, ABSENT), (0, ABSENT)]) };
        assert_eq!(site.run(query(Udp)), [(ms, UNANSWERED)]);
        assert_eq!(
            site.run(query(MissKind::Claim(BackendId(1)))),
            [(ms, Resolution::Claim(0, Undecided))]
        );
    }
}

#[test]
fn only_new_flows_accept_a_denial_without_authority() {
    fn absent(as_leader: bool, as_witness: bool) -> Reply {
        Reply::Lookup(Answer::NotFound { as_leader, as_witness })
    }
    let results = |change: fn(&mut Site)| {
        let mut site = site([(0, ABSENT), (0, ABSENT), (0, absent(false, true))]);
        change(&mut site);
        [Tcp, Udp].map(|kind| site.run(query(kind)).remove(0).1)
    };
    assert_eq!(results(|_| ()), [DENIED, DENIED]);
    assert_eq!(results(|site| site.is_stable = false), [UNKNOWN, DENIED]);
    assert_eq!(results(|site| site.holders.settled = false), [UNKNOWN, DENIED]);
    assert_eq!(results(|site| site.holders.leader = None), [UNKNOWN, DENIED]);
    assert_eq!(results(|site| site.replies[1].1 = absent(false, true)), [UNKNOWN, DENIED]);
    assert_eq!(results(|site| site.replies[2].1 = absent(true, false)), [UNKNOWN, DENIED]);
    assert_eq!(results(|site| site.replies[2].1 = UNSURE), [UNKNOWN, UNKNOWN]);
    assert_eq!(results(|site| site.holders = Recipients::default()), [UNKNOWN, UNKNOWN]);
}

#[test]
fn syn_is_not_denied_while_a_serving_director_is_down() {
    let mut site = site([const { (0, ABSENT) }; 4]).with_down(4);
    assert_eq!([Syn(1), Udp].map(|kind| site.run(query(kind))), [[(0, UNKNOWN)], [(0, DENIED)]]);
    site.cluster.members.get_mut(&DirectorId(4)).unwrap().state = MemberState::Drained;
    assert_eq!(site.run(query(Syn(1))), [(0, DENIED)]);
}

/// Invariant: A live connection is never reset because a director lacks its session, unless that session stays
/// unreachable. Also checked by `session_is_unreachable_only_in_a_lasting_failure`,
/// `packet_from_active_endpoint_is_forwarded_and_cancels_expiry`,
/// `ack_before_first_probe_is_forwarded_and_cancels_expiry`,
/// `expiring_session_found_by_query_is_handled_like_a_local_one`,
/// `silence_proves_nothing_while_a_member_is_down_or_the_quorum_is_lost`, `inconclusive_answer_never_causes_a_reset`,
/// `single_denial_causes_no_reset`, `query_finds_session_on_any_director_and_denial_needs_all_answers`,
/// `witness_denies_only_when_fully_synced` and `synced_witness_has_every_open_session`.
#[test]
fn reset_needs_the_answer_of_every_director() {
    let mut site = site([(0, ABSENT), (0, ABSENT), (0, ABSENT), (90, has(session(1)))]);
    assert_eq!(
        [Tcp, Reset].map(|kind| site.run(query(kind))),
        [[(0, DENIED)], [(90, found(session(1)))]]
    );
}

#[test]
fn fetch_waits_for_a_replica() {
    let fetch = |replies| {
        let mut site = site(replies);
        (site.holders.replicas, site.holders.others) =
            (vec![DirectorId(3), DirectorId(4)], vec![DirectorId(4)]);
        site.run(MissQuery { is_fetch: true, ..query(Udp) })
    };
    let stale = (0, has(session(1)));
    assert_eq!(
        fetch([stale.clone(), stale, (0, UNSURE), (90, has(session(2)))]),
        [(90, found(session(2)))]
    );
    assert_eq!(
        fetch([(0, ABSENT), (0, ABSENT), (0, UNSURE), (NEVER, ABSENT)]),
        [(250, UNANSWERED)]
    );
    assert_eq!(fetch([(0, ABSENT), (0, ABSENT), (0, ABSENT), (NEVER, ABSENT)]), [(250, UNKNOWN)]);
}

#[test]
fn acknowledged_duplicate_outranks_the_older_one() {
    let [older, newer] = [1, 2].map(|n| {
        let incarnation = Incarnation { isn: 9, ..session(n).incarnation };
        SessionRecord { incarnation, flags: SessionFlags::BACKEND_ANSWERED, ..session(n) }
    });
    let mut site =
        site([(0, has(older.clone())), (0, has(older.clone())), (9, has(newer.clone()))]);
    assert_eq!(site.run(MissQuery { ack: Some(2), ..query(Tcp) }), [(9, found(newer))]);
    assert_eq!(site.run(query(Tcp)), [(0, found(older))]);
}

#[test]
fn early_lookup_is_repeated_until_registrations_have_arrived() {
    let unexpected_ack = MissQuery { ack: Some(2), ..query(Tcp) };
    for (query, rounds) in
        [(query(Tcp), 1), (query(DnatReply), 5), (query(Fragment), 5), (unexpected_ack, 5)]
    {
        let mut site = Site { path_ms: 10, ..site([const { (0, UNSURE) }; 4]) };
        assert_eq!(site.run(query), [(5 * (rounds - 1), UNKNOWN)]);
        assert_eq!(site.batches().len() as u64, rounds);
    }
}

#[test]
fn lookups_share_messages() {
    let (mut site, bulk) =
        (site([const { (0, ABSENT) }; 3]), MissQuery { is_bulk: true, ..query(Tcp) });
    site.run_all(
        &[&[(0, query(Tcp)); 300][..], &[(1, bulk), (9, bulk), (30, bulk), (33, query(Tcp))]]
            .concat(),
    );
    assert_eq!(site.batches(), [(0, 256), (0, 44), (25, 2), (33, 2)]);
}

#[test]
fn slow_peer_gets_one_repetition_for_each_timeout() {
    let mut site = site([(0, ABSENT), (18, ABSENT), (0, ABSENT)]);
    site.run_all(&[(0, query(Tcp)); 100]);
    let repeated = site.sent.iter().filter(|sent| matches!(sent.2, Request::Lookup(_)));
    assert_eq!(
        repeated.map(|sent| (sent.0, sent.1)).collect::<Vec<_>>(),
        [(5, 2), (10, 2), (15, 2)]
    );
}

fn arbiters<const N: usize>(votes: [(u64, Vote); N]) -> Site {
    site(votes.map(|(ms, vote)| (ms, Reply::Cookie(vote))))
}

#[test]
fn silence_never_grants_a_claim() {
    let (own, none) = ((0, First), (NEVER, First));
    assert_eq!(arbiters([own, none, none]).claim(), (5_000, Undecided));
    assert_eq!(arbiters([own, none]).claim(), (5_000, Undecided));
    assert_eq!(arbiters([own, none]).with_down(2).claim(), (0, Granted));
    assert_eq!(arbiters([own, (900, First), none]).claim(), (900, Granted));
    assert_eq!(arbiters([own, (900, Spent), none]).claim(), (900, Refused));
    assert_eq!(arbiters([own, (0, Contested), (2_000, FirstSinceStart)]).claim().1, Refused);
    assert_eq!(arbiters([(0, Contested), own, own]).claim(), (0, Refused));
    assert_eq!(Site { silent: vec![3, 4, 5], ..arbiters([own; 5]) }.claim(), (5_000, Undecided));
    let own_cookie = query(MissKind::OwnCookie(Cookie::new(7)));
    assert_eq!(arbiters([own, none]).run(own_cookie), [(0, Resolution::Claim(0, Granted))]);
}

#[test]
fn restarted_arbiter_does_not_complete_a_majority() {
    let with_third = |third| arbiters([(0, First), (0, FirstSinceStart), third]);
    assert_eq!(with_third((300, Spent)).claim(), (300, Refused));
    assert_eq!(with_third((300, First)).claim(), (300, Granted));
    assert_eq!(with_third((300, FirstSinceStart)).claim(), (300, Undecided));
    assert_eq!(with_third((NEVER, First)).claim(), (5_000, Undecided));
    assert_eq!(with_third((NEVER, First)).with_down(3).claim(), (0, Undecided));
    assert_eq!(arbiters([(0, First), (9, FirstSinceStart)]).claim(), (9, Granted));
    assert_eq!(arbiters([(0, First), (0, Contested), (0, First)]).with_down(3).claim().1, Refused);
    assert_eq!(arbiters([(0, FirstSinceStart); 2]).claim(), (0, Undecided));
}

#[test]
fn exactly_one_of_two_simultaneous_claims_is_granted() {
    let query = query(MissKind::Cookie(Cookie::new(7)));
    for site in [arbiters([(0, First); 3]), arbiters([(0, First); 5])] {
        // Bit `n` of `order` selects the claim that reaches director `n + 1` first. The two lowest bits are fixed,
        // because each claimant receives its own claim first.
        for order in (0b10..32).step_by(4) {
            let results = [0, 1].map(|claim| {
                let mut tally = Tally::default();
                (0..3).find_map(|_| {
                    let (mut asked, view) = (Vec::new(), (&site.cluster, &Peers::default()));
                    let result = tally
                        .advance((0, DirectorId(claim + 1)), &query, view, |id| asked.push(id));
                    let vote = |id: DirectorId| {
                        if order >> (id.0 - 1) & 1 == claim { First } else { Contested }
                    };
                    for id in asked {
                        tally.record(id, vote(id));
                    }
                    result
                })
            });
            assert!(
                results.contains(&Some(Granted)) && results.contains(&Some(Refused)),
                "{order:b} {results:?}"
            );
        }
    }
}

#[test]
fn failed_claim_is_withdrawn_wherever_it_may_be_entered() {
    let withdrawn = |mut site: Site| {
        let result = site.claim().1;
        site.sent.retain(|sent| matches!(sent.2, Request::Withdrawal(..)));
        (result, Vec::from_iter(site.sent.iter().map(|sent| sent.1)))
    };
    let (own, none) = ((0, First), (NEVER, First));
    assert_eq!(withdrawn(arbiters([own, (9, Contested)])), (Refused, vec![1]));
    assert_eq!(withdrawn(arbiters([own, (9, Spent), none])), (Refused, vec![1, 3]));
    assert_eq!(withdrawn(arbiters([own, none])), (Undecided, vec![1, 2]));
    assert_eq!(withdrawn(arbiters([own, (0, Contested), (9, First)])), (Granted, vec![]));
}

#[test]
fn claims_wait_briefly_for_the_previous_vote() {
    for (vote_ms, batches) in [
        (1, vec![(0, 1), (2, 1), (4, 1)]),
        (10, vec![(0, 1), (10, 2)]),
        (100, vec![(0, 1), (25, 2)]),
    ] {
        let mut site = site([0, vote_ms, NEVER].map(|ms| (ms, Reply::Cookie(Vote::First))));
        let claims = [0, 2, 4].map(|ms| (ms, query(MissKind::Cookie(Cookie::new(ms as u32)))));
        let results = site.run_all(&claims).into_iter().map(|(_, result)| result);
        assert!(results.eq(vec![Resolution::Claim(0, ClaimResult::Granted); 3]));
        assert_eq!(site.batches(), batches);
    }
}

#[test]
fn only_three_directors_reserve_and_commit() {
    let (cookie, Incarnation { creator, counter, .. }) = (Cookie::new(7), session(1).incarnation);
    let purposes = |mut site: Site| {
        [MissKind::Cookie, MissKind::AbandonedCookie, MissKind::Commit].map(|kind| {
            assert_eq!(site.run(revalidation(kind(cookie))), [(0, Resolution::Claim(0, Granted))]);
            site.sent.pop().map(|sent| match sent.2 {
                Request::Cookies(claims) => claims[0].2,
                other => panic!("{other:?}"),
            })
        })
    };
    let (own, commit) = ((0, First), Purpose::Commit((creator, counter)));
    assert_eq!(
        purposes(arbiters([own; 3])),
        [Purpose::Reserve, Purpose::TakeOver, commit].map(Some)
    );
    assert_eq!(purposes(arbiters([own; 2])), [Some(Purpose::Spend), Some(Purpose::Spend), None]);
    assert_eq!(
        arbiters([own, (9, Vote::Reserved), (NEVER, First)]).claim(),
        (9, ClaimResult::Reserved)
    );
}

#[test]
fn transfer_needs_the_vote_of_every_director_with_heartbeats() {
    for (silent, ms, result) in [(vec![], 90, Refused), (vec![3], 0, Granted)] {
        let mut site = Site { silent, ..arbiters([(0, First), (0, First), (90, Spent)]) };
        let query = query(MissKind::AbandonedCookie(Cookie::new(7)));
        assert_eq!(site.run(query), [(ms, Resolution::Claim(0, result))]);
    }
}

#[test]
fn challenge_is_denied_only_if_every_member_lacks_the_answer() {
    let [waiting, answered] =
        [SessionFlags::SYN_COOKIE, SessionFlags::SYN_COOKIE.with(SessionFlags::BACKEND_ANSWERED)]
            .map(|flags| has(SessionRecord { flags, ..session(1) }));
    let with_last = |last| site([(0, waiting.clone()), (0, waiting.clone()), (0, ABSENT), last]);
    let sites = [
        with_last((0, ABSENT)),
        with_last((0, answered)),
        with_last((NEVER, ABSENT)),
        with_last((0, ABSENT)).with_down(4),
    ];
    let denied = sites.map(|mut site| site.run(revalidation(MissKind::Challenge))[0].1 == DENIED);
    assert_eq!(denied, [true, false, false, false]);
}

#[test]
fn owner_is_queried_at_once_while_both_witnesses_are_silent() {
    let owner = Reply::Lookup(Answer::Found(Box::new(session(1))));
    let mut site = site([(0, UNSURE), (NEVER, ABSENT), (NEVER, ABSENT), (1, owner)]);
    let [one_silent_ms, both_silent_ms] = [vec![2], vec![2, 3]].map(|silent| {
        site.silent = silent;
        let (ms, result) = site.run(query(Tcp)).remove(0);
        assert_eq!(result, MissAnswer::Found { id: 0, record: session(1) }.into());
        ms
    });
    assert!(both_silent_ms < one_silent_ms, "{both_silent_ms} ms and {one_silent_ms} ms");
}

#[test]
fn futile_lookup_reaches_all_directors_during_a_failure() {
    let with_fourth =
        |reply| site([(0, ABSENT), (0, ABSENT), (0, ABSENT), (0, reply), (NEVER, ABSENT)]);
    let healthy = || with_fourth(has(session(1)));
    assert_eq!(healthy().run(query(Udp)), [(0, DENIED)]);
    for (mut site, ms) in [(healthy().with_down(5), 1), (Site { silent: vec![5], ..healthy() }, 6)]
    {
        assert_eq!(site.run(query(Udp)), [(ms, found(session(1)))]);
        assert_eq!(site.run(MissQuery { is_bulk: true, ..query(Udp) }), [(0, DENIED)]);
    }
    let mut empty = with_fourth(ABSENT).with_down(5);
    assert_eq!(empty.run(query(Udp)), [(1, DENIED)]);
    assert_eq!(empty.batches(), [(0, 1), (1, 1)]);
}

#[test]
fn one_frozen_director_delays_a_syn_briefly() {
    for kind in [Syn(1), MissKind::ReplyKey(BackendId(1))] {
        for (third_ms, ms) in [(0, 30), (NEVER, 250)] {
            let mut site = site([(0, ABSENT), (NEVER, ABSENT), (third_ms, ABSENT)]);
            assert_eq!(site.run(query(kind)), [(ms, UNANSWERED)]);
        }
    }
}

/// A pair whose voter has been silent for `silent_ms`. `own` is the survivor's reply.
fn survivor(silent_ms: u64, own: Reply) -> Site {
    let holders = Recipients { witnesses: [1, 2].map(DirectorId).into(), ..Recipients::default() };
    Site { holders, silent: vec![2], silent_ms, ..site([(0, own), (NEVER, ABSENT)]) }
}

#[test]
fn no_query_waits_for_an_absent_peer() {
    assert_eq!(survivor(29_000, ABSENT).run(query(Udp)), [(5, UNANSWERED)]);
    assert_eq!(survivor(31_000, ABSENT).run(query(Udp)), [(0, UNANSWERED)]);
    let claim = |ms| survivor(ms, Reply::Binding(true)).run(query(MissKind::Claim(BackendId(1))));
    assert_eq!(claim(29_000), [(5, Resolution::Claim(0, Undecided))]);
    assert_eq!(claim(31_000), [(0, Resolution::Claim(0, Granted))]);
}

#[test]
fn session_is_unreachable_only_in_a_lasting_failure() {
    let unreachable = [(0, MissAnswer::Unreachable { id: 0 }.into())];
    assert_eq!(survivor(31_000, ABSENT).run(query(Tcp)), unreachable);
    assert_eq!(survivor(31_000, ABSENT).with_down(2).run(query(Reset)), unreachable);
    assert_eq!(survivor(29_000, ABSENT).run(query(Reset)), [(5, UNANSWERED)]);
    let mut changing = Site { is_stable: false, ..survivor(31_000, ABSENT) };
    assert_eq!(changing.run(query(Reset)), [(0, UNANSWERED)]);
    let slow = site([(0, ABSENT), (NEVER, ABSENT), (NEVER, ABSENT)]);
    assert_eq!(
        Site { silent: vec![2], silent_ms: 31_000, ..slow }.run(query(Reset)),
        [(250, UNANSWERED)]
    );
}
