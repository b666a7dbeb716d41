//! Formats text for operators.

/// Formats the first three items as a comma-separated list, followed by the number of remaining items.
pub fn list<T: ToString>(items: &[T]) -> String {
    let first: Vec<String> = items.iter().take(3).map(T::to_string).collect();
    match items.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}
