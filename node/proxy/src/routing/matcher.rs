//! Finds the first matching rule without testing every rule.
//!
//! Each rule is indexed by the condition that it shares with the fewest other rules. For each request, the matcher
//! hashes the host's suffixes, the path's prefixes, the fields and the client's address prefixes. It then tests only
//! the rules indexed under those hashes. A collision of hashes therefore costs a test, but cannot change the result.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use holdfast_schema::config::RuleSpec;
use holdfast_schema::prefix::Prefix;
use regex::bytes::{RegexSet, RegexSetBuilder};

use super::conditions::{Conditions, Place, Subject};
use super::path::PathCondition;

/// With at most this many rules, the matcher tests them one by one, which is faster than using the index.
const FEW_RULES: usize = 8;
/// The memory for the combined expressions, and for each thread's cache of their states.
const REGEX_SET_BYTES: usize = 32 << 20;

/// An FNV-1a hash, which can be extended byte by byte.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Hash(u64);

impl Hash {
    const EMPTY: Hash = Hash(0xcbf2_9ce4_8422_2325);

    fn with(self, bytes: &[u8]) -> Hash {
        Hash(
            bytes
                .iter()
                .fold(self.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)),
        )
    }

    fn of_host(suffix: &[u8]) -> Hash {
        suffix.iter().fold(Hash::EMPTY, |hash, byte| hash.with(&[byte.to_ascii_lowercase()]))
    }

    fn of_prefix(prefix: Prefix) -> Hash {
        match prefix.address() {
            IpAddr::V4(address) => Hash::EMPTY.with(&address.octets()),
            IpAddr::V6(address) => Hash::EMPTY.with(&address.octets()),
        }
    }
}

/// A part of a request that is hashed for an index lookup. Numeric fields give the length of the suffix or prefix to
/// hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Probe {
    Host,
    HostSuffix(usize),
    PathStart(usize),
    Client(u8),
    Fields(Place),
}

#[derive(Default)]
pub(super) struct Matcher {
    pub rules: Vec<Conditions>,
    probes: BTreeSet<Probe>,
    /// Maps the hash of a literal condition, such as a host name, to ascending positions in `rules`.
    indexed: BTreeMap<Hash, Vec<usize>>,
    /// The expressions of the rules that have no selective literal condition, and the positions of those rules.
    regexes: Option<(RegexSet, Vec<usize>)>,
    unindexed: Vec<usize>,
}

/// Returns the alternative ways to index a rule: one list of hashes per indexable condition. A request that matches the
/// rule has at least one hash from every list, so any one list is enough to find the rule.
fn index_choices(rule: &Conditions) -> Vec<Vec<(Probe, Hash)>> {
    let hosts = rule.hosts.iter().map(|host| match host.strip_prefix('*') {
        Some(suffix) => (Probe::HostSuffix(suffix.len()), Hash::of_host(suffix.as_bytes())),
        None => (Probe::Host, Hash::of_host(host.as_bytes())),
    });
    let clients =
        rule.clients.all().iter().map(|p| (Probe::Client(p.length()), Hash::of_prefix(*p)));
    let mut choices: Vec<Vec<_>> = vec![hosts.collect()];
    if let PathCondition::Exact(text) | PathCondition::Prefix(text) | PathCondition::Start(text) =
        &rule.path
    {
        choices.push(vec![(Probe::PathStart(text.len()), Hash::EMPTY.with(text))]);
    }
    choices.push(clients.collect());
    for field in rule.fields.iter().filter(|field| !field.negated) {
        let hash = Hash::EMPTY.with(&field.name).with(field.value.as_deref().unwrap_or_default());
        choices.push(vec![(Probe::Fields(field.place), hash)]);
    }
    choices.retain(|choice| !choice.is_empty());
    choices
}

impl Matcher {
    pub fn new(specs: &[RuleSpec]) -> anyhow::Result<Matcher> {
        let rules = specs.iter().map(Conditions::new).collect::<anyhow::Result<Vec<_>>>()?;
        let mut matcher = Matcher { rules, ..Matcher::default() };
        if specs.len() <= FEW_RULES {
            return Ok(matcher);
        }
        let choices: Vec<_> = matcher.rules.iter().map(index_choices).collect();
        let mut uses: HashMap<Hash, usize> = HashMap::new();
        choices
            .iter()
            .flatten()
            .flatten()
            .for_each(|(_, hash)| *uses.entry(*hash).or_default() += 1);
        let sharing =
            |choice: &&Vec<(Probe, Hash)>| choice.iter().map(|(_, hash)| uses[hash]).max();
        let (mut patterns, mut positions) = (Vec::new(), Vec::new());
        for (position, (rule, choices)) in matcher.rules.iter().zip(&choices).enumerate() {
            match (choices.iter().min_by_key(sharing), &rule.regex) {
                (Some(choice), regex) if regex.is_none() || sharing(&choice) <= Some(FEW_RULES) => {
                    for (probe, hash) in choice {
                        matcher.probes.insert(*probe);
                        matcher.indexed.entry(*hash).or_default().push(position);
                    }
                }
                (_, Some(regex)) => {
                    patterns.push(regex.as_str());
                    positions.push(position);
                }
                (_, None) => matcher.unindexed.push(position),
            }
        }
        let mut set = RegexSetBuilder::new(patterns);
        match set.unicode(false).size_limit(REGEX_SET_BYTES).dfa_size_limit(REGEX_SET_BYTES).build()
        {
            Ok(set) if set.len() > 1 => matcher.regexes = Some((set, positions)),
            _ => matcher.unindexed.extend(positions),
        }
        matcher.unindexed.sort_unstable();
        Ok(matcher)
    }

    /// Returns the position of the first rule that matches `subject`. `path` is the request's normalized path.
    pub fn first(&self, subject: &Subject, path: &[u8]) -> Option<usize> {
        if self.rules.len() <= FEW_RULES {
            return self.rules.iter().position(|rule| rule.hold(subject, path));
        }
        let mut best = self.rules.len();
        let mut test = |positions: &[usize]| {
            let mut earlier = positions.iter().copied().take_while(|position| *position < best);
            best =
                earlier.find(|position| self.rules[*position].hold(subject, path)).unwrap_or(best);
        };
        self.hash(subject, path, |hash| test(self.indexed.get(&hash).map_or(&[], Vec::as_slice)));
        test(&self.unindexed);
        if let Some((set, positions)) = &self.regexes {
            let matches = set.matches(path);
            if matches.matched_any() {
                matches.iter().for_each(|index| test(&[positions[index]]));
            }
        }
        (best < self.rules.len()).then_some(best)
    }

    fn hash(&self, subject: &Subject, path: &[u8], mut look_up: impl FnMut(Hash)) {
        let host = subject.host.as_bytes();
        let (mut hashed, mut of_path) = (0, Hash::EMPTY);
        for probe in &self.probes {
            match *probe {
                Probe::Host => look_up(Hash::of_host(host)),
                Probe::HostSuffix(length) => {
                    if let suffix @ [b'.', ..] = &host[host.len().saturating_sub(length)..] {
                        look_up(Hash::of_host(suffix));
                    }
                }
                Probe::PathStart(length) => {
                    if let Some(more) = path.get(hashed..length) {
                        (hashed, of_path) = (length, of_path.with(more));
                        look_up(of_path);
                    }
                }
                Probe::Client(length) => {
                    look_up(Hash::of_prefix(Prefix::containing(subject.client, length)))
                }
                Probe::Fields(place) => {
                    for fields in subject.fields(place).chunk_by(|one, other| one.0 == other.0) {
                        let name = Hash::EMPTY.with(&fields[0].0);
                        look_up(name);
                        for (_, value) in fields.iter() {
                            look_up(name.with(value));
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_config::parse_rule;
    use rand::prelude::*;

    use super::*;

    const CONDITIONS: [&[&str]; 7] = [
        &["host = 'a.test'", "host = '*.test'", "host = ['*.a.test', 'b.test']"],
        &["path-prefix = '/a'", "path-prefix = '/a/b'", "path-start = '/a'", "path-start = '/b/'"],
        &["path-regex = 'b$'", "path-regex = '^/a.'"],
        &["header = 'X-A'", "header = 'X-A: 1'", "header = '!X-A: 2'", "header = 'X-A ~ 2'"],
        &["query = 'q=1'", "query = ['q', 'r=']", "cookie = 'q=1'"],
        &["client = ['10.0.0.0/8']", "client = ['10.0.0.1/32', '2001:db8::/48']"],
        &["method = 'POST'"],
    ];

    #[test]
    fn index_agrees_with_testing_every_rule() {
        let mut found = BTreeSet::new();
        for seed in 0..100 {
            let random = &mut SmallRng::seed_from_u64(seed);
            let rule = |_| {
                let count = random.random_range(1..=4);
                let kinds: Vec<_> = CONDITIONS.sample(random, count).collect();
                let keys: Vec<_> = kinds.iter().map(|kind| *kind.choose(random).unwrap()).collect();
                parse_rule(&keys.join(", ")).unwrap()
            };
            let matcher = Matcher::new(&(0..30).map(rule).collect::<Vec<_>>()).unwrap();
            let mut pick = |options: &[&'static str]| *options.choose(random).unwrap();
            for _ in 0..100 {
                let request = http::Request::get(pick(&["/", "/?q=1", "/?r&q=2&q=%31"]))
                    .header(pick(&["x-a", "cookie"]), pick(&["1", "2", "a; q=1"]));
                let (parts, ()) = request.body(()).unwrap().into_parts();
                let client =
                    pick(&["10.0.0.1", "10.1.1.1", "2001:db8::1", "192.0.2.1"]).parse().unwrap();
                let subject = Subject::new(
                    pick(&["A.test", "b.a.test", "b.test", "c"]),
                    client,
                    Some(&parts),
                );
                let path = pick(&["/", "/a", "/ab", "/a/b", "/b/c"]).as_bytes();
                let expected = matcher.rules.iter().position(|rule| rule.hold(&subject, path));
                assert_eq!(matcher.first(&subject, path), expected, "seed {seed}");
                found.insert(expected);
            }
        }
        assert!(found.len() > 20 && found.contains(&None));
    }
}
