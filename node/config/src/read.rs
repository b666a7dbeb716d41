//! Parses the TOML tables of a configuration file and collects every error. The parser follows the key table in
//! `keys`, which defines the type, range and default of every key.

use std::cell::{Cell, RefCell};
use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::PathBuf;

use holdfast_schema::config::keys::{self, Key, Kind, Presence};
use holdfast_schema::config::values::{EMPTY_CONDITION_HINT, ValueError, list, problem};
use holdfast_schema::config::{
    CheckStep, Fields, HealthCheck, Setting, Settings, Value, closest, limits,
};
use holdfast_schema::prefix::Prefix;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::error::{ConfigError, ConfigErrors, Source};
use super::text::{unquoted_non_ascii, unquoted_range};
use super::values::{parse_prefixes, read_value, string, type_name};

const LIST_FILE_HINT: &str = "a cluster file cannot include another file: list the prefixes here, or use \
                              `holdfast listener set NAME` with `--allow @FILE` or `--deny @FILE`";

/// The kinds of configuration file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileKind {
    /// The settings of one machine.
    Node,
    /// The services of the whole cluster.
    Cluster,
}

impl FileKind {
    fn word(self) -> &'static str {
        match self {
            FileKind::Node => "node",
            FileKind::Cluster => "cluster",
        }
    }

    fn section(self) -> &'static keys::Section {
        match self {
            FileKind::Node => &super::NODE,
            FileKind::Cluster => &keys::CLUSTER,
        }
    }

    fn reader(self) -> &'static str {
        match self {
            FileKind::Node => "`holdfastd --config FILE`",
            FileKind::Cluster => "`holdfast apply -f FILE`",
        }
    }
}

/// Determines the kind of a file, ignoring the file's errors. If `kind` is missing or mistyped, the kind is inferred
/// from the other top-level keys, so that those keys are not all reported as unknown.
pub fn kind_of(text: &str) -> Option<FileKind> {
    if text.len() > limits::FILE_BYTES {
        return None;
    }
    let (document, _) = DeTable::parse_recoverable(text);
    kind_in(document.get_ref())
}

fn kind_in(document: &DeTable<'_>) -> Option<FileKind> {
    let declared = document.get("kind").and_then(|kind| kind.get_ref().as_str());
    let known_keys = |kind: FileKind| {
        document.keys().filter(|key| kind.section().key(key.get_ref().as_ref()).is_some()).count()
    };
    match declared {
        Some("node") => Some(FileKind::Node),
        Some("cluster") => Some(FileKind::Cluster),
        _ => match known_keys(FileKind::Node).cmp(&known_keys(FileKind::Cluster)) {
            Ordering::Greater => Some(FileKind::Node),
            Ordering::Less => Some(FileKind::Cluster),
            Ordering::Equal => None,
        },
    }
}

/// A file with this many syntax errors and few assignments has another format, and gets a single error.
const FOREIGN_ERRORS: usize = 5;

/// The maximum number of errors, after which the reader ignores the rest of the file. It is also the maximum length of
/// a TOML array of tables.
const MAX_ERRORS: usize = 100_000;
const MAX_TABLES: usize = 100_000;

/// After this many errors, unknown keys get no hints, because finding a hint requires a comparison with every known
/// key.
const MAX_HINTS: usize = 1_000;

/// Parses a file of the given kind by passing its top-level table to `body`. `body` returns `None` if it reported an
/// error.
pub(super) fn read_file<T>(
    text: &str,
    file: &str,
    kind: FileKind,
    body: impl FnOnce(&Table<'_, '_>) -> Option<T>,
) -> Result<T, ConfigErrors> {
    let report = Report { source: Source::new(file, text), errors: RefCell::default() };
    if text.len() > limits::FILE_BYTES {
        // Do not report the file's size, because the caller may have read only its beginning.
        let message = format!(
            "the file is too large; a configuration may have at most {} bytes",
            limits::FILE_BYTES
        );
        report.add(&(0..0), Class::Value, message, "split the services over several clusters");
        return Err(report.finish());
    }
    let (document, syntax) = DeTable::parse_recoverable(text);
    let assignments = text.lines().filter(|line| line.contains('=')).count();
    if syntax.len() >= FOREIGN_ERRORS.max(2 * assignments)
        && document.get_ref().get("kind").is_none()
    {
        let hint = "if it configures keepalived, IPVS, haproxy or nginx, `holdfast import FILE` converts it";
        report.add(&(0..0), Class::Syntax, "this is not a TOML file".to_owned(), hint);
        return Err(report.finish());
    }
    let mut lookalikes = HashMap::new();
    for error in &syntax {
        report.syntax(&error.span().unwrap_or(0..0), error.message(), &mut lookalikes);
    }
    let wrong_kind = kind_in(document.get_ref()).filter(|found| *found != kind);
    if let Some(found) = wrong_kind {
        // Report a single error instead of an "unknown key" for every line.
        let span = document.get_ref().get("kind").map_or(0..0, Spanned::span);
        let message =
            format!("this is a {} file, but a {} file is expected", found.word(), kind.word());
        report.add(&span, Class::Value, message, format!("{} reads it", found.reader()));
        return Err(report.finish());
    }
    let top = Table::new(&report, document.get_ref(), 0..0, kind.section(), String::new());
    let read = body(&top);
    top.finish();
    match read {
        Some(read) if report.errors.borrow().is_empty() => Ok(read),
        _ => Err(report.finish()),
    }
}

/// Parses one inline table of a section, whose braces are optional. The error is the first error's cause and remedy.
pub(super) fn read_inline<T>(
    text: &str,
    section: &'static keys::Section,
    body: impl FnOnce(&Table<'_, '_>) -> T,
) -> Result<T, String> {
    let text = text.trim();
    let text = if text.starts_with('{') { text.to_owned() } else { format!("{{ {text} }}") };
    let value =
        DeValue::parse(&text).map_err(|error| format!("TOML: {}", error.message().trim()))?;
    let table = value.get_ref().as_table().ok_or("it is not a table")?;
    let report = Report { source: Source::new("", &text), errors: RefCell::default() };
    let read = body(&Table::new(&report, table, 0..0, section, String::new()));
    match report.finish().0.first() {
        None => Ok(read),
        Some(error) if error.hint.is_empty() => Err(error.message.clone()),
        Some(error) => Err(format!("{} ({})", error.message, error.hint)),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    /// The text is not valid TOML.
    Syntax,
    /// A key is missing.
    Missing,
    /// A key or value is wrong.
    Value,
    /// Marks that the check stopped after `MAX_ERRORS` errors.
    Stopped,
}

/// Collects the errors of one file.
pub(super) struct Report<'t> {
    source: Source<'t>,
    errors: RefCell<Vec<(usize, Class, ConfigError)>>,
}

impl Report<'_> {
    /// Reports a TOML syntax error. If the line has a character that only looks like an ASCII character, such as a
    /// curly quote, a message about that character replaces the parser's message. `lookalikes` is a cache that maps the
    /// offset of each line searched so far to whether the line has such a character.
    fn syntax(&self, span: &Range<usize>, message: &str, lookalikes: &mut HashMap<usize, bool>) {
        let (start, line) = self.source.line_at(span.start);
        let explained = lookalikes.entry(start).or_insert_with(|| {
            let Some((at, found)) = unquoted_non_ascii(line) else {
                return false;
            };
            let span = start + at..start + at + found.len_utf8();
            let message = format!("TOML: the character U+{:04X} is not ASCII", u32::from(found));
            let hint = "outside strings, type straight quotes, ordinary spaces and plain hyphens";
            self.add(&span, Class::Syntax, message, hint);
            true
        });
        if *explained {
            return;
        }
        if let Some(range) = unquoted_range(line, span.start - start) {
            let span = start + range.start..start + range.end;
            let text = &line[range];
            if self.errors.borrow().last().is_none_or(|(at, _, _)| *at != span.start) {
                let message = format!("TOML: the range {text} has no quotes");
                self.add(&span, Class::Syntax, message, format!("write \"{text}\""));
            }
        } else {
            self.add(span, Class::Syntax, format!("TOML: {}", message.trim()), "");
        }
    }

    /// Whether there was a syntax error, in which case parts of the file may not have been parsed.
    pub(super) fn has_syntax_error(&self) -> bool {
        self.errors.borrow().iter().any(|(_, class, _)| *class == Class::Syntax)
    }

    fn add(&self, span: &Range<usize>, class: Class, message: String, hint: impl Into<String>) {
        if self.is_full() {
            return;
        }
        let mut errors = self.errors.borrow_mut();
        errors.push((span.start, class, self.source.error(span, message, hint.into())));
        if errors.len() == MAX_ERRORS {
            let message = format!("the check stopped after {MAX_ERRORS} errors");
            errors.push((0, Class::Stopped, self.source.error(&(0..0), message, String::new())));
        }
    }

    fn is_full(&self) -> bool {
        self.count() >= MAX_ERRORS
    }

    /// The number of errors that have been reported so far.
    pub(super) fn count(&self) -> usize {
        self.errors.borrow().len()
    }

    /// Reports an invalid value.
    pub(super) fn invalid(&self, span: &Range<usize>, message: String, hint: impl Into<String>) {
        self.add(span, Class::Value, message, hint);
    }

    /// Builds a warning for a location without recording it as an error.
    pub(super) fn note(&self, span: &Range<usize>, message: String, hint: String) -> ConfigError {
        self.source.error(span, message, hint)
    }

    fn finish(self) -> ConfigErrors {
        let mut errors = self.errors.into_inner();
        let syntax_error_lines: HashSet<usize> =
            errors.iter().filter(|(_, c, _)| *c == Class::Syntax).map(|(_, _, e)| e.line).collect();
        if !syntax_error_lines.is_empty() {
            // A syntax error can hide keys, so drop all "missing key" errors. Also drop value errors on lines that have
            // a syntax error.
            errors.retain(|(_, class, error)| match class {
                Class::Syntax | Class::Stopped => true,
                Class::Missing => false,
                Class::Value => !syntax_error_lines.contains(&error.line),
            });
        }
        errors.sort_by_key(|(at, _, _)| *at);
        ConfigErrors(errors.into_iter().map(|(_, _, error)| error).collect())
    }
}

/// A TOML table that is being parsed according to its section of the key table.
pub(super) struct Table<'r, 'd> {
    pub(super) report: &'r Report<'r>,
    table: &'d DeTable<'d>,
    span: Range<usize>,
    section: &'static keys::Section,
    /// The text that identifies the table in error messages, for example ` in [[listener]] "web"`.
    context: String,
    /// A bitmap of the keys that have been read, indexed by each key's position in the section. Debug builds assert
    /// that all keys are read.
    keys_read: Cell<u128>,
}

impl<'r, 'd> Table<'r, 'd> {
    fn new(
        report: &'r Report<'r>,
        table: &'d DeTable<'d>,
        span: Range<usize>,
        section: &'static keys::Section,
        parent_context: String,
    ) -> Table<'r, 'd> {
        let name = table.get("name").and_then(|name| name.get_ref().as_str());
        let context = match (section.title, name) {
            ("", _) => String::new(),
            (title, Some(name)) => {
                // Every error in the table repeats this text, so an overlong name is shortened.
                let mut chars = name.chars();
                let start: String = chars.by_ref().take(2 * limits::NAME_CHARS).collect();
                let rest = if chars.next().is_some() { "..." } else { "" };
                format!(" in {title} \"{}{rest}\"{parent_context}", start.escape_debug())
            }
            (title, None) => format!(" in {title}{parent_context}"),
        };
        let this = Table { report, table, span, section, context, keys_read: Cell::new(0) };
        this.refuse_unknown_keys();
        this
    }

    fn refuse_unknown_keys(&self) {
        for key in self.table.keys().take_while(|_| !self.report.is_full()) {
            let name = key.get_ref().as_ref();
            if self.section.key(name).is_some() {
                continue;
            }
            let context = &self.context;
            if let Some(refused) =
                self.section.unsupported.iter().find(|r| r.name == name.replace('_', "-"))
            {
                let message = format!("`{name}`{context} is not a key");
                self.report.invalid(&key.span(), message, refused.hint);
                continue;
            }
            let known = || self.section.keys().map(|key| key.name);
            let hint = match (self.report.count() < MAX_HINTS).then(|| closest(name, known())) {
                Some(Some(suggestion)) => format!("did you mean `{suggestion}`?"),
                Some(None) => format!("the keys here are {}", list(known())),
                None => String::new(),
            };
            let message = format!("unknown key `{}`{context}", name.escape_debug());
            self.report.invalid(&key.span(), message, hint);
        }
    }

    /// Whether the table has a key that its section lacks.
    pub(super) fn has_unknown_key(&self) -> bool {
        self.table.keys().any(|key| self.section.key(key.get_ref().as_ref()).is_none())
    }

    /// Asserts that every key of the section was read, because an unread key would be ignored silently.
    pub(super) fn finish(&self) {
        debug_assert_eq!(
            self.keys_read.get(),
            (1u128 << self.section.keys().count()) - 1,
            "a key of {:?} is in the key table, but nothing reads it",
            self.section.title
        );
    }

    fn key(&self, name: &str) -> &'static Key {
        let found = self.section.keys().enumerate().find(|(_, key)| key.name == name);
        let (at, key) = found.expect("the key must be in the key table");
        self.keys_read.set(self.keys_read.get() | 1 << at);
        key
    }

    /// The span of a key's value, or of the table's header if the key is absent.
    pub(super) fn span_of(&self, name: &str) -> Range<usize> {
        self.table.get(name).map_or(self.span.clone(), Spanned::span)
    }

    /// Whether the key is present.
    pub(super) fn has(&self, name: &str) -> bool {
        self.table.contains_key(name)
    }

    /// Reports that the value of a key conflicts with other keys.
    pub(super) fn invalid(&self, name: &str, message: &str, hint: impl Into<String>) {
        let message = format!("`{name}`{} {message}", self.context);
        self.report.invalid(&self.span_of(name), message, hint);
    }

    fn missing(&self, key: &Key) {
        let message = format!("`{}` is missing{}", key.name, self.context);
        let example = match key.name {
            "kind" => {
                "the first line must give the kind of file: kind = \"node\" or kind = \"cluster\""
            }
            _ => key.summary(),
        };
        self.report.add(&self.span, Class::Missing, message, example);
    }

    fn value<T>(
        &self,
        name: &str,
        read: impl Fn(&DeValue<'_>, &'static Key) -> Result<T, ValueError>,
    ) -> Option<T> {
        let key = self.key(name);
        if let Some(value) = self.table.get(name) {
            match read(value.get_ref(), key) {
                Ok(read) => return Some(read),
                Err(p) => {
                    let message = format!("`{name}`{} {}", self.context, p.message);
                    self.report.invalid(&value.span(), message, p.hint);
                }
            }
            return None;
        }
        match key.presence {
            Presence::Required => {
                self.missing(key);
                None
            }
            Presence::Default(text) => {
                let value = DeValue::parse(text).expect("defaults in the key table are TOML");
                let read = read(value.get_ref(), key).ok();
                Some(read.expect("defaults in the key table are allowed values"))
            }
            Presence::Optional | Presence::Absent(_) => None,
        }
    }

    pub(super) fn typed<T: Setting>(&self, name: &str) -> Option<T> {
        T::from_value(&self.value(name, |value, key| read_value(key, value))?)
    }

    pub(super) fn name(&self, name: &str) -> Option<String> {
        self.typed(name)
    }

    pub(super) fn boolean(&self, name: &str) -> Option<bool> {
        self.typed(name)
    }

    pub(super) fn integer(&self, name: &str) -> Option<u32> {
        self.typed(name)
    }

    pub(super) fn one_of(&self, name: &str) -> Option<&'static str> {
        self.value(name, |value, key| {
            if !matches!(&key.kind, Kind::OneOf([first, ..]) if first.parse::<u32>().is_ok()) {
                return key.word(string(value)?);
            }
            // Accept an integer as well as a string, so that numeric keywords need no quotes.
            let word = match value {
                DeValue::Integer(number) => {
                    key.word(&number.to_string()).map_err(|_| format!("cannot be {number}"))
                }
                DeValue::String(text) => key.word(text).map_err(|error| error.message),
                other => Err(format!("cannot be {}", type_name(other))),
            };
            let hint = || format!("it can be {}", key.kind.keywords().join(", "));
            word.map_err(|message| problem(message, hint()))
        })
    }

    /// Reads keys of a node file. Missing keys and invalid values are reported and omitted.
    pub(super) fn node_fields(&self, keys: &[Key]) -> Fields {
        let value = |key: &Key| match key.kind {
            Kind::Path => self.path(key.name).to_value(),
            Kind::Interface => self.interface(key.name).to_value(),
            Kind::Texts if key.name == "extra-interfaces" => self.interfaces(key.name).to_value(),
            _ => self.value(key.name, |value, key| read_value(key, value)),
        };
        keys.iter().filter_map(|key| Some((key.name.to_owned(), value(key)?))).collect()
    }

    /// Reads the keys that are present, except nested tables. Invalid values are reported and omitted.
    fn fields(&self) -> Fields {
        let mut fields = Fields::new();
        for key in self.section.keys().filter(|key| !key.is_nested() && self.has(key.name)) {
            let value = match key.kind {
                Kind::Prefixes => self.prefixes(key.name).map(|all| {
                    let items = self.table.get(key.name).and_then(|value| value.get_ref().as_array());
                    if key.name == "allow" && items.is_some_and(|items| items.is_empty()) {
                        let hint = "to admit all clients, omit it; to admit none, deny \"0.0.0.0/0\" or \"::/0\"";
                        self.invalid(key.name, "is empty", hint.to_owned());
                    }
                    if key.name == "client" && items.is_some_and(|items| items.is_empty()) {
                        self.invalid(key.name, "is empty", EMPTY_CONDITION_HINT);
                    }
                    let texts = all.into_iter().map(|(prefix, _)| Value::text(prefix.unmapped()));
                    Value::List(texts.collect())
                }),
                Kind::Tables(_) => Some(self.inline_tables(key.name)),
                Kind::Overrides(_) => self.health().map(|(first, also)| {
                    let mut fields = first.fields();
                    fields.extend(also.map(|also| ("also".to_owned(), also)));
                    Value::Table(fields)
                }),
                _ => self.value(key.name, |value, key| read_value(key, value)),
            };
            if key.name == "host" && value == Some(Value::List(Vec::new())) {
                self.invalid(key.name, "is empty", "to match every host, omit it");
            }
            fields.extend(value.map(|value| (key.name.to_owned(), value)));
        }
        fields
    }

    /// Reads the key `steps` or `also` of a health check.
    pub(super) fn inline_tables(&self, name: &str) -> Value {
        let tables = self.tables(name);
        if name == "also" { list_of::<HealthCheck>(&tables) } else { list_of::<CheckStep>(&tables) }
    }

    /// Returns the table of the key `health`. If the key is a list, returns its first table, and the others as the value
    /// of `also`.
    pub(super) fn health(&self) -> Option<(Table<'r, 'd>, Option<Value>)> {
        let Some(items) = self.table.get("health").and_then(|value| value.get_ref().as_array())
        else {
            return Some((self.table("health")?, None));
        };
        let Some((first, further)) = items.split_first() else {
            self.invalid("health", "is empty", "for no check, write health = { type = \"none\" }");
            return None;
        };
        let first = self.item("health", first, &keys::HEALTH)?;
        if first.has("also") {
            first.invalid(
                "also",
                "cannot be used in a list of checks",
                "add its checks to the list",
            );
        }
        let further = further.iter().take_while(|_| !self.report.is_full());
        let further = further.filter_map(|item| self.item("health", item, &keys::FURTHER_CHECK));
        Some((first, Some(list_of::<HealthCheck>(&Vec::from_iter(further)))))
    }

    /// Reads all keys of the table, except nested tables. After an error, the affected key has its default value.
    pub(super) fn settings<T: Settings>(&self) -> T {
        self.settings_over(T::default())
    }

    /// Like [`Table::settings`], but starts from `settings`, in which the caller has set the nested tables.
    pub(super) fn settings_over<T: Settings>(&self, mut settings: T) -> T {
        let fields = self.fields();
        settings.update(&fields);
        let is_invalid = |name: &str| {
            let is_nested = self.section.key(name).is_some_and(Key::is_nested);
            self.has(name) && !fields.contains_key(name) && !is_nested
        };
        let mut refused = Vec::new();
        for key in self.section.keys() {
            // The conditions of a key cannot be evaluated if they depend on an invalid value.
            if key.only.iter().any(|only| is_invalid(only.key())) {
                continue;
            }
            if fields.contains_key(key.name) || key.is_nested() && settings.get(key.name).is_some()
            {
                if let Some(error) = settings.objection(key) {
                    self.invalid(key.name, &error.message, error.hint);
                    refused.push(key.name);
                }
            } else if matches!(key.presence, Presence::Required)
                && !self.has(key.name)
                && settings.objection(key).is_none()
            {
                self.missing(key);
            }
        }
        for name in refused {
            _ = settings.set(name, None);
        }
        settings
    }

    /// The names of all keys of the table's section.
    pub(super) fn key_names(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.section.keys().map(|key| key.name)
    }

    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        self.value(name, |value, _| {
            let text = string(value)?;
            if !text.starts_with('/') || text.contains('\0') {
                let message =
                    format!("is \"{}\", which is not an absolute path", text.escape_debug());
                return Err(problem(message, "it must begin with `/`"));
            }
            Ok(PathBuf::from(text))
        })
    }

    pub(super) fn interface(&self, name: &str) -> Option<String> {
        self.value(name, |value, _| Self::interface_name(string(value)?, "is"))
    }

    fn interfaces(&self, name: &str) -> Option<Vec<String>> {
        self.value(name, |value, _| {
            let items = value.as_array().ok_or_else(|| {
                let message = format!("must be a list of interfaces, not {}", type_name(value));
                problem(message, format!("for example {name} = [\"bond0.20\", \"bond0.30\"]"))
            })?;
            items
                .iter()
                .map(|item| Self::interface_name(string(item.get_ref())?, "contains"))
                .collect()
        })
    }

    fn interface_name(text: &str, verb: &str) -> Result<String, ValueError> {
        let bad = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
        let max = limits::INTERFACE_CHARS;
        if matches!(text, "" | "." | "..") || text.len() > max || text.contains(bad) {
            let message = format!(
                "{verb} \"{}\", which is not the name of an interface",
                text.escape_debug()
            );
            return Err(problem(message, format!("1 to {max} bytes, as `ip link` shows it")));
        }
        if matches!(text, "hf-local" | "hf-local-xdp")
            || ["hf-tc-", "hf-xsk-"].iter().any(|prefix| text.starts_with(prefix))
        {
            let message = format!("{verb} {text}, which the daemon creates for its own use");
            return Err(problem(message, "name another interface"));
        }
        Ok(text.to_owned())
    }

    /// Reads a list of prefixes, each with its span. Invalid prefixes are reported and omitted.
    pub(super) fn prefixes(&self, name: &str) -> Option<Vec<(Prefix, Range<usize>)>> {
        self.key(name);
        let Some(value) = self.table.get(name) else { return Some(Vec::new()) };
        let Some(items) = value.get_ref().as_array() else {
            let hint = match value.get_ref().as_str() {
                Some(text) if text.starts_with('@') => LIST_FILE_HINT.to_owned(),
                Some(text) => format!("in brackets: {name} = [\"{}\"]", text.escape_debug()),
                None => format!("for example {name} = [\"198.51.100.0/28\"]"),
            };
            let message = format!("must be a list of prefixes, not {}", type_name(value.get_ref()));
            self.invalid(name, &message, hint);
            return None;
        };
        let mut prefixes = Vec::new();
        for item in items.iter() {
            let read = string(item.get_ref()).and_then(|text| {
                parse_prefixes(name, text).map_err(|e| {
                    let example = "for example \"198.51.100.0/28\"";
                    let hint = if text.starts_with('@') { LIST_FILE_HINT } else { example };
                    problem(format!("contains an invalid prefix: {e}"), hint)
                })
            });
            match read {
                Ok(read) => prefixes.extend(read.into_iter().map(|prefix| (prefix, item.span()))),
                Err(p) => {
                    let message = format!("`{name}`{} {}", self.context, p.message);
                    self.report.invalid(&item.span(), message, p.hint);
                }
            }
        }
        Some(prefixes)
    }

    /// Returns the nested table that is the value of a key, or `None` if there is no such table.
    pub(super) fn table(&self, name: &str) -> Option<Table<'r, 'd>> {
        let (Kind::Table(section) | Kind::Overrides(section)) = self.key(name).kind else {
            unreachable!("{name} is not a table")
        };
        let value = self.table.get(name)?;
        match value.get_ref().as_table() {
            Some(table) => {
                Some(Table::new(self.report, table, value.span(), section, self.context.clone()))
            }
            None => {
                let message = format!("must be a table, not {}", type_name(value.get_ref()));
                self.invalid(name, &message, format!("write {}", section.title));
                None
            }
        }
    }

    /// Returns the list of nested tables that is the value of a key.
    pub(super) fn tables(&self, name: &str) -> Vec<Table<'r, 'd>> {
        let Kind::Tables(section) = self.key(name).kind else {
            unreachable!("{name} is not a list of tables")
        };
        let Some(value) = self.table.get(name) else { return Vec::new() };
        let Some(items) = value.get_ref().as_array() else {
            let message = format!("must be a list of tables, not {}", type_name(value.get_ref()));
            let brackets = if self.key(name).is_nested() { " with double brackets" } else { "" };
            self.invalid(name, &message, format!("write {}{brackets}", section.title));
            return Vec::new();
        };
        if items.len() > MAX_TABLES {
            let message = format!("has {} tables, far more than a cluster can have", items.len());
            self.invalid(name, &message, "split the services over several clusters");
            return Vec::new();
        }
        let items = items.iter().take_while(|_| !self.report.is_full());
        items.filter_map(|item| self.item(name, item, section)).collect()
    }

    /// Returns one table in the list that is the value of a key.
    fn item(
        &self,
        name: &str,
        item: &'d Spanned<DeValue<'d>>,
        section: &'static keys::Section,
    ) -> Option<Table<'r, 'd>> {
        let Some(table) = item.get_ref().as_table() else {
            let message =
                format!("`{name}` must be a list of tables, not of {}", type_name(item.get_ref()));
            self.report.invalid(&item.span(), message, format!("write {}", section.title));
            return None;
        };
        Some(Table::new(self.report, table, item.span(), section, self.context.clone()))
    }
}

fn list_of<T: Settings + Setting>(tables: &[Table<'_, '_>]) -> Value {
    Value::List(tables.iter().filter_map(|table| table.settings::<T>().to_value()).collect())
}
