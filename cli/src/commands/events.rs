//! Implements `holdfast events`.

use clap::Args;
use holdfast_admin::EventList;
use holdfast_import::printable;
use holdfast_schema::cluster::name_list;

use super::Context;
use crate::client::Response;
use crate::describe::history::time_text;
use crate::failure::Failure;
use crate::table::Table;

#[derive(Args, Debug)]
pub struct EventsArgs {
    /// List this many of the newest events
    #[arg(long, short = 'n', default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    limit: u16,
}

pub async fn run(context: &Context, args: EventsArgs) -> Result<(), Failure> {
    let Response { json, value: EventList { events, missing } } =
        context.client.get(&format!("/v1/events?limit={}", args.limit)).await?;
    context.output.notes(&Vec::from_iter(
        missing.iter().map(|(name, reason)| format!("the events of {name} are missing: {reason}")),
    ));
    context.output.result(&json, || {
        let mut table = Table::new(&["TIME (UTC)", "SEEN BY", "EVENT", "WHY"]);
        for event in events {
            let directors = name_list(event.directors.iter().map(String::as_str));
            let cells = [
                time_text(event.time_s).unwrap_or_default(),
                directors,
                event.text,
                event.reason.unwrap_or_default(),
            ];
            table.row(cells.map(|cell| printable(&cell)));
        }
        table.print()
    })
}
