//! Formats values for a diff. Two different values must never produce the same text.

use std::collections::HashSet;

use holdfast_schema::config::Value;
use holdfast_schema::config::keys::{Key, Kind};

/// The longest list of prefixes that is shown in full. For a longer list, only the added and removed items are shown.
const SHORT_LIST: usize = 8;

fn texts(value: &Option<Value>) -> Vec<String> {
    let Some(Value::List(items)) = value else { return Vec::new() };
    items.iter().filter_map(Value::as_text).map(str::to_owned).collect()
}

/// Formats a value in full.
pub fn shown(key: &Key, value: Option<Value>) -> String {
    match (&value, &key.kind) {
        (Some(_), Kind::Prefixes) => texts(&value).join(","),
        (Some(Value::Text(text)), _) if text == "unset" || text.contains(", ") => {
            format!("{text:?}")
        }
        _ => key.display(value.as_ref()),
    }
}

/// Describes the change of a key's value.
pub fn key_change(key: &Key, old: Option<Value>, new: Option<Value>) -> String {
    let (name, before, after) = (key.name, texts(&old), texts(&new));
    if matches!(key.kind, Kind::Prefixes) && before.len().max(after.len()) > SHORT_LIST {
        // Only `vip-pool` is compared as an ordered list, because VIPs are allocated in its order. The other prefix
        // lists are sets.
        return format!("{name}: {}", list_change(&before, &after, name == "vip-pool").join(" "));
    }
    format!("{name}: {} -> {}", shown(key, old), shown(key, new))
}

/// Lists the added and the removed items. For an ordered list, also shows the whole list if items were reordered, or
/// were added anywhere but at the end.
pub fn list_change(old: &[String], new: &[String], is_ordered: bool) -> Vec<String> {
    let [before, after] = [old, new].map(|list| list.iter().collect::<HashSet<_>>());
    let added = new.iter().filter(|item| !before.contains(item));
    let (kept, removed): (Vec<_>, Vec<_>) = old.iter().partition(|item| after.contains(item));
    let mut details: Vec<_> = added.clone().map(|item| format!("+{item}")).collect();
    details.extend(removed.iter().map(|item| format!("-{item}")));
    if is_ordered && !kept.into_iter().chain(added).eq(new) {
        details.push(format!("in the order {}", new.join(",")));
    } else if details.is_empty() && old != new {
        details.push("the same prefixes, listed differently".to_owned());
    }
    details
}
