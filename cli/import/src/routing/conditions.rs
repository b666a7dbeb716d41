//! Defines conditions on a request, and evaluates them for whole sets of requests.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use holdfast_schema::config::RuleSpec;

use super::fields::{Assumptions, Field};
use super::patterns::{END, alternatives, literal_start, portable};
use super::{Outcome, is_valid};

/// The extent to which the requests of a [`Cell`] meet a condition. The variants are ordered so that AND is the minimum
/// of its operands, and OR is the maximum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Truth {
    No,
    /// Only unusual requests meet it, such as `/apiary` for the prefix `/api`.
    MostlyNo,
    /// The condition tests something that rules cannot test.
    Unknown,
    MostlyYes,
    Yes,
}

impl Truth {
    /// Whether the translation treats the condition as met.
    pub fn holds(self) -> bool {
        self >= Truth::MostlyYes
    }

    fn negated(self) -> Truth {
        [Truth::Yes, Truth::MostlyYes, Truth::Unknown, Truth::MostlyNo, Truth::No][self as usize]
    }
}

/// A cell: the requests that match this host and path, except those that belong to a more specific cell.
#[derive(Clone, Copy, Default, Debug)]
pub struct Cell<'c> {
    /// A host name, a suffix such as `.example.com`, or the empty string for every host.
    pub host: &'c str,
    /// A path, a prefix without its final `/`, or the value of `path-start` followed by `*`.
    pub path: &'c str,
    pub is_exact: bool,
    /// The assumed value of each [`Field`]. If this is `None`, every field is unknown.
    pub assumptions: Option<&'c Assumptions>,
}

/// The hosts and paths that some conditions distinguish. Each pair of a host and a path is a [`Cell`].
#[derive(Default)]
pub struct Cells {
    pub(super) hosts: BTreeSet<String>,
    /// The paths, as `(is_exact, path)`.
    pub(super) paths: BTreeSet<(bool, String)>,
    /// Sets of additional paths, each of which applies only to the host names of one virtual host.
    pub(super) private_paths: Vec<BTreeSet<(bool, String)>>,
    /// Maps each host name that has additional paths to its index in `private_paths`.
    pub(super) owners: HashMap<String, usize>,
    /// The number of comparisons that are needed to evaluate one cell.
    pub(super) cost: usize,
    /// The most comparisons that any one virtual host in `private_paths` adds to `cost`.
    pub(super) private_cost: usize,
    /// The total size of the header changes that one cell may receive.
    pub edits: usize,
}

/// A condition on a request.
#[derive(Clone, PartialEq, Debug)]
pub enum Test {
    Constant(Truth),
    Host(String),
    /// The host ends with this text, which begins with a dot.
    Subdomain(String),
    Path(String),
    /// The path begins with this text, which need not end at a segment boundary.
    Prefix(String),
    /// Matches the same paths as `Prefix`, but is translated to the rule key `path-start`, which needs no
    /// approximation.
    Start(String),
    Field(Rc<Field>),
    Not(Box<Test>),
    All(Vec<Test>),
    Any(Vec<Test>),
}

impl From<bool> for Test {
    fn from(holds: bool) -> Test {
        Test::Constant(if holds { Truth::Yes } else { Truth::No })
    }
}

impl std::ops::Not for Test {
    type Output = Test;

    fn not(self) -> Test {
        Test::Not(Box::new(self))
    }
}

impl Test {
    pub const UNKNOWN: Test = Test::Constant(Truth::Unknown);

    /// Tests for a host name, or for a wildcard such as `*.example.com`.
    pub fn host(pattern: &str) -> Test {
        let pattern = pattern.to_ascii_lowercase();
        if !is_valid(&RuleSpec { hosts: vec![pattern.clone()], ..Default::default() }) {
            return Test::UNKNOWN;
        }
        match pattern.strip_prefix('*') {
            Some(suffix) => Test::Subdomain(suffix.to_owned()),
            None => Test::Host(pattern),
        }
    }

    /// Tests for a host name and its subdomains.
    pub fn domain(name: &str) -> Test {
        Test::Any(vec![Test::host(name), Test::host(&format!("*.{name}"))])
    }

    pub fn path(path: &str) -> Test {
        if is_valid(&RuleSpec { path: Some(path.to_owned()), ..Default::default() }) {
            Test::Path(path.to_owned())
        } else {
            Test::UNKNOWN
        }
    }

    pub fn prefix(prefix: &str) -> Test {
        match Test::path(prefix) {
            Test::Path(prefix) => Test::Prefix(prefix),
            unknown => unknown,
        }
    }

    /// Tests the path with `path-regex`.
    pub fn path_regex(pattern: &str) -> Test {
        portable(pattern, END).map_or(Test::UNKNOWN, |pattern| Field::PathPattern(pattern).test())
    }

    /// Tests the path with a regular expression. Avoids `path-regex` if each alternative is only `^` followed by
    /// literal text.
    pub fn path_pattern(pattern: &str) -> Test {
        let whole = std::cell::LazyCell::new(|| Test::path_regex(pattern));
        let branch = |one: &String| {
            let anchored = one.strip_prefix('^').filter(|_| !one.contains('|'));
            match anchored.map(literal_start).filter(|(literal, _)| !literal.is_empty()) {
                None => whole.clone(),
                Some((literal, "$")) => Test::path(&literal),
                Some((literal, "" | ".*" | ".*$" | "(.*)" | "(.*)$"))
                    if !literal.ends_with("/.") =>
                {
                    Test::prefix(&literal)
                }
                Some((literal, _)) => {
                    let parent = literal.rfind('/').map_or("/", |at| &literal[..=at]);
                    Test::All(vec![Test::prefix(parent), whole.clone()])
                }
            }
        };
        Test::Any(
            alternatives(pattern).unwrap_or(vec![pattern.to_owned()]).iter().map(branch).collect(),
        )
    }

    /// Converts each prefix that does not end in `/` to [`Test::Start`], which can be translated without approximation.
    pub fn exactly(self) -> Test {
        match self {
            Test::Prefix(prefix) if !prefix.ends_with('/') => Test::Start(prefix),
            Test::Any(tests) => Test::Any(tests.into_iter().map(Test::exactly).collect()),
            test => test,
        }
    }

    /// Marks the test as an approximation: the original condition also matches some unusual requests.
    pub fn or_similar(self) -> Test {
        Test::Any(vec![self, Test::Constant(Truth::MostlyNo)])
    }

    /// Evaluates the test. If the result depends on a [`Field`] that has no assumed value, records that field, so that
    /// the cell is evaluated again for each of the field's values.
    pub fn at(&self, cell: &Cell<'_>) -> Truth {
        let truth = self.value(cell);
        match (self, cell.assumptions.filter(|_| truth == Truth::Unknown)) {
            (Test::Field(field), Some(assumptions)) => assumptions.want(field),
            (Test::Not(test), Some(_)) => _ = test.at(cell),
            (Test::All(tests) | Test::Any(tests), Some(_)) => {
                for test in tests.iter() {
                    _ = test.at(cell);
                }
            }
            _ => {}
        }
        truth
    }

    /// Like [`Test::at`], but returns `Unknown` if the test reads a header or path that `outcome` has changed.
    pub fn after(&self, outcome: &Outcome<'_>, cell: &Cell<'_>) -> Truth {
        let is_changed = |leaf: &Test| match leaf {
            Test::Constant(_) => false,
            Test::Host(_) | Test::Subdomain(_) => outcome.edits("host"),
            Test::Field(field) if !matches!(**field, Field::PathPattern(_)) => {
                field.header().is_some_and(|name| outcome.edits(name))
            }
            _ => outcome.rewrite.is_some(),
        };
        if self.count(is_changed) > 0 { Truth::Unknown } else { self.at(cell) }
    }

    fn value(&self, cell: &Cell<'_>) -> Truth {
        let truth = |holds| if holds { Truth::Yes } else { Truth::No };
        match self {
            Test::Constant(truth) => *truth,
            Test::Host(host) => truth(cell.host == host),
            Test::Subdomain(suffix) => truth(cell.host.ends_with(suffix)),
            Test::Path(path) => truth(cell.is_exact && cell.path == path),
            Test::Start(start) => truth(cell.path.starts_with(start)),
            Test::Prefix(prefix) if cell.path.starts_with(prefix) => Truth::Yes,
            Test::Prefix(prefix) => match prefix.rsplit_once('/') {
                Some((parent, "")) if !cell.is_exact && parent == cell.path => Truth::Yes,
                Some((parent, _)) if !cell.is_exact && parent == cell.path => Truth::MostlyNo,
                _ => Truth::No,
            },
            Test::Field(field) => {
                cell.assumptions.and_then(|known| known.get(field)).unwrap_or(Truth::Unknown)
            }
            Test::Not(test) => test.value(cell).negated(),
            Test::All(tests) => tests.iter().map(|t| t.value(cell)).min().unwrap_or(Truth::Yes),
            Test::Any(tests) => tests.iter().map(|t| t.value(cell)).max().unwrap_or(Truth::No),
        }
    }

    /// Calls `visit` with each leaf of the test.
    fn visit(&self, visit: &mut dyn FnMut(&Test)) {
        match self {
            Test::Not(test) => test.visit(visit),
            Test::All(tests) | Test::Any(tests) => tests.iter().for_each(|test| test.visit(visit)),
            leaf => visit(leaf),
        }
    }

    fn count(&self, select: impl Fn(&Test) -> bool) -> usize {
        let mut count = 0;
        self.visit(&mut |leaf| count += usize::from(select(leaf)));
        count
    }

    /// The number of comparisons that are needed to evaluate the test.
    pub fn size(&self) -> usize {
        let mut size = 0;
        self.visit(&mut |leaf| {
            size += if let Test::Field(field) = leaf { field.size() } else { 1 }
        });
        size.max(1)
    }

    /// Ranks host tests: an exact name ranks highest, and a longer wildcard ranks above a shorter one.
    pub fn specificity(&self) -> usize {
        match self {
            Test::Subdomain(suffix) => suffix.len(),
            _ => usize::MAX,
        }
    }

    /// Whether the test compares the host.
    pub fn has_host(&self) -> bool {
        self.count(|leaf| matches!(leaf, Test::Host(_) | Test::Subdomain(_))) > 0
    }

    /// Whether rules cannot express some part of the test.
    pub fn has_unknown_part(&self) -> bool {
        self.count(|leaf| *leaf == Test::UNKNOWN) > 0
    }

    /// Describes how the rules differ from the test, if they approximate it.
    pub fn approximation(&self) -> Option<&'static str> {
        if self.count(|leaf| matches!(leaf, Test::Prefix(prefix) if !prefix.ends_with('/'))) > 0 {
            return Some(
                "became `path-prefix`, which compares whole segments: /a matches /a/b, but not /ab",
            );
        }
        (self.count(|leaf| *leaf == Test::Constant(Truth::MostlyNo)) > 0)
            .then_some("the rule compares hosts by whole labels, and the names of cookies and parameters exactly")
    }
}

impl Cells {
    /// Adds the cells of a virtual host. `names` lists its host names, or is `None` if other hosts may reach it too.
    pub fn merge(&mut self, other: Cells, names: Option<Vec<String>>) {
        self.hosts.extend(other.hosts);
        self.edits = self.edits.max(other.edits);
        let Some(names) = names else {
            self.cost += other.cost;
            return self.paths.extend(other.paths);
        };
        self.private_cost = self.private_cost.max(other.cost);
        self.owners.extend(names.into_iter().map(|name| (name, self.private_paths.len())));
        self.private_paths.push(other.paths);
    }

    /// Adds the hosts and paths that a test distinguishes.
    pub fn add(&mut self, test: &Test) {
        self.cost += test.size();
        test.visit(&mut |leaf| match leaf {
            Test::Host(host) | Test::Subdomain(host) => _ = self.hosts.insert(host.clone()),
            Test::Path(path) => _ = self.paths.insert((true, path.clone())),
            Test::Start(start) => _ = self.paths.insert((false, format!("{start}*"))),
            Test::Prefix(prefix) => {
                let (parent, last) = prefix.rsplit_once('/').unwrap_or_default();
                self.paths.insert((false, parent.to_owned()));
                // For the prefix `/a/`, give the exact path `/a` its own cell. The source program's prefix does not
                // match `/a`, but Holdfast's `path-prefix` does.
                match (parent, last) {
                    ("", "") => {}
                    (_, "") => _ = self.paths.insert((true, parent.to_owned())),
                    _ => _ = self.paths.insert((false, prefix.clone())),
                }
            }
            _ => {}
        });
    }
}
