//! Displays a run's progress. On a terminal, one status line is updated in place. Other output gets plain lines.

use std::cell::Cell;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

/// The minimum interval between status lines when the output is not a terminal.
const PLAIN_OUTPUT_INTERVAL: Duration = Duration::from_secs(5);

/// Displays the progress of a run.
pub struct Progress {
    bar: Option<ProgressBar>,
    verbose: bool,
    began: Instant,
    last_printed: Cell<Instant>,
}

impl Progress {
    /// Starts the display and its clock. Details are printed only if `verbose` is set.
    pub fn start(verbose: bool) -> Progress {
        let bar = std::io::stdout().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner();
            if let Ok(style) = ProgressStyle::with_template("{spinner} [{elapsed}] {wide_msg}") {
                bar.set_style(style);
            }
            bar.enable_steady_tick(Duration::from_millis(200));
            bar
        });
        let began = Instant::now();
        Progress { bar, verbose, began, last_printed: Cell::new(began) }
    }

    /// Prints a line that later status updates do not overwrite.
    pub fn println(&self, text: &str) {
        let line = format!("[{:6.1} s] {text}", self.began.elapsed().as_secs_f64());
        match &self.bar {
            Some(bar) => bar.println(line),
            None => println!("{line}"),
        }
        self.last_printed.set(Instant::now());
    }

    /// Like [`Progress::println`], but only in a verbose run.
    pub fn detail(&self, text: &str) {
        if self.verbose {
            self.println(text);
        }
    }

    /// Updates the status line.
    pub fn set_status(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.set_message(text.to_owned()),
            None if self.last_printed.get().elapsed() >= PLAIN_OUTPUT_INTERVAL => self.detail(text),
            None => {}
        }
    }

    /// Clears the status line so that the result table can be printed.
    pub fn end(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
