//! Sets and removes the headers that a listener or a rule names.

use std::sync::Arc;

use anyhow::Context as _;
use holdfast_schema::config::{Template, split_header};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::variables::{Variables, template};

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

impl Value {
    fn get(&self, variables: Variables) -> HeaderValue {
        match self {
            Value::Fixed(value) => value.clone(),
            // HTTP/2 forbids the outer spaces that an empty variable can leave. No variable has a control character.
            Value::Variable(template) => {
                HeaderValue::from_str(variables.in_header(template).trim_matches(' '))
                    .unwrap_or(const { HeaderValue::from_static("") })
            }
        }
    }
}

impl Edits {
    /// Appends the header removals, then the header assignments. A name that is set repeatedly gets all values.
    pub(super) fn then(
        mut self,
        remove: &[String],
        set: &[String],
        has_variables: bool,
    ) -> anyhow::Result<Edits> {
        for name in remove {
            let parsed = name.parse().with_context(|| format!("{name:?} is not a header name"))?;
            Arc::make_mut(&mut self.0).push(Edit::Remove(parsed));
        }
        let mut names = Vec::new();
        for line in set {
            let parsed = split_header(line).and_then(|(name, text)| {
                Some((name.parse::<HeaderName>().ok()?, text, HeaderValue::from_str(text).ok()?))
            });
            let (name, text, value) =
                parsed.with_context(|| format!("{line:?} is not a header"))?;
            let value = if has_variables && text.contains('{') {
                Value::Variable(template(text)?)
            } else {
                Value::Fixed(value)
            };
            if names.contains(&name) {
                Arc::make_mut(&mut self.0).push(Edit::Append(name, value));
            } else {
                names.push(name.clone());
                Arc::make_mut(&mut self.0).push(Edit::Set(name, value));
            }
        }
        Ok(self)
    }

    /// Removes the client's fields that an edit names. `-`, `_` and `.` count as equal, as they do in CGI.
    pub fn remove_edited(&self, headers: &mut HeaderMap) {
        let fold = |byte: u8| if matches!(byte, b'_' | b'.') { b'-' } else { byte };
        for Edit::Remove(edited) | Edit::Set(edited, _) | Edit::Append(edited, _) in self.0.iter() {
            let same = |name: &&HeaderName| {
                name.as_str().bytes().map(fold).eq(edited.as_str().bytes().map(fold))
            };
            for name in headers.keys().filter(same).cloned().collect::<Vec<_>>() {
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
