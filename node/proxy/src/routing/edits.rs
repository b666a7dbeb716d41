//! Sets and removes the headers that a listener or a rule names.
//!
//! An edit of a request also removes the named field from the trailers, and removes the variants of its name that
//! differ only in punctuation.

use std::borrow::Cow;
use std::sync::Arc;

use anyhow::Context as _;
use holdfast_schema::config::{HttpOptions, Template, split_header};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::variables::Variables;

#[derive(Clone, Default, PartialEq)]
pub(crate) struct Edits(Arc<Vec<Edit>>);

#[derive(Clone, PartialEq)]
enum Edit {
    Remove(HeaderName),
    Set(HeaderName, Value),
    Append(HeaderName, Value),
}

#[derive(Clone, PartialEq)]
enum Value {
    Fixed(HeaderValue),
    Variable(Template),
}

/// Normalizes a header name, so that its different spellings compare equal. See [`HttpOptions::canonical_header`].
#[inline]
pub(crate) fn canonical(name: &HeaderName) -> Cow<'_, str> {
    let name = name.as_str();
    if name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'-' | b'0'..=b'9')) {
        name.into()
    } else {
        HttpOptions::canonical_header(name).into()
    }
}

impl Edit {
    fn name(&self) -> &HeaderName {
        let (Edit::Remove(name) | Edit::Set(name, _) | Edit::Append(name, _)) = self;
        name
    }
}

impl Value {
    fn get(&self, variables: Variables) -> HeaderValue {
        match self {
            Value::Fixed(value) => value.clone(),
            // Trim the spaces that an empty variable can leave at either end, because HTTP/2 forbids them. The
            // conversion cannot fail, because no variable contains a control character.
            Value::Variable(template) => {
                HeaderValue::from_bytes(variables.in_header(template).trim_matches(' ').as_bytes())
                    .unwrap_or(const { HeaderValue::from_static("") })
            }
        }
    }
}

impl Edits {
    /// Appends the header removals, then the header assignments. If `set` names a header several times, the header
    /// receives all of those values.
    pub(super) fn then(mut self, remove: &[String], set: &[String]) -> anyhow::Result<Edits> {
        for name in remove {
            let parsed = name.parse().with_context(|| format!("{name:?} is not a header name"))?;
            Arc::make_mut(&mut self.0).push(Edit::Remove(parsed));
        }
        let mut names = Vec::new();
        for line in set {
            let parsed = split_header(line).and_then(|(name, text)| {
                Some((
                    name.parse::<HeaderName>().ok()?,
                    text,
                    HeaderValue::from_bytes(text.as_bytes()).ok()?,
                ))
            });
            let (name, text, value) =
                parsed.with_context(|| format!("{line:?} is not a header"))?;
            // Release 0.6.0 could store unknown variables, which it sent as they are.
            let template = Template::parse(text).ok().filter(|_| text.contains('{'));
            let value = template.map_or(Value::Fixed(value), Value::Variable);
            if names.contains(&name) {
                Arc::make_mut(&mut self.0).push(Edit::Append(name, value));
            } else {
                names.push(name.clone());
                Arc::make_mut(&mut self.0).push(Edit::Set(name, value));
            }
        }
        Ok(self)
    }

    /// Returns only the edits for proxy-owned headers, whose values the proxy sets itself. The rule's `Restrictions`
    /// apply these edits too.
    pub(super) fn of_owned_headers(&self) -> Edits {
        let set = self.0.iter().filter(|edit| matches!(edit, Edit::Set(..))).map(Edit::name);
        let set: Vec<_> =
            set.filter(|name| !HttpOptions::is_client_header(&canonical(name))).collect();
        Edits(Arc::new(self.0.iter().filter(|edit| set.contains(&edit.name())).cloned().collect()))
    }

    /// Whether any edit applies to the header `name`. Names are compared in their canonical form.
    pub(super) fn covers(&self, name: &HeaderName) -> bool {
        (self.0.iter().map(Edit::name)).any(|edited| {
            edited.as_str().len() == name.as_str().len() && canonical(edited) == canonical(name)
        })
    }

    /// Removes each of the client's headers for which there is an edit.
    pub fn remove_edited(&self, headers: &mut HeaderMap) {
        if !self.0.is_empty() {
            for name in headers.keys().filter(|name| self.covers(name)).cloned().collect::<Vec<_>>()
            {
                headers.remove(name);
            }
        }
    }

    pub fn apply(&self, headers: &mut HeaderMap, variables: Variables) {
        for edit in self.0.iter() {
            match edit {
                Edit::Remove(name) => drop(headers.remove(name)),
                Edit::Set(name, value) => drop(headers.insert(name, value.get(variables))),
                Edit::Append(name, value) => drop(headers.append(name, value.get(variables))),
            }
        }
    }
}
