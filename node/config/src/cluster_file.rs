//! Parses a cluster file.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use holdfast_schema::config::{
    ClusterSpec, GroupSpec, Keys, ListenerSpec, Location, RuleSpec, SessionCopies, Settings,
    SiteSpec, SpecError, keys, validate, warnings,
};

use super::error::{ConfigError, ConfigErrors};
use super::read::{FileKind, Table, read_file, read_inline};

/// A cluster file without errors.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckedCluster {
    /// The configuration in the file.
    pub spec: ClusterSpec,
    /// The configuration revision that the file is based on. `None` if the file names no revision.
    pub revision: Option<u64>,
    /// Settings that are valid but probably unintended.
    pub warnings: Vec<ConfigError>,
}

/// Reads a cluster file (`kind = "cluster"`). `file` is the name used in error messages.
pub fn parse_cluster(text: &str, file: &str) -> Result<ClusterSpec, ConfigErrors> {
    check_cluster(text, file).map(|checked| checked.spec)
}

/// Reads a cluster file and also returns warnings about it.
pub fn check_cluster(text: &str, file: &str) -> Result<CheckedCluster, ConfigErrors> {
    read_file(text, file, FileKind::Cluster, |top| {
        let mut reader = Reader::default();
        reader.cluster(top);
        // Skip validation after a syntax error. The parser may have missed items that follow the error, and validation
        // would report them as missing.
        let rules = if top.report.has_syntax_error() { Vec::new() } else { validate(&reader.spec) };
        for error in rules.into_iter().filter(|error| !reader.is_follow_up_error(error)) {
            top.report.invalid(&reader.span(&error), error.text(), error.hint);
        }
        let warnings = warnings(&reader.spec)
            .into_iter()
            .map(|w| top.report.note(&reader.span(&w), w.message, w.hint))
            .collect();
        Some(CheckedCluster { spec: reader.spec, revision: reader.revision, warnings })
    })
}

/// Reads a cluster file that describes one service of an owner. The rules between its items depend on the cluster's LIP
/// pool and on the VIPs that the cluster allocates, so they are left to the director.
pub fn read_service(text: &str, file: &str) -> Result<CheckedCluster, ConfigErrors> {
    read_file(text, file, FileKind::Cluster, |top| {
        let mut reader = Reader::default();
        reader.cluster(top);
        for key in ["revision", "lip-pool", "lips-per-director", "session-copies", "site", "owner"]
        {
            if top.has(key) {
                let message = format!("an owner's file cannot have `{key}`");
                let hint = "keep only [[listener]] and [[group]]";
                top.report.invalid(&top.span_of(key), message, hint.to_owned());
            }
        }
        Some(CheckedCluster { spec: reader.spec, revision: None, warnings: Vec::new() })
    })
}

/// Reads one rule from an inline TOML table, whose braces are optional. The error gives the cause and the remedy.
pub fn parse_rule(text: &str) -> Result<RuleSpec, String> {
    read_inline(text, &keys::RULE, read_rule)
}

/// Collects the parts of a file that have been parsed so far. It keeps each valid listener and backend, and each group
/// that has at least a name. With these parts, the validation rules can run even when the file has other errors.
#[derive(Default)]
struct Reader {
    spec: ClusterSpec,
    spans: HashMap<Location, Range<usize>>,
    revision: Option<u64>,
    has_unnamed_group: bool,
    pool_has_errors: bool,
    /// The groups that have no `health` table.
    unchecked_groups: HashSet<String>,
    /// The listeners that have no `group` key.
    listeners_without_group: HashSet<String>,
    /// Whether a site was dropped because of an error.
    has_invalid_site: bool,
    /// The rules that have errors, by the indexes of listener and rule. They are kept, so that the positions of the
    /// other rules are correct in messages.
    invalid_rules: HashSet<(usize, usize)>,
}

impl Reader {
    fn span(&self, error: &SpecError) -> Range<usize> {
        let span = self
            .spans
            .get(&error.location)
            .or_else(|| self.spans.get(&error.location.with_key("")));
        span.cloned().unwrap_or(0..0)
    }

    /// Records the position of a table's header and of each key that is present.
    fn note_spans(&mut self, table: &Table<'_, '_>, location: Location) {
        for key in table.key_names().filter(|key| table.has(key)).chain([""]) {
            self.spans.entry(location.with_key(key)).or_insert(table.span_of(key));
        }
    }

    /// Reads the tables under a key, and returns those that have no errors. `location` maps an index in the result to
    /// its location.
    fn items<T: Settings>(
        &mut self,
        parent: &Table<'_, '_>,
        key: &str,
        location: impl Fn(usize) -> Location,
    ) -> Vec<T> {
        let mut items = Vec::new();
        for table in parent.tables(key) {
            if let Some(item) = read_complete(&table) {
                self.note_spans(&table, location(items.len()));
                items.push(item);
            }
        }
        items
    }

    /// Whether a rule is violated only because of a parse error that has already been reported.
    fn is_follow_up_error(&self, error: &SpecError) -> bool {
        match error.location {
            Location::Rule(listener, rule, _) if self.invalid_rules.contains(&(listener, rule)) => {
                true
            }
            Location::Listener(_, "group" | "protocol") if self.has_invalid_site => true,
            Location::Listener(_, "group")
            | Location::Site(_, "group")
            | Location::Rule(_, _, "group" | "split") => self.has_unnamed_group,
            Location::Cluster("lip-pool") => self.pool_has_errors,
            _ => false,
        }
    }

    fn cluster(&mut self, top: &Table<'_, '_>) {
        top.one_of("kind");
        self.revision = top.integer("revision").map(u64::from);
        let before = top.report.count();
        for (prefix, span) in top.prefixes("lip-pool").unwrap_or_default() {
            self.spans.insert(Location::LipPool(self.spec.lip_pool.len()), span);
            self.spec.lip_pool.push(prefix);
        }
        self.pool_has_errors = top.report.count() > before;
        self.spans.insert(Location::Cluster("lip-pool"), top.span_of("lip-pool"));
        let lips = top.integer("lips-per-director").and_then(|n| u16::try_from(n).ok());
        self.spec.lips_per_director = lips.unwrap_or(self.spec.lips_per_director);
        self.spec.session_copies = match top.one_of("session-copies") {
            Some("3") => SessionCopies::Three,
            Some("all") => SessionCopies::All,
            _ => SessionCopies::Five,
        };
        let key = "lips-per-director";
        self.spans.insert(Location::Cluster(key), top.span_of(key));
        for key in ["site", "listener", "group", "owner"] {
            self.spans.insert(Location::Cluster(key), top.span_of(key));
        }
        for table in top.tables("listener") {
            self.listener(&table);
        }
        for table in top.tables("group") {
            self.group(&table);
        }
        for table in top.tables("site") {
            self.site(&table);
        }
        self.complete_listeners();
        self.spec.derive_checks(|group| self.unchecked_groups.contains(&group.name));
        self.spec.owners = self.items(top, "owner", |index| Location::Owner(index, ""));
    }

    fn listener(&mut self, table: &Table<'_, '_>) {
        let (index, listener) = (self.spec.listeners.len(), read_complete::<ListenerSpec>(table));
        let mut rules = Vec::new();
        for (position, table) in table.tables("rule").iter().enumerate() {
            let before = table.report.count();
            rules.push(read_rule(table));
            if listener.is_some() {
                self.note_spans(table, Location::Rule(index, position, ""));
                if table.report.count() > before || table.has_unknown_key() {
                    self.invalid_rules.insert((index, position));
                }
            }
        }
        let Some(mut listener) = listener else { return };
        listener.options.http.rules = rules.into();
        listener.complete(&|key| table.has(key));
        if !table.has("group") {
            self.listeners_without_group.insert(listener.name.clone());
        }
        self.note_spans(table, Location::Listener(index, ""));
        self.spec.listeners.push(listener);
    }

    fn site(&mut self, table: &Table<'_, '_>) {
        let index = self.spec.sites.len();
        let before = table.report.count();
        let rule_tables = table.tables("rule");
        let mut site: SiteSpec = table.settings();
        site.http.rules = rule_tables.iter().map(read_rule).collect();
        let group = site.take_servers().unwrap_or_else(|error| {
            table.invalid("servers", &error.message, error.hint);
            None
        });
        if table.report.count() > before {
            self.has_invalid_site = true;
            return;
        }
        if let Some(group) = group {
            self.spans
                .insert(Location::Group(self.spec.groups.len(), ""), table.span_of("servers"));
            self.spec.groups.push(group);
        }
        self.note_spans(table, Location::Site(index, ""));
        for (position, table) in rule_tables.iter().enumerate() {
            self.note_spans(table, Location::SiteRule(index, position, ""));
        }
        self.spec.sites.push(site);
    }

    /// Adds the listeners that sites lack. A listener with sites has no group unless it names one.
    fn complete_listeners(&mut self) {
        let with_sites: HashSet<String> =
            self.spec.listeners_with_sites().into_iter().map(str::to_owned).collect();
        for listener in self.spec.listeners.iter_mut() {
            if with_sites.contains(&listener.name)
                && self.listeners_without_group.contains(&listener.name)
            {
                listener.group.clear();
            }
        }
        let declared = self.spec.listeners.len();
        self.spec.add_site_listeners();
        for (index, listener) in self.spec.listeners.iter().enumerate().skip(declared) {
            let has_vip = |site: &SiteSpec| site.fronts().any(|front| front.ip() == listener.vip);
            let site = self.spec.sites.iter().position(has_vip);
            if let Some(span) =
                site.and_then(|site| self.spans.get(&Location::Site(site, "address")))
            {
                self.spans.insert(Location::Listener(index, ""), span.clone());
            }
        }
    }

    fn group(&mut self, table: &Table<'_, '_>) {
        let index = self.spec.groups.len();
        let mut group: GroupSpec = table.settings();
        let before = table.report.count();
        let (health, also) = table.health().unzip();
        // After an error, a further check may lack keys, and validation would report that too.
        let also = also.flatten().filter(|_| table.report.count() == before);
        group.health = health.as_ref().and_then(read_complete).unwrap_or_default();
        if let Some(also) = also {
            group.health.set("also", Some(&also));
        }
        if group.name.is_empty() {
            // The group is dropped, but the errors in its tables are still reported.
            self.has_unnamed_group = true;
            let mut ignored = Reader::default();
            group.backends = ignored.items(table, "backend", |_| Location::Cluster("")).into();
            group.discovery = ignored.items(table, "discovery", |_| Location::Cluster(""));
            return;
        }
        if health.is_none() {
            self.unchecked_groups.insert(group.name.clone());
        }
        for table in [Some(table), health.as_ref()].into_iter().flatten() {
            self.note_spans(table, Location::Group(index, ""));
        }
        // A list of checks sets `also` without naming it.
        self.spans.entry(Location::Group(index, "also")).or_insert(table.span_of("health"));
        group.backends =
            self.items(table, "backend", |position| Location::Backend(index, position, "")).into();
        group.discovery =
            self.items(table, "discovery", |position| Location::Discovery(index, position, ""));
        self.spec.groups.push(group);
    }
}

fn read_rule(table: &Table<'_, '_>) -> RuleSpec {
    let before = table.report.count();
    let split: Vec<_> = table.tables("split").iter().map(Table::settings).collect();
    if table.has("split") && split.is_empty() && table.report.count() == before {
        table.invalid("split", "is empty", "list the groups, or omit it");
    }
    table.settings_over(RuleSpec { split, ..Default::default() })
}

/// Reads a table. Returns `None` if that reported an error.
fn read_complete<T: Settings>(table: &Table<'_, '_>) -> Option<T> {
    let before = table.report.count();
    let settings = table.settings();
    (table.report.count() == before).then_some(settings)
}
