//! Defines the options that all configuration-changing commands share, and prints the results of those commands.

use clap::Args;
use holdfast_admin::{BackendAdjustment, ChangeResponse, Forecast};
use serde_json::json;

use super::{Context, repeatable};
use crate::client::Response;
use crate::describe::forecast;
use crate::failure::Failure;
use crate::operations::edit::{self, BackendId, Change, Committed, Item, Options};
use crate::output::Output;
use crate::values;

#[derive(Args, Debug)]
pub struct Force {
    /// Proceed even if a precondition fails; the reason is recorded
    #[arg(long, value_name = "REASON", value_parser = values::reason)]
    pub force: Option<String>,
}

#[derive(Args, Debug)]
pub struct Note {
    /// The reason for the change, for `holdfast config history` [default: a summary of the change]
    #[arg(long, short = 'm', value_name = "TEXT", value_parser = values::message)]
    pub message: Option<String>,
    #[command(flatten)]
    force: Force,
    /// Has no effect.
    #[arg(long = "keep-serving", hide = true)]
    _keep_serving: bool,
}

impl Note {
    pub fn options(self) -> Options {
        Options { message: self.message, force: self.force.force, ..Options::default() }
    }
}

/// Makes one change, and prints its notes.
pub struct Editor<'c>(edit::Editor<'c>, Output);

impl<'c> Editor<'c> {
    pub fn new(context: &'c Context, options: Options) -> Editor<'c> {
        Editor(edit::Editor::new(&context.client, options), context.output)
    }

    /// Changes an item, and prints `message` as the command's result.
    pub async fn edit(
        mut self,
        item: Item<'_>,
        message: &str,
        change: impl Change,
    ) -> Result<(), Failure> {
        let committed = self.0.edit(item, change).await?;
        self.1.notes(&self.0.notes);
        committed.print(self.1, message)
    }

    /// Like [`Editor::edit`], but succeeds if the item to remove does not exist.
    pub async fn remove(
        self,
        item: Item<'_>,
        message: &str,
        change: impl Change,
    ) -> Result<(), Failure> {
        repeatable::remove(self.1, self.edit(item, message, change)).await
    }

    pub async fn edit_whole(mut self, change: impl Change) -> Result<Committed, Failure> {
        self.0.edit_whole(&change).await.inspect(|_| self.1.notes(&self.0.notes))
    }

    pub async fn adjust(
        mut self,
        id: &BackendId,
        adjustment: BackendAdjustment,
        change: impl Change,
    ) -> Result<Committed, Failure> {
        self.0.adjust(id, adjustment, change).await.inspect(|_| self.1.notes(&self.0.notes))
    }
}

impl Committed {
    /// Prints the command's result. `message` describes the change.
    pub fn print(self, output: Output, message: &str) -> Result<(), Failure> {
        match self {
            Committed::Unchanged(revision) => {
                let done = ChangeResponse { revision, message: "nothing to change".into() };
                let json = serde_json::to_value(&done).unwrap_or_default();
                output.change(false, json, || done.message.clone())
            }
            Committed::Changed(Response { value, json, .. }) => {
                output.change(true, json, || format!("{message} (revision {})", value.revision))
            }
        }
    }
}

/// Adds a preview's forecast to a JSON report, or prints it to standard error.
pub fn show_forecast(output: Output, forecast: Option<&Forecast>, report: &mut serde_json::Value) {
    let Some(forecast) = forecast else { return };
    report["forecast"] = json!(forecast);
    for (is_warning, line) in forecast::lines(forecast).into_iter().filter(|_| !output.is_json()) {
        output.note(&format!("{}{line}", if is_warning { "warning: " } else { "" }));
    }
}
