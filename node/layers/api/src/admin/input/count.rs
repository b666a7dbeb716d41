//! Counts the contents of JSON text without storing them, and stops at the first limit. The parsed form of a short text
//! can be hundreds of times larger, so every body is counted before it is parsed.

use holdfast_schema::config::limits;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

/// The lists whose items get defaults and are validated one by one, by their field's name, with their total limits.
const LISTS: [(&str, usize); 7] = [
    ("sites", limits::SITES),
    ("listeners", limits::LISTENERS),
    ("rules", limits::ALL_RULES),
    ("groups", limits::GROUPS),
    ("backends", limits::BACKENDS),
    ("discovery", limits::SOURCES),
    ("owners", limits::OWNER_PREFIXES),
];

/// An object takes as much memory as this many values. The name of each of its fields counts as a value too.
const OBJECT_VALUES: usize = 8;

/// The maximum length of a field `name`. Every error about an item's parts repeats the item's name.
const NAME_BYTES: usize = 4 * limits::NAME_CHARS;

/// Returns the number of values in `json`, or describes the limit that it exceeds. Invalid text is counted up to its
/// error, at which a parser stops too.
pub fn values(json: &[u8], limit: usize) -> Result<usize, String> {
    let mut counts = Counts { limit, values: 0, items: [0; LISTS.len()], excess: None };
    let top = Counter { counts: &mut counts, role: Role::Other };
    top.deserialize(&mut serde_json::Deserializer::from_slice(json)).ok();
    counts.excess.map_or(Ok(counts.values), Err)
}

struct Counts {
    limit: usize,
    values: usize,
    items: [usize; LISTS.len()],
    excess: Option<String>,
}

impl Counts {
    fn refuse<E: Error>(&mut self, excess: String) -> Result<(), E> {
        self.excess = Some(excess);
        Err(E::custom("a limit is exceeded"))
    }

    fn add<E: Error>(&mut self, values: usize) -> Result<(), E> {
        self.values += values;
        if self.values > self.limit {
            return self.refuse(format!("more than {} values", limits::CONFIG_VALUES));
        }
        Ok(())
    }

    fn add_item<E: Error>(&mut self, container: Role) -> Result<(), E> {
        let Role::List(index) = container else { return Ok(()) };
        let (name, limit) = LISTS[index];
        self.items[index] += 1;
        if self.items[index] > limit {
            return self.refuse(format!("more than {limit} items in `{name}`"));
        }
        Ok(())
    }
}

/// What a value is, according to the name of its field.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    /// The list with this index in [`LISTS`].
    List(usize),
    Name,
    Other,
}

/// Counts one value. For a string, it returns the role of a field with that name.
struct Counter<'c> {
    counts: &'c mut Counts,
    role: Role,
}

impl Counter<'_> {
    fn inner(&mut self, role: Role) -> Counter<'_> {
        Counter { counts: self.counts, role }
    }
}

impl<'de> DeserializeSeed<'de> for Counter<'_> {
    type Value = Role;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<Role, D::Error> {
        self.counts.add(1)?;
        source.deserialize_any(self)
    }
}

macro_rules! scalars {
    ($($method:ident($($type:ty)?)),*) => {$(
        fn $method<E>(self $(, _: $type)?) -> Result<Role, E> {
            Ok(Role::Other)
        }
    )*};
}

impl<'de> Visitor<'de> for Counter<'_> {
    type Value = Role;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JSON")
    }

    scalars!(visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64));

    fn visit_str<E: Error>(self, text: &str) -> Result<Role, E> {
        if self.role == Role::Name && text.len() > NAME_BYTES {
            self.counts.refuse(format!("a `name` of more than {NAME_BYTES} bytes"))?;
        }
        let list = LISTS.iter().position(|(name, _)| *name == text);
        Ok(if text == "name" { Role::Name } else { list.map_or(Role::Other, Role::List) })
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut source: A) -> Result<Role, A::Error> {
        while source.next_element_seed(self.inner(Role::Other))?.is_some() {
            self.counts.add_item(self.role)?;
        }
        Ok(Role::Other)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut source: A) -> Result<Role, A::Error> {
        self.counts.add(OBJECT_VALUES - 1)?;
        while let Some(role) = source.next_key_seed(self.inner(Role::Other))? {
            self.counts.add_item(self.role)?;
            // In a list that is an object, the keys are the items' names.
            let role = if self.role == Role::Other { role } else { Role::Other };
            source.next_value_seed(self.inner(role))?;
        }
        Ok(Role::Other)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn count(json: Value) -> Result<usize, String> {
        values(json.to_string().as_bytes(), limits::CONFIG_VALUES)
    }

    #[test]
    fn items_are_counted_over_all_their_lists() {
        let with = |rules: usize| {
            let listener = |rules| json!({ "rules": vec![json!({}); rules] });
            count(json!({ "spec": { "listeners": [listener(1), listener(rules)] } }))
        };
        assert!(with(limits::ALL_RULES - 1).is_ok());
        assert_eq!(with(limits::ALL_RULES).unwrap_err(), "more than 10000 items in `rules`");
    }

    #[test]
    fn values_count_up_to_a_syntax_error() {
        assert_eq!(values(br#"[1, "a", {"b": null}] x"#, 13), Ok(13));
        assert!(values(br#"[1, "a", {"b": null}, "#, 12).is_err());
    }

    #[test]
    fn only_names_must_be_short() {
        let long = "x".repeat(NAME_BYTES + 1);
        assert!(count(json!({ "path": long })).is_ok());
        assert!(count(json!({ "groups": [{ "name": long }] })).is_err());
    }
}
