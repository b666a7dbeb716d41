//! Searches, sorts and pages long lists, so that a browser never receives more than one page of rows.

use maud::{Markup, html};

use super::{Tone, count, empty, heading_cells};
use crate::console::view::{BITS_IN, BITS_OUT, FAILED, OPENED, SESSIONS};
use crate::console::visit::Visit;
use crate::describe::number_text;
use crate::operations::rates::Numbers;

const PAGE_ROWS: usize = 50;

/// The numeric columns. Each has its index in [`Numbers`], its name in the `sort` parameter, and its heading.
const COLUMNS: [(usize, &str, &str); 5] = [
    (SESSIONS, "sessions", "Sessions"),
    (OPENED, "new", "New/s"),
    (FAILED, "failed", "Failed/s"),
    (BITS_IN, "in", "In bit/s"),
    (BITS_OUT, "out", "Out bit/s"),
];

pub struct Row<T> {
    pub item: T,
    pub tone: Tone,
    pub numbers: Numbers,
}

/// Selects one page of a list, according to a query parameter.
pub struct Pager<'v> {
    visit: &'v Visit,
    parameter: &'static str,
    page: usize,
    rows: usize,
}

impl<'v> Pager<'v> {
    pub fn new(visit: &'v Visit, parameter: &'static str, rows: usize) -> Pager<'v> {
        let page =
            visit.text(parameter).parse().unwrap_or(1).clamp(1, rows.div_ceil(PAGE_ROWS).max(1));
        Pager { visit, parameter, page, rows }
    }

    pub fn select<I: Iterator>(&self, rows: I) -> impl Iterator<Item = I::Item> {
        rows.skip((self.page - 1) * PAGE_ROWS).take(PAGE_ROWS)
    }

    /// The number of rows, and the links to the adjacent pages.
    pub fn render(&self, noun: &str) -> Markup {
        let pages = self.rows.div_ceil(PAGE_ROWS);
        let step = |label: &str, page: usize| {
            let url = self.visit.url_with(&[(self.parameter, &page.to_string())]);
            match (1..=pages).contains(&page) {
                true => html! { a.button data-in-place href=(url) { (label) } },
                false => html! { button type="button" disabled { (label) } },
            }
        };
        html! {
            footer.pager {
                span.muted { (count(self.rows, noun)) @if pages > 1 { ", page " (self.page) " of " (pages) } }
                @if pages > 1 { .actions { (step("Previous", self.page - 1)) (step("Next", self.page + 1)) } }
            }
        }
    }
}

/// One page of a list.
pub struct Listing<'v, T> {
    visit: &'v Visit,
    noun: &'static str,
    pub rows: Vec<Row<T>>,
    pager: Pager<'v>,
    pub total: usize,
}

impl<'v, T> Listing<'v, T> {
    /// Selects rows according to the request's parameters. A row matches if its `text` contains every search word.
    pub fn new(
        visit: &'v Visit,
        noun: &'static str,
        mut rows: Vec<Row<T>>,
        text: impl Fn(&T) -> String,
    ) -> Self {
        let (total, search) = (rows.len(), visit.text("q").to_lowercase());
        if !visit.text("faulty").is_empty() {
            rows.retain(|row| row.tone <= Tone::Warn);
        }
        if !search.is_empty() {
            rows.retain(|row| {
                let text = text(&row.item).to_lowercase();
                search.split_whitespace().all(|word| text.contains(word))
            });
        }
        if let Some((index, ..)) = COLUMNS.iter().find(|(_, name, _)| *name == visit.text("sort")) {
            let number = |row: &Row<T>| row.numbers[*index].unwrap_or(-1.0);
            rows.sort_by(|a, b| number(b).total_cmp(&number(a)));
        }
        let pager = Pager::new(visit, "page", rows.len());
        Listing { visit, noun, rows: pager.select(rows.into_iter()).collect(), pager, total }
    }

    pub fn search(&self) -> Markup {
        let visit = self.visit;
        html! {
            form #search .search role="search" action=(visit.path) data-instant {
                input type="search" name="q" value=(visit.text("q")) autocomplete="off" spellcheck="false"
                    placeholder={ "Search " (self.noun) "s" } aria-label={ "Search " (self.noun) "s" }
                        aria-keyshortcuts="/";
                label.check {
                    input type="checkbox" name="faulty" checked[!visit.text("faulty").is_empty()]; "Needs attention"
                }
                input type="hidden" name="sort" value=(visit.text("sort"));
            }
        }
    }

    /// Renders the table and the links to other pages. `before` and `after` are the headings to the left and right of
    /// the [`number_cells`] columns.
    pub fn table(&self, before: &[&str], after: &[&str], rows: Markup) -> Markup {
        let visit = self.visit;
        if self.rows.is_empty() {
            return empty(
                &format!("No {} matches", self.noun),
                "Change the search, or clear the filter.",
            );
        }
        html! {
            .scroll { table.listing {
                thead { tr {
                    (heading_cells(before))
                    @for (index, name, label) in COLUMNS {
                        @let is_sorted = visit.text("sort") == name;
                        th.number.wide[index != SESSIONS] scope="col" aria-sort=[is_sorted.then_some("descending")] {
                            @let sort = if is_sorted { "" } else { name };
                            a data-in-place href=(visit.url_with(&[("sort", sort), ("page", "")])) { (label) }
                        }
                    }
                    (heading_cells(after))
                } }
                tbody { (rows) }
            } }
            (self.pager.render(self.noun))
        }
    }
}

pub fn number_cells(numbers: &Numbers) -> Markup {
    html! {
        @for (index, _, label) in COLUMNS {
            @let is_zero = numbers[index].is_none_or(|number| number == 0.0);
            td.number.wide[index != SESSIONS].muted[is_zero].failing[index == FAILED && !is_zero] data-label=(label) {
                (number_text(numbers[index]))
            }
        }
    }
}
