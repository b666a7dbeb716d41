//! Draws the screen. Only visible rows are formatted, so the time does not grow with the number of backends.

use holdfast_common::text::printable;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::{Line, Span};

use super::model::{NUMBERS, Row, Severity};
use super::screen::{HTTP, PANES, PROBLEMS, Screen};
use crate::describe::number_text;
use crate::operations::rates::HTTP_NUMBERS;

/// With fewer lines than this for the panes, only the focused pane is shown.
const ALL_PANES_LINES: u16 = 14;

const STATE_WIDTH: usize = 11;
const NAME_WIDTHS: std::ops::RangeInclusive<usize> = 11..=48;

/// The width that is reserved for the details at the end of a row. It fits a typical IPv4 listener.
const DETAIL_WIDTH: usize = 22;

/// The width up to which the name, the state and the numbers take precedence over the details.
const ESSENTIAL_WIDTH: usize = 58;

const KEYS: &str = "q quit  Tab pane  Up/Down scroll  Left/Right sort  r reverse";

pub fn draw(frame: &mut Frame<'_>, screen: &mut Screen) {
    let error_lines = u16::from(screen.error.is_some());
    let heights = [Constraint::Length(1 + error_lines), Constraint::Fill(1), Constraint::Length(1)];
    let [top, body, bottom] = Layout::vertical(heights).areas(frame.area());
    let count = |severity| {
        screen.snapshot.panes[PROBLEMS].iter().filter(|r| r.severity == severity).count()
    };
    let title = format!(
        "{}, problems {}, warnings {}",
        screen.snapshot.title,
        count(Severity::Problem),
        count(Severity::Warning)
    );
    let mut lines = vec![Line::styled(printable(&title), Style::new().bold())];
    lines.extend(screen.error.iter().map(|error| {
        Line::styled(printable(&format!("NO DATA, retrying: {error}")), Style::new().red().bold())
    }));
    put(frame, top, lines);
    put(frame, bottom, vec![Line::styled(KEYS, Style::new().dim())]);

    let columns = Columns::fit(screen, body.width.into());
    let mut y = body.y;
    for (pane, height) in heights_of(screen, body.height).into_iter().enumerate() {
        if height > 0 {
            let lines = pane_lines(screen, pane, &columns, usize::from(height) - 1);
            put(frame, Rect { y, height, ..body }, lines);
        }
        y += height;
    }
}

fn put(frame: &mut Frame<'_>, area: Rect, lines: Vec<Line<'_>>) {
    for (line, row) in lines.into_iter().zip(area.rows()) {
        frame.render_widget(line, row);
    }
}

/// Distributes the lines over the panes. The focused pane gets all that the others do not need or may not have.
fn heights_of(screen: &Screen, lines: u16) -> [u16; 5] {
    let needs = |pane: usize| match screen.snapshot.panes[pane].len() {
        0 if pane == HTTP && pane != screen.focus => 0,
        rows => u16::try_from(rows + 1).unwrap_or(u16::MAX),
    };
    let share = if lines < ALL_PANES_LINES { 0 } else { lines / 5 };
    let mut heights: [u16; 5] = std::array::from_fn(|pane| needs(pane).min(share));
    for pane in [screen.focus, PROBLEMS, 0, 1, HTTP, 2] {
        let free = lines - heights.iter().sum::<u16>();
        if share > 0 || pane == screen.focus {
            heights[pane] += free.min(needs(pane) - heights[pane]);
        }
    }
    heights
}

/// The columns that fit into the terminal.
struct Columns {
    name_width: usize,
    /// The indices of the visible numbers.
    numbers: Vec<usize>,
}

fn number_width(index: usize) -> usize {
    NUMBERS[index].len().max(5) + 2
}

impl Columns {
    /// Omits numbers from the right until the row fits, but keeps the number that the rows are sorted by.
    fn fit(screen: &Screen, width: usize) -> Columns {
        let names = screen.snapshot.panes.iter().flatten().map(|row| row.name.len() + 1);
        let longest = names.max().unwrap_or(0).min(width / 3);
        let name_width = longest.clamp(*NAME_WIDTHS.start(), *NAME_WIDTHS.end());
        let room = width.saturating_sub(DETAIL_WIDTH).max(width.min(ESSENTIAL_WIDTH));
        let mut numbers: Vec<usize> = (0..NUMBERS.len()).collect();
        while name_width + STATE_WIDTH + numbers.iter().map(|n| number_width(*n)).sum::<usize>()
            > room
        {
            let Some(at) = numbers.iter().rposition(|n| n + 2 != screen.sort) else { break };
            numbers.remove(at);
        }
        Columns { name_width, numbers }
    }

    fn heading(&self, screen: &Screen, pane: usize) -> String {
        if pane == PROBLEMS {
            return PANES[pane].to_owned();
        }
        let mark = |column: usize, text: &str| match (column == screen.sort, screen.reversed) {
            (false, _) => text.to_owned(),
            (true, false) => format!("{text}▼"),
            (true, true) => format!("{text}▲"),
        };
        let mut text = format!("{:1$}", mark(0, PANES[pane]), self.name_width);
        text += &format!("{:STATE_WIDTH$}", mark(1, "STATE"));
        for &n in &self.numbers {
            text += &format!(
                "{:>1$}",
                mark(n + 2, if pane == HTTP { HTTP_NUMBERS[n] } else { NUMBERS[n] }),
                number_width(n)
            );
        }
        text
    }

    fn line(&self, pane: usize, row: &Row) -> Line<'static> {
        let colour = match row.severity {
            Severity::Problem => Color::Red,
            Severity::Warning => Color::Yellow,
            Severity::Good => Color::Green,
        };
        let (state, detail) = (printable(&row.state), printable(&row.detail));
        if pane == PROBLEMS {
            return Line::from(vec![Span::styled(format!("{state}: "), colour), Span::raw(detail)]);
        }
        let numbers = self
            .numbers
            .iter()
            .map(|&n| format!("{:>1$}", number_text(row.numbers[n]), number_width(n)));
        Line::from(vec![
            Span::raw(format!(
                "{:1$}",
                shortened(&printable(&row.name), self.name_width - 1),
                self.name_width
            )),
            Span::styled(format!("{state:STATE_WIDTH$}"), colour),
            Span::raw(numbers.collect::<String>()),
            Span::raw(format!("  {detail}")),
        ])
    }
}

/// Removes the beginning of a long name, because the names in a group usually differ at the end.
fn shortened(name: &str, width: usize) -> String {
    match name.chars().count().checked_sub(width) {
        None | Some(0) => name.to_owned(),
        Some(excess) => std::iter::once('…').chain(name.chars().skip(excess + 1)).collect(),
    }
}

fn pane_lines(
    screen: &mut Screen,
    pane: usize,
    columns: &Columns,
    visible: usize,
) -> Vec<Line<'static>> {
    let total = screen.snapshot.panes[pane].len();
    let offset = screen.offsets[pane].min(total.saturating_sub(visible));
    screen.offsets[pane] = offset;
    let mut heading = columns.heading(screen, pane);
    if total > visible {
        heading += &format!("  {}-{}/{total}", offset + 1, offset + visible);
    }
    let mut style = Style::new().bold();
    if pane == screen.focus {
        screen.page = visible.max(1);
        style = style.reversed();
    }
    let rows = screen.snapshot.panes[pane].iter().skip(offset).take(visible);
    std::iter::once(Line::styled(heading, style))
        .chain(rows.map(|row| columns.line(pane, row)))
        .collect()
}
