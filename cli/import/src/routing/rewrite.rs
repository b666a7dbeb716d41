//! Translates the replacement of a path's prefix.

use std::collections::BTreeSet;

use holdfast_schema::config::RuleSpec;

use super::patterns::{escape, literal_start};
use super::{Cell, Cells, Test, is_valid};
use crate::statement::Statement;

/// Replaces the text `from` at the beginning of a path with `to`.
#[derive(Clone)]
pub struct Rewrite<'s> {
    pub statement: &'s Statement,
    from: String,
    to: String,
    /// The value of `rewrite-corrects`.
    pub corrects: BTreeSet<&'static str>,
}

impl PartialEq for Rewrite<'_> {
    fn eq(&self, other: &Self) -> bool {
        (&self.from, &self.to, &self.corrects) == (&other.from, &other.to, &other.corrects)
    }
}

impl<'s> Rewrite<'s> {
    /// Returns `None` unless both texts are plain paths.
    pub fn new(statement: &'s Statement, from: &str, to: &str) -> Option<Rewrite<'s>> {
        let is_plain =
            |path: &str| !path.contains(['%', '$', '{', '\\']) && Test::path(path) != Test::UNKNOWN;
        let to = if to.is_empty() && !from.ends_with('/') { "/" } else { to };
        (is_plain(from) && is_plain(to)).then(|| Rewrite {
            statement,
            from: from.to_owned(),
            to: to.to_owned(),
            corrects: BTreeSet::new(),
        })
    }

    /// Translates a regex substitution, such as `^/a/(.*)` to `/b/$1`. Returns a test for the paths that `pattern`
    /// matches, and the rewrite. `marker` is the character that refers to a capture group in `target`, such as `$`.
    pub fn of_pattern(
        statement: &'s Statement,
        pattern: &str,
        target: &str,
        marker: char,
    ) -> Option<(Test, Rewrite<'s>)> {
        let (from, tail) = literal_start(pattern.strip_prefix('^').unwrap_or(pattern));
        let (to, group) = target.rsplit_once(marker)?;
        let slash = match (tail.strip_suffix('$').unwrap_or(tail), group) {
            ("(.*)", "1") if !from.is_empty() => "",
            ("(.*)" | "(/.*)", "1") => "/",
            ("/?(.*)", "1") | ("(/)?(.*)", "2") if to.ends_with('/') => "",
            _ => return None,
        };
        let rewrite = Rewrite::new(statement, &(from + slash), &format!("{to}{slash}"))?;
        let elsewhere = (!pattern.starts_with('^')).then(|| Test::path_regex(pattern));
        Some((Test::Any([rewrite.test()].into_iter().chain(elsewhere).collect()), rewrite))
    }

    /// Whether replacing the prefix `old` with `new` reverses this rewrite, apart from final slashes.
    pub fn is_undone_by(&self, old: &str, new: &str) -> bool {
        [(old, &self.to), (new, &self.from)]
            .iter()
            .all(|(a, b)| a.trim_end_matches('/') == b.trim_end_matches('/'))
    }

    /// Returns a condition that matches the paths that begin with `from`.
    pub fn test(&self) -> Test {
        Test::prefix(&self.from).exactly()
    }

    /// Gives the paths below `from/` their own cells, because a rule can replace only whole path segments.
    pub fn add_cells(&self, cells: &mut Cells) {
        cells.add(&Test::prefix(&format!("{}/", self.from.trim_end_matches('/'))));
    }

    /// Adds the rewrite to `rule`, which serves the host and path of `cell`. Returns false if a rule cannot express the
    /// rewrite.
    pub(super) fn apply(&self, cell: &Cell<'_>, rule: &mut RuleSpec) -> bool {
        let widened = self.widened(cell).filter(|_| rule.path_regex.is_none());
        let replaced =
            widened.as_ref().map_or(*cell, |(path, _)| Cell { path, is_exact: false, ..*cell });
        let path = replaced.path;
        let alone = RuleSpec { rewrite: self.at(&replaced), ..Default::default() };
        if alone.rewrite.is_none() || !is_valid(&alone) {
            return false;
        }
        rule.rewrite = alone.rewrite;
        rule.rewrite_corrects = Some(self.corrects.iter().copied().collect());
        if let Some((_, pattern)) = &widened {
            (rule.path, rule.path_start, rule.path_regex) = (None, None, Some(pattern.clone()));
        }
        if rule.path_regex.is_some() {
            rule.path_prefix = Some(if path.is_empty() { "/" } else { path }.to_owned());
        }
        true
    }

    /// If the prefix to replace is shorter than the cell's path, returns that prefix and a regular expression. The
    /// expression keeps the rule from matching paths outside the cell.
    fn widened<'c>(&self, cell: &Cell<'c>) -> Option<(&'c str, String)> {
        let start = cell.path.strip_suffix('*');
        let whole = self.from.trim_end_matches('/');
        let is_below =
            cell.path.strip_prefix(whole).is_some_and(|rest| rest.starts_with('/') && rest != "/");
        let prefix = if is_below
            && !self.corrects.is_empty()
            && self.from.ends_with('/') == self.to.ends_with('/')
        {
            // Use the whole `from` prefix instead of the cell's longer path, because `rewrite-corrects` applies only to
            // URLs below the rule's own prefix.
            &cell.path[..whole.len()]
        } else {
            // A rule cannot replace a partial segment, so use only the whole segments of `path-start`.
            start?.rsplit_once('/')?.0
        };
        let end = match start {
            Some(_) => "",
            None if cell.is_exact => "$",
            None => "(/|$)",
        };
        Some((prefix, format!("^{}{end}", escape(start.unwrap_or(cell.path)))))
    }

    /// Returns the value of the key `rewrite` for the rule that serves `cell`. It ends with `/` only if the cell's
    /// rewritten path ends with `/`.
    fn at(&self, cell: &Cell<'_>) -> Option<String> {
        match cell.path.strip_prefix(&self.from) {
            _ if cell.path.ends_with('*') || cell.path.contains('{') => None,
            Some(rest) => Some(format!("{}{rest}", self.to).replace("//", "/")),
            None if !cell.is_exact && self.from.strip_suffix('/') == Some(cell.path) => {
                self.to.strip_suffix('/').map(|to| if to.is_empty() { "/" } else { to }.to_owned())
            }
            None => None,
        }
    }
}
