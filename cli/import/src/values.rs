//! Parses the values whose syntax several programs share: numbers, durations, addresses, ports and variables.

use std::collections::HashMap;
use std::net::IpAddr;

use holdfast_schema::config::NumberSet;
use holdfast_schema::prefix::Prefix;

use super::Error;
use super::context::Context;
use super::statement::Place;

/// The service names that are known even on a machine without `/etc/services`.
const COMMON_SERVICES: &str = "ftp-data 20\nftp 21\nssh 22\ntelnet 23\nsmtp 25\ndomain 53\nhttp 80 www\npop3 110\n\
    ntp 123\nimap 143 imap2\nldap 389\nhttps 443\nsubmissions 465 smtps\nsyslog 514\nsubmission 587\nldaps 636\n\
    imaps 993\npop3s 995\nradius 1812\nnfs 2049\nmysql 3306\nsip 5060\npostgresql 5432 postgres\namqp 5672\n\
    redis 6379\nhttp-alt 8080 webcache";

/// Maps service names to ports. `services` has the format of `/etc/services`.
pub fn port_names(services: &str) -> HashMap<&str, u16> {
    let mut ports = HashMap::new();
    for line in COMMON_SERVICES.lines().chain(services.lines()) {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let name = words.next();
        if let Some(port) =
            words.next().and_then(|word| word.split('/').next()?.parse::<u16>().ok())
        {
            ports.extend(name.into_iter().chain(words).map(|name| (name, port)));
        }
    }
    ports
}

pub fn number(text: &str) -> Option<u32> {
    text.parse().ok()
}

/// Parses a decimal or hexadecimal firewall mark.
pub fn mark(text: &str) -> Option<u32> {
    text.strip_prefix("0x").map_or_else(|| number(text), |hex| u32::from_str_radix(hex, 16).ok())
}

pub fn owned(text: &str) -> Option<String> {
    Some(text.to_owned())
}

/// If a regular expression has no operators, returns the literal text that it matches.
pub fn literal_pattern(pattern: &str) -> Option<String> {
    let has_operator = pattern.contains(|c| "\\^$.|?*+()[]{}".contains(c));
    (!pattern.is_empty() && !has_operator).then(|| pattern.to_owned())
}

/// Returns the HTTP error status codes that occur in `words`.
pub fn error_statuses<'w>(words: impl Iterator<Item = &'w str>) -> Option<NumberSet> {
    let codes = words.filter_map(|word| word.parse::<u16>().ok());
    NumberSet::new(codes.filter(|code| (400..600).contains(code)).map(|code| code..=code))
}

/// Returns `set` minus `removed`, or `None` if the result is empty.
pub fn without(set: &NumberSet, removed: &NumberSet) -> Option<NumberSet> {
    let mut kept = Vec::new();
    for range in set.ranges() {
        let first = removed.ranges().partition_point(|gap| gap.end() < range.start());
        let mut start = Some(*range.start());
        for gap in removed.ranges()[first..].iter().take_while(|gap| gap.start() <= range.end()) {
            kept.extend(start.zip(gap.start().checked_sub(1)).map(|(start, end)| start..=end));
            start = gap.end().checked_add(1);
        }
        kept.extend(start.map(|start| start..=*range.end()));
    }
    NumberSet::new(kept)
}

/// Parses a duration such as `1.5`, `30s` or `1h30m` into milliseconds. `unit` applies to a bare number.
fn duration(text: &str, unit: f64) -> Option<u32> {
    let (mut rest, mut millis) = (text, 0.0);
    loop {
        let (digits, tail) = rest.split_at(rest.find(char::is_alphabetic).unwrap_or(rest.len()));
        let (suffix, tail) =
            tail.split_at(tail.find(|c: char| !c.is_alphabetic()).unwrap_or(tail.len()));
        let factor = match suffix {
            "" => unit,
            "us" => 0.001,
            "ms" => 1.0,
            "s" | "sec" => 1e3,
            "m" | "min" => 6e4,
            "h" => 36e5,
            "d" => 864e5,
            "w" => 6048e5,
            _ => return None,
        };
        millis += factor * digits.parse::<f64>().ok().filter(|value| *value >= 0.0)?;
        if tail.is_empty() {
            // The conversion saturates.
            return Some(millis.round() as u32);
        }
        rest = tail;
    }
}

/// Parses a duration into milliseconds. A bare number is in seconds.
pub fn seconds(text: &str) -> Option<u32> {
    duration(text, 1e3)
}

/// Parses a duration into milliseconds. A bare number is in milliseconds.
pub fn millis(text: &str) -> Option<u32> {
    duration(text, 1.0)
}

/// Parses a prefix length or an IPv4 netmask.
pub fn prefix_length(text: &str) -> Option<u8> {
    let from_mask = || {
        let mask = u32::from(text.parse::<std::net::Ipv4Addr>().ok()?);
        (mask.leading_ones() == mask.count_ones()).then_some(mask.leading_ones() as u8)
    };
    text.parse().ok().filter(|length| *length <= 128).or_else(from_mask)
}

/// Parses an address with an optional length or netmask, and clears the host bits.
pub fn prefix(text: &str) -> Option<Prefix> {
    match text.split_once('/') {
        None => text.parse().ok().map(Prefix::host),
        Some((address, length)) => {
            Some(Prefix::containing(address.parse().ok()?, prefix_length(length)?))
        }
    }
    .map(Prefix::unmapped)
}

/// Splits `HOST:PORT`, `[HOST]:PORT` or `HOST` at the last colon. The port is empty if there is none.
pub fn split_port(text: &str) -> (&str, &str) {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, port)) => (host, port.trim_start_matches(':')),
        None => text.rsplit_once(':').unwrap_or((text, "")),
    }
}

pub fn address(text: &str) -> Option<IpAddr> {
    text.trim_matches(['[', ']']).parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// The variables that a file defines. The importer's own environment is never consulted.
#[derive(Default)]
pub struct Variables(HashMap<String, String>);

impl Variables {
    /// Records a definition of the form `NAME=VALUE`. Returns false if the text is not a definition.
    pub fn define(&mut self, text: &str) -> bool {
        let is_name = |name: &str| !name.is_empty() && name.chars().all(is_name_char);
        let definition = text.split_once('=').map(|(name, value)| (name.trim_end(), value));
        let Some((name, value)) = definition.filter(|(name, _)| is_name(name)) else {
            return false;
        };
        self.0.insert(name.to_owned(), value.trim().to_owned());
        true
    }

    /// Replaces `$NAME`, `${NAME}` and `${NAME-DEFAULT}`. An undefined variable stays as it is.
    pub fn expand(
        &self,
        context: &mut Context<'_>,
        place: Place,
        text: &str,
    ) -> Result<String, Error> {
        let mut parts = text.split('$');
        let mut out = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (inner, rest) = match part.strip_prefix('{').and_then(|part| part.split_once('}')) {
                Some(braced) => braced,
                None => part.split_at(part.find(|c| !is_name_char(c)).unwrap_or(part.len())),
            };
            let (name, default) =
                inner.split_once('-').map_or((inner, None), |(n, d)| (n, Some(d)));
            match self.0.get(name.trim_end_matches(':')).map(String::as_str).or(default) {
                Some(value) => {
                    context.spend_bytes(place, value.len())?;
                    out.extend([value, rest]);
                }
                None => out.extend(["$", part]),
            }
        }
        Ok(out)
    }
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Splits a line into words as a shell does, up to the first of the `comments` outside quotes. Each of the
/// `separators` is a word of its own, except within `${NAME}`.
pub fn split_words(line: &str, comments: &[char], separators: &[char]) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    for c in line.chars() {
        match quote {
            Some(end) if c == end => {
                quote = None;
                word.get_or_insert_default().extend((c == '}').then_some(c));
            }
            Some(_) => word.get_or_insert_default().push(c),
            None if c == '"' || c == '\'' => quote = Some(c),
            None if c == '{' && word.as_ref().is_some_and(|word| word.ends_with('$')) => {
                quote = Some('}');
                word.get_or_insert_default().push(c);
            }
            None if comments.contains(&c) => break,
            None if c.is_whitespace() => words.extend(word.take()),
            None if separators.contains(&c) => {
                words.extend(word.take().into_iter().chain([c.to_string()]))
            }
            None => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    words
}
