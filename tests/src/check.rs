//! Checks texts, and waits for conditions.

use std::fmt::Display;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// Polls `condition` until it succeeds. Returns the condition's last error if it has not succeeded within `deadline`.
pub fn eventually<T>(
    description: &str,
    deadline: Duration,
    mut condition: impl FnMut() -> Result<T>,
) -> Result<T> {
    let _step = crate::pauses::step();
    let started = Instant::now();
    loop {
        match condition() {
            Ok(value) => return Ok(value),
            Err(error) if started.elapsed() > deadline => {
                crate::pauses::failed();
                return Err(error.context(format!("{description}: not within {deadline:?}")));
            }
            // Poll less often as the wait gets longer, because many conditions start a program for each check.
            Err(_) => std::thread::sleep(
                (started.elapsed() / 10)
                    .clamp(Duration::from_millis(20), Duration::from_millis(250)),
            ),
        }
    }
}

/// Like [`eventually`], but takes a boolean condition. The timeout error therefore has no details.
pub fn until(what: &str, limit: Duration, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    eventually(what, limit, || holds()?.then_some(()).context("the condition does not hold"))
}

/// Waits until the result of `read` satisfies [`ensure_contains`].
pub fn wait_for_text<T: Display>(
    parts: &[&str],
    deadline: Duration,
    mut read: impl FnMut() -> Result<T>,
) -> Result<()> {
    eventually("the text appears", deadline, || ensure_contains(read()?, parts))
}

/// Fails unless `text` contains all `parts`. Any run of white space counts as one space. Numbers must match in full, so
/// `12` is not found in `123`.
pub fn ensure_contains(text: impl Display, parts: &[&str]) -> Result<()> {
    let joined = Vec::from_iter(text.to_string().split_whitespace()).join(" ");
    let is_digit = |c: char| c.is_ascii_digit();
    let splits = |at: usize| joined[..at].ends_with(is_digit) && joined[at..].starts_with(is_digit);
    for part in parts {
        let found =
            joined.match_indices(part).any(|(at, _)| !splits(at) && !splits(at + part.len()));
        ensure!(found, "`{part}` is missing from:\n{text}");
    }
    Ok(())
}

/// Fails unless `result` is an error that contains `text`.
pub fn ensure_refused<T>(result: Result<T>, text: &str) -> Result<()> {
    let error = result.err().with_context(|| format!("not refused: {text}"))?;
    ensure_contains(format!("{error:#}"), &[text])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_does_not_match_longer_number() {
        assert!(ensure_contains("91 sessions", &["1 session"]).is_err());
        assert!(ensure_contains("weight = 70", &["weight = 7"]).is_err());
        assert!(ensure_contains("91 sessions, then 1\n  session", &["1 session"]).is_ok());
    }
}
