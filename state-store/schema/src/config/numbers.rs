//! Defines sets of 16-bit numbers, such as a listener's ports or the status codes that pass a health check.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::limits;
use super::value::{Setting, Value};

/// A set of numbers that is not empty. It is stored as sorted ranges that neither overlap nor touch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "Value")]
pub struct NumberSet(Vec<RangeInclusive<u16>>);

impl NumberSet {
    /// The set of one number.
    pub fn single(number: u16) -> NumberSet {
        NumberSet(vec![number..=number])
    }

    /// The union of the ranges, or `None` if that is empty.
    pub fn new(ranges: impl IntoIterator<Item = RangeInclusive<u16>>) -> Option<NumberSet> {
        let mut sorted: Vec<_> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
        sorted.sort_by_key(|range| *range.start());
        let mut merged: Vec<RangeInclusive<u16>> = Vec::new();
        for range in sorted {
            match merged.last_mut() {
                Some(last) if *range.start() <= last.end().saturating_add(1) => {
                    *last = *last.start()..=*last.end().max(range.end());
                }
                _ => merged.push(range),
            }
        }
        (!merged.is_empty()).then_some(NumberSet(merged))
    }

    /// Parses numbers and ranges that are separated by commas, such as `80,443,8000-8100`. The word `all` stands for
    /// all of `allowed`. The error continues a sentence that begins with the key's name.
    pub fn parse(text: &str, allowed: &RangeInclusive<u32>) -> Result<NumberSet, String> {
        let (from, to) = (*allowed.start(), *allowed.end());
        let number =
            |text: &str| text.trim().parse().ok().filter(|n| allowed.contains(&u32::from(*n)));
        let range = |item: &str| {
            if item.trim() == "all" {
                return Ok(from as u16..=to as u16);
            }
            let (first, last) = item.split_once('-').unwrap_or((item, item));
            let shown = item.trim().escape_debug();
            match (number(first), number(last)) {
                (Some(first), Some(last)) if first <= last => Ok(first..=last),
                (Some(_), Some(_)) => {
                    Err(format!("contains \"{shown}\", which ends before it begins"))
                }
                _ => Err(format!(
                    "contains \"{shown}\", which is not a number or range from {from} to {to}"
                )),
            }
        };
        let ranges = text.split(',').map(range).collect::<Result<Vec<_>, _>>()?;
        let set = NumberSet::new(ranges).ok_or("is empty")?;
        match set.0.len() {
            count if count > limits::RANGES => {
                Err(format!("has {count} separate ranges; the limit is {}", limits::RANGES))
            }
            _ => Ok(set),
        }
    }

    /// The ranges, in ascending order.
    pub fn ranges(&self) -> &[RangeInclusive<u16>] {
        &self.0
    }

    /// The lowest number.
    pub fn first(&self) -> u16 {
        self.0.first().map_or(0, |range| *range.start())
    }

    /// The only number, if the set has exactly one.
    pub fn only(&self) -> Option<u16> {
        (self.0 == [self.first()..=self.first()]).then(|| self.first())
    }

    /// Whether the set contains a number.
    pub fn contains(&self, number: u16) -> bool {
        self.0.iter().any(|range| range.contains(&number))
    }

    /// Whether the set contains every number of `other`.
    pub fn includes(&self, other: &NumberSet) -> bool {
        let covers = |inner: &RangeInclusive<u16>| {
            self.ranges()
                .iter()
                .any(|outer| outer.contains(inner.start()) && outer.contains(inner.end()))
        };
        other.ranges().iter().all(covers)
    }

    /// The lowest number that both sets contain.
    pub fn first_common(&self, other: &NumberSet) -> Option<u16> {
        let in_other = self.0.iter().map(|range| *range.start()).find(|n| other.contains(*n));
        let in_self = other.0.iter().map(|range| *range.start()).find(|n| self.contains(*n));
        in_other.into_iter().chain(in_self).min()
    }
}

fn range_text(range: &RangeInclusive<u16>) -> String {
    match (*range.start(), *range.end()) {
        (1, u16::MAX) => "all".to_owned(),
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    }
}

impl fmt::Display for NumberSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0.iter().map(range_text).collect::<Vec<_>>().join(","))
    }
}

impl From<NumberSet> for Value {
    fn from(set: NumberSet) -> Value {
        let item = |range: &RangeInclusive<u16>| {
            if range.start() == range.end() {
                Value::Number(u32::from(*range.start()))
            } else {
                Value::Text(range_text(range))
            }
        };
        match set.0.as_slice() {
            [range] => item(range),
            ranges => Value::List(ranges.iter().map(item).collect()),
        }
    }
}

/// Joins the numbers and texts of a value with commas.
pub(super) fn joined(value: &Value) -> String {
    match value {
        Value::Number(number) => number.to_string(),
        Value::Text(text) => text.clone(),
        Value::List(items) => items.iter().map(joined).collect::<Vec<_>>().join(","),
        Value::Bool(value) => value.to_string(),
        Value::Table(_) => "a table".to_owned(),
    }
}

impl TryFrom<Value> for NumberSet {
    type Error = String;

    fn try_from(value: Value) -> Result<NumberSet, String> {
        match value {
            // Validation reports a number that is out of its key's range.
            Value::Number(0) => Ok(NumberSet::single(0)),
            _ => NumberSet::parse(&joined(&value), &limits::PORT),
        }
    }
}

impl Setting for NumberSet {
    fn to_value(&self) -> Option<Value> {
        Some(self.clone().into())
    }

    fn from_value(value: &Value) -> Option<NumberSet> {
        value.clone().try_into().ok()
    }

    fn since(&self) -> u16 {
        if self.only().is_some() { 1 } else { 4 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(text: &str) -> NumberSet {
        NumberSet::parse(text, &limits::PORT).unwrap()
    }

    #[test]
    fn ranges_are_sorted_and_merged() {
        assert_eq!(ports("443, 80,81,8000-8100,8050-8200").to_string(), "80-81,443,8000-8200");
        assert_eq!(ports("1-100,101-65535").to_string(), "all");
        assert_eq!((ports("80,80").only(), ports("80-81").only()), (Some(80), None));
    }

    #[test]
    fn invalid_items_are_named() {
        for (text, cause) in
            [("80,0", "\"0\""), ("90-80", "ends before"), ("", "\"\""), ("1-70000", "65535")]
        {
            let error = NumberSet::parse(text, &limits::PORT).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn lowest_common_number_is_found() {
        assert_eq!(ports("10-20,50").first_common(&ports("1-5,15-60")), Some(15));
        assert_eq!(ports("10-20").first_common(&ports("21-30")), None);
    }
}
