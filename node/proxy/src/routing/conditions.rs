//! Tests a request against the conditions of one rule.
//!
//! Query parameters are decoded before they are compared, and regular expressions match bytes. Conditions never see an
//! owned header, such as the user's groups after a login.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::net::IpAddr;

use holdfast_schema::config::{FieldCondition, FieldTest, RuleSpec};
use http::header::{COOKIE, HOST};
use http::request::Parts;
use percent_encoding::percent_decode;
use regex::bytes::Regex;

use super::path::PathCondition;
use super::prefixes::Prefixes;

/// The parts of a request that consist of named fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Header,
    Cookie,
    Query,
}

type Pair<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// A request, or a connection of a `tls` listener, as the conditions see it.
pub(crate) struct Subject<'a> {
    /// The host name without a port.
    pub(super) host: &'a str,
    pub(super) client: IpAddr,
    pub(super) request: Option<&'a Parts>,
    fields: [OnceCell<Vec<Pair<'a>>>; 3],
}

impl<'a> Subject<'a> {
    pub fn new(host: &'a str, client: IpAddr, request: Option<&'a Parts>) -> Subject<'a> {
        Subject { host, client, request, fields: Default::default() }
    }

    /// The names and values in one part of the request. They are parsed at the first call, and sorted for searches.
    pub(super) fn fields(&self, place: Place) -> &[Pair<'a>] {
        let Some(request) = self.request else { return &[] };
        self.fields[place as usize].get_or_init(|| {
            let mut fields: Vec<Pair<'a>> = match place {
                Place::Header => (request.headers.iter())
                    .filter(|(name, _)| *name != HOST)
                    .map(|(name, value)| (name.as_str().as_bytes().into(), value.as_bytes().into()))
                    .chain([(b"host".into(), self.host.as_bytes().to_ascii_lowercase().into())])
                    .collect(),
                Place::Cookie => (request.headers.get_all(COOKIE).into_iter())
                    .flat_map(|field| pairs(field.as_bytes(), b';'))
                    .map(|(name, value)| (name.into(), unquoted(value).into()))
                    .collect(),
                Place::Query => pairs(request.uri.query().unwrap_or_default().as_bytes(), b'&')
                    .map(|(name, value)| (form_decoded(name), form_decoded(value)))
                    .collect(),
            };
            fields.sort_unstable();
            fields.dedup();
            fields
        })
    }
}

fn pairs(text: &[u8], separator: u8) -> impl Iterator<Item = (&[u8], &[u8])> {
    text.split(move |byte| *byte == separator).map(|pair| {
        let mut parts = pair.splitn(2, |byte| *byte == b'=').map(<[u8]>::trim_ascii);
        (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
    })
}

pub(super) fn unquoted(value: &[u8]) -> &[u8] {
    if let [b'"', inner @ .., b'"'] = value { inner } else { value }
}

fn form_decoded(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'+') {
        return percent_decode(text).into();
    }
    let spaced: Vec<u8> =
        text.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
    percent_decode(&spaced).collect()
}

pub(super) struct Field {
    pub place: Place,
    pub negated: bool,
    pub name: Vec<u8>,
    pub value: Option<Vec<u8>>,
    regex: Option<Regex>,
}

impl Field {
    fn new(place: Place, text: &str) -> anyhow::Result<Field> {
        let is_header = place == Place::Header;
        let FieldCondition { negated, name, test } =
            FieldCondition::parse(text, if is_header { ':' } else { '=' });
        let name = if is_header { name.to_ascii_lowercase().into() } else { name.into() };
        let (value, regex) = match test {
            FieldTest::Present => (None, None),
            FieldTest::Equals(value) => (Some(value.into()), None),
            FieldTest::Matches(pattern) => (None, Some(compile(pattern)?)),
        };
        Ok(Field { place, negated, name, value, regex })
    }

    fn holds(&self, subject: &Subject) -> bool {
        let fields = subject.fields(self.place);
        let first = fields.partition_point(|(name, _)| **name < *self.name);
        let mut named = fields[first..].iter().take_while(|(name, _)| **name == *self.name);
        let is_found = named.any(|(_, value)| {
            self.value.as_ref().is_none_or(|exact| **exact == **value)
                && self.regex.as_ref().is_none_or(|regex| regex.is_match(value))
        });
        is_found != self.negated
    }
}

fn compile(pattern: &str) -> anyhow::Result<Regex> {
    // The flag `(?s)` makes `.` match a line feed. Otherwise, a path with `%0A` would evade `^/admin/.*$`.
    let regex = holdfast_schema::pattern::compile(&format!("(?s){pattern}"));
    regex.map_err(|error| anyhow::anyhow!("a rule {}", error.message))
}

pub(super) struct Conditions {
    pub hosts: Vec<String>,
    pub path: PathCondition,
    pub regex: Option<Regex>,
    pub clients: Prefixes,
    pub fields: Vec<Field>,
    methods: Vec<String>,
}

impl Conditions {
    pub fn new(rule: &RuleSpec) -> anyhow::Result<Conditions> {
        let lists = [
            (Place::Header, &rule.headers),
            (Place::Cookie, &rule.cookies),
            (Place::Query, &rule.query),
        ];
        let fields =
            lists.iter().flat_map(|(place, list)| list.iter().map(|text| Field::new(*place, text)));
        Ok(Conditions {
            hosts: rule.hosts.clone(),
            path: match &rule.path_start {
                Some(start) => PathCondition::start(start),
                None => PathCondition::new(rule.path.as_deref(), rule.path_prefix.as_deref()),
            },
            regex: rule.path_regex.as_deref().map(compile).transpose()?,
            clients: Prefixes::new(&rule.clients),
            fields: fields.collect::<anyhow::Result<_>>()?,
            methods: rule.methods.clone(),
        })
    }

    pub fn hold(&self, subject: &Subject, path: &[u8]) -> bool {
        self.path.matches(path)
            && self.hold_except_path(subject)
            && self.regex.as_ref().is_none_or(|regex| regex.is_match(path))
    }

    pub fn hold_except_path(&self, subject: &Subject) -> bool {
        // Ignore the method's case. Some servers accept `delete` for `DELETE`, so a client could otherwise evade a
        // rule.
        let is_method = |name: &String| {
            subject.request.is_some_and(|r| name.eq_ignore_ascii_case(r.method.as_str()))
        };
        (self.hosts.is_empty()
            || self.hosts.iter().any(|pattern| host_matches(pattern, subject.host)))
            && (self.methods.is_empty() || self.methods.iter().any(is_method))
            && (self.clients.all().is_empty() || self.clients.longest(subject.client).is_some())
            && self.fields.iter().all(|field| field.holds(subject))
    }

    pub fn ignore_path(&self) -> bool {
        matches!(self.path, PathCondition::Any) && self.regex.is_none()
    }
}

fn host_matches(pattern: &str, host: &str) -> bool {
    let host = host.as_bytes();
    match pattern.strip_prefix('*').map(str::as_bytes) {
        Some(suffix) => {
            host.len() > suffix.len()
                && host[host.len() - suffix.len()..].eq_ignore_ascii_case(suffix)
        }
        None => host.eq_ignore_ascii_case(pattern.as_bytes()),
    }
}
