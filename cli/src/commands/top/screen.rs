//! Keeps the state of the display, and changes it in response to keys. This module does no I/O.

use std::cmp::Ordering;

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::model::{NUMBERS, Row, Snapshot};

/// The titles of the panes, in the order of [`Snapshot::panes`].
pub const PANES: [&str; 5] = ["DIRECTORS", "LISTENERS", "BACKENDS", "HTTP", "PROBLEMS"];

/// The index of the pane of problems, which keeps its order.
pub const PROBLEMS: usize = 4;

/// The index of the HTTP pane. This pane is hidden while it is empty.
pub const HTTP: usize = 3;

/// The number of columns that can be sorted by: the name, the state and the numbers.
const SORT_COLUMNS: usize = 2 + NUMBERS.len();

/// Whether the command continues after a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flow {
    Continue,
    Quit,
}

/// The rows and the user's choices.
#[derive(Debug)]
pub struct Screen {
    pub snapshot: Snapshot,
    /// The reason why the last update failed.
    pub error: Option<String>,
    /// The pane that the keys scroll.
    pub focus: usize,
    /// The column that the rows are sorted by.
    pub sort: usize,
    pub reversed: bool,
    /// The index of each pane's first visible row. The view limits it to the rows that exist.
    pub offsets: [usize; 5],
    /// The number of visible rows in the focused pane. The view sets it.
    pub page: usize,
}

impl Default for Screen {
    fn default() -> Screen {
        Screen {
            snapshot: Snapshot { title: "connecting".to_owned(), ..Snapshot::default() },
            error: None,
            focus: 2,
            sort: 1,
            reversed: false,
            offsets: [0; 5],
            page: 1,
        }
    }
}

impl Screen {
    /// Shows new rows. After an error the previous rows remain, but without their numbers.
    pub fn update(&mut self, data: Result<Snapshot, String>) {
        match data {
            Ok(snapshot) => {
                (self.snapshot, self.error) = (snapshot, None);
                self.sort_rows();
            }
            Err(error) => {
                self.error = Some(error);
                self.snapshot.panes.iter_mut().flatten().for_each(|row| row.numbers.fill(None));
            }
        }
    }

    /// Handles a key.
    pub fn press(&mut self, key: KeyEvent) -> Flow {
        let order = (self.sort, self.reversed);
        let offset = &mut self.offsets[self.focus];
        let last = self.snapshot.panes[self.focus].len().saturating_sub(self.page);
        match key.code {
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => {
                return Flow::Quit;
            }
            KeyCode::Char('q') | KeyCode::Esc => return Flow::Quit,
            KeyCode::Tab => self.focus = (self.focus + 1) % PANES.len(),
            KeyCode::BackTab => self.focus = (self.focus + PANES.len() - 1) % PANES.len(),
            KeyCode::Down | KeyCode::Char('j') => *offset = last.min(*offset + 1),
            KeyCode::Up | KeyCode::Char('k') => *offset = offset.saturating_sub(1),
            KeyCode::PageDown | KeyCode::Char(' ') => *offset = last.min(*offset + self.page),
            KeyCode::PageUp => *offset = offset.saturating_sub(self.page),
            KeyCode::Home | KeyCode::Char('g') => *offset = 0,
            KeyCode::End | KeyCode::Char('G') => *offset = last,
            KeyCode::Right | KeyCode::Char('s') => self.sort = (self.sort + 1) % SORT_COLUMNS,
            KeyCode::Left => self.sort = (self.sort + SORT_COLUMNS - 1) % SORT_COLUMNS,
            KeyCode::Char('r') => self.reversed = !self.reversed,
            _ => {}
        }
        if self.focus == HTTP
            && self.snapshot.panes[HTTP].is_empty()
            && matches!(key.code, KeyCode::Tab | KeyCode::BackTab)
        {
            return self.press(key);
        }
        if order != (self.sort, self.reversed) {
            self.offsets = [0; 5];
            self.sort_rows();
        }
        Flow::Continue
    }

    fn sort_rows(&mut self) {
        let (sort, reversed) = (self.sort, self.reversed);
        for rows in &mut self.snapshot.panes[..PROBLEMS] {
            rows.sort_by(|a, b| if reversed { compare(sort, b, a) } else { compare(sort, a, b) });
        }
    }
}

/// Orders rows by name, by urgency, or by a number with the largest first.
fn compare(column: usize, a: &Row, b: &Row) -> Ordering {
    let order = match column {
        0 => Ordering::Equal,
        1 => a.severity.cmp(&b.severity),
        _ => {
            let number = |row: &Row| row.numbers[column - 2].unwrap_or(-1.0);
            number(b).total_cmp(&number(a))
        }
    };
    order.then_with(|| a.name.cmp(&b.name))
}
