//! Parses a rule's conditions on headers, cookies and query parameters.

/// An item of a rule's `header`, `cookie` or `query`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FieldCondition<'a> {
    /// Whether the request must have no matching field.
    pub negated: bool,
    /// The field's name.
    pub name: &'a str,
    /// The condition on the field's value.
    pub test: FieldTest<'a>,
}

/// The conditions on the value of a field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FieldTest<'a> {
    /// Any value matches.
    Present,
    /// The whole value is this text.
    Equals(&'a str),
    /// This regular expression matches a part of the value.
    Matches(&'a str),
}

impl FieldCondition<'_> {
    /// Parses an item. `separator` stands between a name and an exact value: `:` for headers, and otherwise `=`.
    pub fn parse(text: &str, separator: char) -> FieldCondition<'_> {
        let (negated, text) = text.strip_prefix('!').map_or((false, text), |rest| (true, rest));
        let (name, rest) = text.split_at(text.find([separator, '~']).unwrap_or(text.len()));
        let test = match rest.split_at_checked(1) {
            None => FieldTest::Present,
            Some(("~", pattern)) => FieldTest::Matches(pattern.trim_matches(' ')),
            Some((_, value)) => FieldTest::Equals(value.trim_matches(' ')),
        };
        FieldCondition { negated, name: name.trim_matches(' '), test }
    }
}
