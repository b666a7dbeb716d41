//! Matches paths against rules.
//!
//! A path is forwarded as the client sent it, and servers differ in how they normalize `..`, `//`, `%2F`, `\` and `;`.
//! Each possible normalization is a *reading*. A path is accepted only if all of its readings are treated alike.
//!
//! A path is ambiguous, and receives status 400, if it has more than 64 readings or if they total more than 64 KiB.

use std::borrow::Cow;

use percent_encoding::percent_decode;

pub(super) enum PathCondition {
    Any,
    Exact(Vec<u8>),
    /// The leading segments, without a final slash.
    Prefix(Vec<u8>),
    Start(Vec<u8>),
}

impl PathCondition {
    pub fn new(exact: Option<&str>, prefix: Option<&str>) -> PathCondition {
        match (exact, prefix.map(|prefix| prefix.trim_end_matches('/'))) {
            (Some(path), _) => PathCondition::Exact(read(path.as_bytes(), 0)),
            (None, None | Some("")) => PathCondition::Any,
            (None, Some(prefix)) => PathCondition::Prefix(read(prefix.as_bytes(), 0)),
        }
    }

    pub fn start(text: &str) -> PathCondition {
        PathCondition::Start(read(text.as_bytes(), 0))
    }

    pub fn matches(&self, path: &[u8]) -> bool {
        match self {
            PathCondition::Any => true,
            PathCondition::Exact(exact) => path == exact,
            PathCondition::Start(start) => path.starts_with(start),
            PathCondition::Prefix(prefix) => {
                matches!(path.strip_prefix(prefix.as_slice()), Some([] | [b'/', ..]))
            }
        }
    }
}

// A *reading* is one way in which a server may normalize a path, expressed as a combination of these bits. Every
// reading decodes percent-encoding, except for `%2F`.
const ENCODED_SLASH_SEPARATES: u8 = 1;
const BACKSLASH_SEPARATES: u8 = 2;
const PARAMETERS_ARE_IGNORED: u8 = 4;
const SLASHES_ARE_MERGED: u8 = 8;
const DOTS_ARE_RESOLVED: u8 = 16;
const ENCODED_DOTS_ARE_RESOLVED: u8 = 32;
const ENCODED_BACKSLASH_SEPARATES: u8 = 64;
/// A server that parses the target as a URL reference reads `//name/path` as a host and a path.
const HOST_IS_SKIPPED: u8 = 128;

// A path that exceeds either of these limits is treated as ambiguous.
const MAX_READINGS: usize = 64;
const MAX_BYTES_READ: usize = 64 << 10;

/// Applies `decide` to every reading (possible normalization) of `path`, and combines the results with `merge`. `merge`
/// returns `None` if two results conflict.
pub(super) fn agreed<T>(
    path: &[u8],
    decide: impl Fn(&[u8]) -> T,
    merge: impl Fn(T, T) -> Option<T>,
) -> Option<T> {
    let unusual = |pair: &[u8]| matches!(pair, [_, b'%' | b'\\' | b';'] | [b'/', b'/' | b'.']);
    if !path.windows(2).any(unusual) {
        return Some(decide(path));
    }
    let relevant = relevant_bits(path);
    let count = 1 << relevant.count_ones();
    if count > MAX_READINGS || count * path.len() > MAX_BYTES_READ {
        return None;
    }
    // If normalization adds a final slash that the client did not write, also call `decide` without that slash. Some
    // servers drop that slash, and serve the file `/a` for `/a/.`.
    let implies_slash = !matches!(path.rsplit(|byte| *byte == b'/').next(), Some([] | [b';', ..]));
    let decide_reading = |reading| {
        let path = read(path, reading);
        match path.iter().rposition(|byte| *byte != b'/') {
            Some(last) if implies_slash && last + 1 < path.len() => {
                merge(decide(&path), decide(&path[..=last]))
            }
            _ => Some(decide(&path)),
        }
    };
    let mut readings = (1..=relevant).filter(|reading| reading & !relevant == 0);
    readings.try_fold(decide_reading(0)?, |merged, reading| merge(merged, decide_reading(reading)?))
}

/// Whether any possible normalization of a path has the segment `..`.
pub(super) fn has_parent_segment(path: &str) -> bool {
    let decoded: Cow<[u8]> = percent_decode(path.as_bytes()).into();
    decoded.split(|byte| b"/\\;".contains(byte)).any(|segment| segment == b"..")
}

/// Whether resolving the path as a URL reference could change it. That is the case if a server could find a leading
/// host, a dot segment or a backslash separator in the path.
pub(crate) fn needs_resolution(path: &str) -> bool {
    let decoded: Cow<[u8]> = percent_decode(path.as_bytes()).into();
    begins_with_host(&decoded)
        || decoded.strip_prefix(b"/;").is_some_and(|rest| rest.contains(&b'/'))
        || path.contains('\\')
        || decoded
            .split(|byte| b"/\\;".contains(byte))
            .any(|segment| matches!(segment, b"." | b".."))
}

/// The bits that can change the reading of a path.
fn relevant_bits(path: &[u8]) -> u8 {
    let has = |text: &[u8]| path.windows(text.len()).any(|part| part.eq_ignore_ascii_case(text));
    let bit = |bit: u8, condition: bool| if condition { bit } else { 0 };
    let separators = bit(ENCODED_SLASH_SEPARATES, has(b"%2f"))
        | bit(BACKSLASH_SEPARATES, has(b"\\"))
        | bit(ENCODED_BACKSLASH_SEPARATES, has(b"%5c"))
        | bit(PARAMETERS_ARE_IGNORED, has(b";"));
    separators
        | bit(SLASHES_ARE_MERGED, separators != 0 || has(b"//"))
        | bit(DOTS_ARE_RESOLVED, has(b"."))
        | bit(ENCODED_DOTS_ARE_RESOLVED, has(b"%2e"))
        | bit(HOST_IS_SKIPPED, begins_with_host(path))
}

fn begins_with_host(path: &[u8]) -> bool {
    matches!(path, [b'/', b'/' | b'\\', ..])
}

fn read(path: &[u8], reading: u8) -> Vec<u8> {
    let on = |bit: u8| reading & bit != 0;
    let mut result = Vec::with_capacity(path.len());
    let mut rest = Some(path.strip_prefix(b"/").unwrap_or(path));
    if on(HOST_IS_SKIPPED) && begins_with_host(path) {
        let slashes = path.iter().take_while(|byte| b"/\\".contains(byte)).count();
        let (_host, after) = split_segment(&path[slashes..], reading & BACKSLASH_SEPARATES);
        rest = Some(after.unwrap_or_default());
    }
    while let Some(text) = rest {
        let mut segment;
        (segment, rest) = split_segment(text, reading);
        if on(PARAMETERS_ARE_IGNORED) {
            segment = segment.split(|byte| *byte == b';').next().unwrap_or_default();
        }
        let decoded: Cow<[u8]> = percent_decode(segment).into();
        let resolved =
            on(if *decoded == *segment { DOTS_ARE_RESOLVED } else { ENCODED_DOTS_ARE_RESOLVED });
        match &*decoded {
            b".." if resolved => {
                result.truncate(result.iter().rposition(|byte| *byte == b'/').unwrap_or(0));
            }
            b"." if resolved => {}
            b"" if on(SLASHES_ARE_MERGED) => {}
            name => {
                result.push(b'/');
                for byte in name {
                    match byte {
                        b'/' => result.extend_from_slice(b"%2F"),
                        byte => result.push(*byte),
                    }
                }
                continue;
            }
        }
        if rest.is_none() {
            result.push(b'/');
        }
    }
    result
}

/// Returns the first segment, and the text after its separator if there is one.
fn split_segment(text: &[u8], reading: u8) -> (&[u8], Option<&[u8]>) {
    for index in 0..text.len() {
        let length = match text[index..] {
            [b'/', ..] => 1,
            [b'\\', ..] if reading & BACKSLASH_SEPARATES != 0 => 1,
            [b'%', b'5', b'c' | b'C', ..] if reading & ENCODED_BACKSLASH_SEPARATES != 0 => 3,
            [b'%', b'2', b'f' | b'F', ..] if reading & ENCODED_SLASH_SEPARATES != 0 => 3,
            _ => continue,
        };
        return (&text[..index], Some(&text[index + length..]));
    }
    (text, None)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn shortcuts_agree_with_trying_every_reading(
            path in r"/(/|/|a|admin|\.|\.\.|%2e|%2F|%5c|%61|\\|;){0,8}",
        ) {
            prop_assume!(1 << relevant_bits(path.as_bytes()).count_ones() <= MAX_READINGS);
            for condition in [PathCondition::new(None, Some("/admin")), PathCondition::new(Some("/a/"), None)] {
                let mut readings: Vec<_> = (0..=u8::MAX).map(|reading| read(path.as_bytes(), reading)).collect();
                if !path.ends_with('/') && !path.rsplit('/').next().unwrap().starts_with(';') {
                    for mut reading in readings.clone() {
                        while reading.pop_if(|byte| *byte == b'/').is_some() {}
                        readings.push(reading);
                    }
                }
                let results: Vec<bool> = readings.iter().map(|reading| condition.matches(reading)).collect();
                let expected = results.iter().all(|result| *result == results[0]).then_some(results[0]);
                let same = |one, other| (one == other).then_some(one);
                prop_assert_eq!(agreed(path.as_bytes(), |path| condition.matches(path), same), expected);
            }
        }
    }
}
