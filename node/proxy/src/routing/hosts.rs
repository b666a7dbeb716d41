//! Finds the most specific of several host patterns that matches a name.

use std::borrow::Cow;
use std::collections::HashMap;

/// The length of the longest host name (RFC 1035 section 2.3.4).
const NAME_BYTES: usize = 253;

/// A value for each pattern. A wildcard is stored without its `*`, and the empty pattern matches every name.
pub(super) struct Hosts<T>(HashMap<Box<str>, T>);

impl<T> Default for Hosts<T> {
    fn default() -> Self {
        Hosts(HashMap::new())
    }
}

impl<T> Hosts<T> {
    pub fn insert(&mut self, pattern: &str, value: T) {
        self.0.insert(pattern.trim_start_matches('*').into(), value);
    }

    /// Tries the name itself, then the wildcards from the longest to the shortest, and then the empty pattern.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&T> {
        if self.0.is_empty() {
            return None;
        }
        let has_capitals = name.bytes().any(|byte| byte.is_ascii_uppercase());
        let name = if has_capitals { Cow::Owned(name.to_ascii_lowercase()) } else { name.into() };
        let endings = name.match_indices('.').map(|(at, _)| &name[at..]);
        let patterns = [&*name].into_iter().chain(endings).chain([""]);
        patterns
            .filter(|pattern| pattern.len() <= NAME_BYTES)
            .find_map(|pattern| self.0.get(pattern))
    }
}
