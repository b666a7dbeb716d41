//! Tests the decisions of director 1, whose peers reply after given round trips.

use super::*;
use crate::control::tests::Cluster;

const NEAR: Option<u64> = Some(1);
const FAR: Option<u64> = Some(30);

struct Bench {
    protector: Protector,
    surroundings: Surroundings,
    now_ms: u64,
    /// The arrival times, senders and values of the replies under way.
    replies: Vec<(u64, DirectorId, u64)>,
}

impl Bench {
    /// Each letter is the failure domain of one director.
    fn new(domains: &str, voters: &[u32], second_copy: SecondCopy) -> Bench {
        let mut cluster = Cluster::of(domains.len() as u8).record.cluster;
        cluster.placement.domains =
            (1..).map(DirectorId).zip(domains.chars().map(String::from)).collect();
        let mut protector = Protector::new(DirectorId(1));
        protector.set_membership(&cluster);
        let voters = voters.iter().copied().map(DirectorId).collect();
        let surroundings =
            Surroundings { second_copy, voters, convergence_ms: 500, ..Surroundings::default() };
        Bench { protector, surroundings, now_ms: 0, replies: Vec::new() }
    }

    fn steady(domains: &str, voters: &[u32]) -> Bench {
        let mut bench = Bench::new(domains, voters, SecondCopy::Auto);
        assert_eq!(bench.modes(4_000, &[NEAR; 8]), [Mode::Forward, Mode::Commit]);
        bench
    }

    /// Runs with the round trips to directors 2, 3 and so on, and returns each change of the mode with its time.
    fn run(&mut self, ms: u64, round_trips: &[Option<u64>]) -> Vec<(Mode, u64)> {
        let mut changes = Vec::new();
        for elapsed in 0..ms {
            self.now_ms += 1;
            let (now_us, before) = (self.now_ms * 1_000, self.protector.plan.mode);
            for (_, from, sent_us) in self.replies.extract_if(.., |reply| reply.0 <= self.now_ms) {
                self.protector.on_reply(now_us, from, sent_us, true);
            }
            for id in self.protector.tick(now_us, &self.surroundings) {
                self.replies.extend(
                    round_trips[id.0 as usize - 2].map(|ms| (self.now_ms + ms, id, now_us)),
                );
            }
            let mode = self.protector.decide(now_us).mode;
            changes.extend((mode != before).then_some((mode, elapsed)));
        }
        changes
    }

    fn modes(&mut self, ms: u64, round_trips: &[Option<u64>]) -> Vec<Mode> {
        self.run(ms, round_trips).into_iter().map(|(mode, _)| mode).collect()
    }

    fn witnesses(&self) -> Vec<u32> {
        let all = self.protector.plan.witnesses.iter().flatten().flatten();
        BTreeSet::from_iter(all.map(|id| id.0)).into_iter().collect()
    }

    fn state(&self) -> (Coverage, Option<Shortfall>, bool) {
        let Protection { coverage, shortfall, is_isolated } = self.protector.protection();
        (coverage, shortfall, is_isolated)
    }
}

#[test]
fn silent_witness_is_replaced_without_a_pause() {
    let mut bench = Bench::steady("abcde", &[1, 2, 3, 4, 5]);
    assert_eq!(bench.modes(400, &[None, NEAR, None, NEAR]), []);
    assert_eq!((bench.witnesses(), bench.state()), (vec![3, 5], (Coverage::Domain, None, false)));
    assert!(bench.protector.plan.witnesses.iter().flatten().all(Option::is_some));
}

#[test]
fn isolated_director_pauses_before_it_serves_unprotected() {
    let mut bench = Bench::steady("abc", &[1, 2, 3]);
    let changes = bench.run(20_000, &[None, None]);
    assert!(
        matches!(changes[..], [(Mode::Pause, 300..400), (Mode::Forward, 800..900)]),
        "{changes:?}"
    );
    assert_eq!(bench.state(), (Coverage::Nothing, Some(Shortfall::Silent), true));
    assert_eq!(bench.modes(100, &[NEAR, NEAR]), [Mode::Commit]);
    assert_eq!(bench.state(), (Coverage::Domain, None, true));
    assert_eq!(bench.modes(1_100, &[NEAR, NEAR]), []);
    assert_eq!(bench.state(), (Coverage::Domain, None, false));
}

#[test]
fn voter_of_a_pair_keeps_its_traffic() {
    let mut bench = Bench::steady("ab", &[1]);
    assert_eq!(bench.modes(400, &[None]), [Mode::Forward]);
    assert_eq!(bench.state(), (Coverage::Nothing, Some(Shortfall::Silent), false));
}

#[test]
fn isolated_rack_pauses_before_it_uses_its_own_directors() {
    let mut bench = Bench::steady("aabbc", &[1, 2, 3, 4, 5]);
    assert_eq!(bench.witnesses(), [3, 4, 5]);
    assert_eq!(bench.modes(1_000, &[NEAR, None, None, None]), [Mode::Pause, Mode::Commit]);
    assert_eq!(
        (bench.witnesses(), bench.state()),
        (vec![2], (Coverage::Director, Some(Shortfall::Silent), true))
    );
}

#[test]
fn flapping_partner_causes_one_isolation_and_protects_whenever_it_is_up() {
    for (failure, up_ms) in [(None, 500), (None, 5_000), (Some(450), 2_000)] {
        let mut bench = Bench::steady("ab", &[2]);
        assert_eq!(bench.modes(1_000, &[failure]), [Mode::Pause, Mode::Forward]);
        for _ in 0..10 {
            assert_eq!(bench.modes(up_ms, &[NEAR]), [Mode::Commit]);
            assert_eq!(bench.state(), (Coverage::Domain, None, true));
            assert_eq!(bench.modes(1_000, &[failure]), [Mode::Forward]);
        }
        bench.run(8_000, &[NEAR]);
        assert_eq!(bench.state(), (Coverage::Domain, None, false));
    }
}

#[test]
fn returning_domain_is_waited_for_at_once() {
    let mut bench = Bench::steady("aabb", &[1]);
    bench.run(1_000, &[NEAR, None, None]);
    assert_eq!((bench.witnesses(), bench.state().1), (vec![2], Some(Shortfall::Silent)));
    bench.run(100, &[NEAR; 3]);
    assert_eq!((bench.witnesses(), bench.state().1), (vec![3, 4], None));
}

#[test]
fn returning_partner_protects_old_sessions_only_after_its_confirmation() {
    let mut bench = Bench::steady("ab", &[1]);
    bench.surroundings.unconfirmed = vec![DirectorId(2)];
    bench.run(1_000, &[NEAR]);
    assert_eq!(bench.state().1, None, "a change of the membership takes no copies away");
    bench.run(1_000, &[None]);
    assert_eq!(bench.modes(10_000, &[NEAR]), [Mode::Commit]);
    assert_eq!(bench.state(), (Coverage::Domain, Some(Shortfall::Copying), false));
    bench.surroundings.unconfirmed.clear();
    bench.run(1, &[NEAR]);
    assert_eq!(bench.state().1, None);
}

#[test]
fn partner_without_heartbeats_is_given_up_after_one_probe() {
    let mut bench = Bench::steady("ab", &[1]);
    bench.surroundings.suspects = vec![DirectorId(2)];
    assert_eq!(bench.modes(1_000, &[NEAR]), []);
    let changes = bench.run(1_000, &[None]);
    assert!(matches!(changes[..], [(Mode::Forward, ..60)]), "{changes:?}");
}

#[test]
fn own_pause_is_not_taken_for_silence() {
    let mut bench = Bench::steady("ab", &[2]);
    bench.run(100, &[None]);
    bench.now_ms += 5_000;
    assert_eq!(bench.modes(1_000, &[NEAR]), []);
}

#[test]
fn setting_selects_the_witnesses_of_distant_sites() {
    for (setting, neighbour, witnesses, coverage, shortfall) in [
        (SecondCopy::Auto, NEAR, &[3][..], Coverage::Domain, None),
        (SecondCopy::Auto, None, &[3], Coverage::Domain, None),
        (SecondCopy::Nearest, NEAR, &[2], Coverage::Director, Some(Shortfall::NoWait)),
        (SecondCopy::Nearest, None, &[3], Coverage::Domain, None),
        (SecondCopy::OtherDomain, NEAR, &[3], Coverage::Domain, None),
        (SecondCopy::NoWait, NEAR, &[], Coverage::Nothing, Some(Shortfall::NoWait)),
    ] {
        let mut bench = Bench::new("aab", &[1, 2, 3], setting);
        bench.run(1_000, &[neighbour, FAR]);
        assert_eq!(bench.witnesses(), witnesses, "{setting:?}");
        assert_eq!(bench.state(), (coverage, shortfall, false), "{setting:?}");
    }
}

#[test]
fn pause_ends_when_the_peers_return() {
    let mut bench = Bench::steady("abc", &[1, 2, 3]);
    bench.surroundings.convergence_ms = 5_000;
    assert_eq!(bench.modes(500, &[None, None]), [Mode::Pause]);
    assert_eq!(bench.modes(200, &[NEAR, NEAR]), [Mode::Commit]);
}

#[test]
fn full_partner_is_reported_steadily() {
    let mut bench = Bench::steady("ab", &[1]);
    for _ in 0..3 {
        bench.protector.on_refusal(bench.now_ms * 1_000, DirectorId(2));
        bench.run(2_000, &[NEAR]);
        assert_eq!(bench.state(), (Coverage::Domain, Some(Shortfall::Refused), false));
    }
    bench.run(1_000, &[NEAR]);
    assert_eq!(bench.state().1, None);
}
