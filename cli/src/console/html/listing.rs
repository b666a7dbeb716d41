//! Searches, sorts and pages long lists, so that a browser never receives more than one page of rows.

use holdfast_admin::HttpCounts;
use maud::{Html, html};

use super::{Tone, count, empty, heading_cells};
use crate::console::view::{
    BITS_IN, BITS_OUT, ERRORS, FAILED, MEAN_MS, OPENED, REQUESTS, SESSIONS,
};
use crate::console::visit::Visit;
use crate::describe::number_text;
use crate::operations::rates::{self, Numbers};

const PAGE_ROWS: usize = 50;

/// The source and the index of a column's numbers.
#[derive(Clone, Copy, PartialEq)]
enum Figure {
    Traffic(usize),
    Http(usize),
}

/// A numeric column: its figure, its name in the `sort` parameter, and its heading.
type Column = (Figure, &'static str, &'static str);

const COLUMNS: [Column; 8] = [
    (Figure::Traffic(SESSIONS), "sessions", "Sessions"),
    (Figure::Traffic(OPENED), "new", "New/s"),
    (Figure::Traffic(FAILED), "failed", "Failed/s"),
    (Figure::Traffic(BITS_IN), "in", "In bit/s"),
    (Figure::Traffic(BITS_OUT), "out", "Out bit/s"),
    (Figure::Http(REQUESTS), "requests", "Requests/s"),
    (Figure::Http(ERRORS), "errors", "5xx/s"),
    (Figure::Http(MEAN_MS), "time", "Mean ms"),
];

impl Figure {
    /// Whether narrow screens omit the column.
    fn is_secondary(self) -> bool {
        !matches!(self, Figure::Traffic(SESSIONS) | Figure::Http(REQUESTS))
    }
}

pub struct Row<T> {
    pub item: T,
    pub tone: Tone,
    pub numbers: Numbers,
    /// The recent requests, if proxies serve the item.
    pub requests: Option<HttpCounts>,
}

impl<T> Row<T> {
    fn get(&self, figure: Figure) -> Option<f64> {
        match figure {
            Figure::Traffic(index) => self.numbers[index],
            Figure::Http(index) => rates::http(&self.requests?)[index],
        }
    }
}

/// The columns that apply to a list. Requests take the place of the bit rates.
fn columns<T>(rows: &[Row<T>]) -> Vec<Column> {
    let has_requests = rows.iter().any(|row| row.requests.is_some());
    let applies = |(figure, ..): &Column| match figure {
        Figure::Http(_) => has_requests,
        Figure::Traffic(BITS_IN | BITS_OUT) => !has_requests,
        Figure::Traffic(_) => !has_requests || rows.iter().any(|row| row.get(*figure).is_some()),
    };
    COLUMNS.into_iter().filter(applies).collect()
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
    pub fn render(&self, noun: &str) -> Html {
        let pages = self.rows.div_ceil(PAGE_ROWS);
        let step = |label: &str, page: usize| {
            let url = self.visit.url_with(&[(self.parameter, &page.to_string())]);
            if (1..=pages).contains(&page) {
                html! { a.button data-in-place href=(url) { (label) } }
            } else {
                html! { button type="button" disabled { (label) } }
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
    columns: Vec<Column>,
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
        let columns = columns(&rows);
        if !visit.text("faulty").is_empty() {
            rows.retain(|row| row.tone <= Tone::Warn);
        }
        if !search.is_empty() {
            rows.retain(|row| {
                let text = text(&row.item).to_lowercase();
                search.split_whitespace().all(|word| text.contains(word))
            });
        }
        if let Some((figure, ..)) = COLUMNS.iter().find(|(_, name, _)| *name == visit.text("sort"))
        {
            let number = |row: &Row<T>| row.get(*figure).unwrap_or(-1.0);
            rows.sort_by(|a, b| number(b).total_cmp(&number(a)));
        }
        let pager = Pager::new(visit, "page", rows.len());
        Listing {
            visit,
            noun,
            rows: pager.select(rows.into_iter()).collect(),
            columns,
            pager,
            total,
        }
    }

    pub fn search(&self) -> Html {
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
    /// the [`Listing::numbers`] columns.
    pub fn table(&self, before: &[&str], after: &[&str], rows: Html) -> Html {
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
                    @for &(figure, name, label) in &self.columns {
                        @let is_sorted = visit.text("sort") == name;
                        th.number.wide[figure.is_secondary()] scope="col" aria-sort=[is_sorted.then_some("descending")] {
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

    /// Renders a row's numeric cells.
    pub fn numbers(&self, row: &Row<T>) -> Html {
        html! {
            @for &(figure, _, label) in &self.columns {
                @let number = row.get(figure);
                @let is_zero = number.is_none_or(|number| number == 0.0);
                @let counts_failures = matches!(figure, Figure::Traffic(FAILED) | Figure::Http(ERRORS));
                td.number.wide[figure.is_secondary()].muted[is_zero].failing[counts_failures && !is_zero]
                    data-label=(label) { (number_text(number)) }
            }
        }
    }
}
