//! Builds "did you mean" suggestions by finding the valid word that is closest to a mistyped word.

/// Returns the candidate that is most similar to `input`, if any candidate is similar enough.
///
/// Similarity is measured by the optimal string alignment distance, which counts insertions, deletions, substitutions
/// and swaps of adjacent characters. The distance may be at most a third of the longer word's length. Case is ignored,
/// and `_` equals `-`.
pub fn closest<'c>(input: &str, candidates: impl IntoIterator<Item = &'c str>) -> Option<&'c str> {
    let input = normalize(input);
    candidates
        .into_iter()
        .map(|candidate| (strsim::osa_distance(&input, &normalize(candidate)), candidate))
        .filter(|(distance, candidate)| {
            *distance * 3 <= input.chars().count().max(candidate.chars().count()).max(3)
        })
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

/// Lists names for a hint: `there is only d1`, `there are d1, d2`.
pub fn list_existing(names: &[&str]) -> String {
    let verb = if names.len() == 1 { "is only" } else { "are" };
    format!("there {verb} {}", names.join(", "))
}

fn normalize(word: &str) -> String {
    // Truncate the word to 64 characters. The comparison takes quadratic time, and no configuration key is that long.
    word.chars().take(64).map(|c| if c == '_' { '-' } else { c.to_ascii_lowercase() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closest_key_is_suggested_for_typo() {
        let keys = ["replicate-after", "idle-timeout", "port", "vip", "group"];
        assert_eq!(closest("replicate_after", keys), Some("replicate-after"));
        assert_eq!(closest("idle-tiemout", keys), Some("idle-timeout"));
        assert_eq!(closest("Port", keys), Some("port"));
        assert_eq!(closest("vips", keys), Some("vip"));
        assert_eq!(closest("gruop", keys), Some("group"));
        assert_eq!(closest("colour", keys), None);
        assert_eq!(closest("", keys), None);
    }
}
