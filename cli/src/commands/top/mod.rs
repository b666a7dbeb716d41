//! Implements `holdfast top`, a live view of directors, listeners, backends and problems.
//!
//! This module owns the terminal and the threads. [`model`] turns the director's responses into rows,
//! [`screen`] keeps the sort order and the scroll positions, and [`view`] draws them.

mod model;
mod screen;
#[cfg(test)]
mod tests;
mod view;

use std::io::{self, IsTerminal};
use std::time::Duration;

use clap::Args;
use holdfast_admin::{DirectorReports, Status, Traffic};
use holdfast_schema::config::parse_millis;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEvent, KeyEventKind};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, timeout};

use super::Context;
use crate::client::Client;
use crate::failure::Failure;
use crate::operations::problems;
use model::{Model, Snapshot};
use screen::{Flow, Screen};

/// The time after which the director counts as unresponsive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The capacity of the queue of updates. A thread waits while the queue is full.
const QUEUE: usize = 16;

#[derive(Args, Debug)]
pub struct TopArgs {
    /// The time between two updates (200ms to 1h)
    #[arg(long, default_value = "2s", value_name = "DURATION", value_parser = interval)]
    interval: Duration,
}

fn interval(text: &str) -> Result<Duration, String> {
    match parse_millis(text).map_err(|e| e.to_string())? {
        millis @ 200..=3_600_000 => Ok(Duration::from_millis(millis.into())),
        _ => Err("it must be from 200ms to 1h".to_owned()),
    }
}

enum Update {
    Key(KeyEvent),
    Resized,
    /// New rows, or the reason why there are none.
    Data(Result<Box<Snapshot>, String>),
    Failed(io::Error),
}

pub async fn run(context: &Context, args: TopArgs) -> Result<(), Failure> {
    if context.output.is_json() || !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        return Err(Failure::usage(
            "`holdfast top` needs a terminal, and has no JSON output",
            "use `ssh -t` on a remote machine; in scripts, use `holdfast status` or the metrics",
        ));
    }
    let failed = |error: io::Error| Failure::error(format!("cannot use the terminal: {error}"), "");
    // The handlers are installed first, so that no signal can leave the terminal in raw mode.
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    let mut quit = signal(SignalKind::quit()).map_err(failed)?;
    let result = match ratatui::try_init() {
        Ok(mut terminal) => {
            let result = tokio::select! {
                result = show(&mut terminal, context.client.clone(), args.interval) => result,
                _ = interrupt.recv() => Ok(()),
                _ = terminate.recv() => Ok(()),
                _ = hangup.recv() => Ok(()),
                _ = quit.recv() => Ok(()),
            };
            if terminal.show_cursor().is_err() {
                // The terminal is gone. The destructor would report that on the same terminal, and panic.
                std::mem::forget(terminal);
            }
            result
        }
        Err(error) => Err(error),
    };
    // Restoring fails only if the terminal is gone.
    let _ = ratatui::try_restore();
    result.map_err(failed)
}

async fn show(terminal: &mut DefaultTerminal, client: Client, every: Duration) -> io::Result<()> {
    let (sender, mut updates) = mpsc::channel(QUEUE);
    let keys = sender.clone();
    std::thread::Builder::new().spawn(move || read_keys(&keys))?;
    // A large cluster's responses take long to parse, so another thread does that while this one handles keys.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().spawn(move || runtime.block_on(poll(&client, every, &sender)))?;
    let mut screen = Screen::default();
    loop {
        if updates.is_empty() {
            terminal.draw(|frame| view::draw(frame, &mut screen))?;
        }
        match updates.recv().await {
            Some(Update::Key(key)) => {
                if screen.press(key) == Flow::Quit {
                    return Ok(());
                }
            }
            Some(Update::Resized) => {}
            Some(Update::Data(data)) => screen.update(data.map(|snapshot| *snapshot)),
            Some(Update::Failed(error)) => return Err(error),
            None => return Ok(()),
        }
    }
}

fn read_keys(updates: &mpsc::Sender<Update>) {
    loop {
        let update = match event::read() {
            Ok(Event::Key(key)) if key.kind != KeyEventKind::Release => Update::Key(key),
            Ok(Event::Resize(..)) => Update::Resized,
            Ok(_) => continue,
            Err(error) => Update::Failed(error),
        };
        if updates.blocking_send(update).is_err() {
            return;
        }
    }
}

async fn poll(client: &Client, every: Duration, updates: &mpsc::Sender<Update>) {
    let mut model = Model::default();
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let (status, traffic) = tokio::join!(
            get::<Status>(client, "/v1/status"),
            get::<DirectorReports<Traffic>>(client, "/v1/traffic")
        );
        let data =
            status.map(|status| Box::new(model.snapshot(&problems::complete(status), traffic)));
        if updates.send(Update::Data(data)).await.is_err() {
            return;
        }
    }
}

async fn get<T: serde::de::DeserializeOwned>(client: &Client, path: &str) -> Result<T, String> {
    match timeout(RESPONSE_TIMEOUT, client.get_parsed(path)).await {
        Ok(response) => response.map_err(|failure| failure.message().to_owned()),
        Err(_) => Err(format!("the director did not respond within {RESPONSE_TIMEOUT:?}")),
    }
}
