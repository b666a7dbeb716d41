//! Implements `holdfast persistence`, which lists and clears the entries that keep clients on their backends.

use clap::{Args, Subcommand};
use holdfast_admin::{BindingFilter, BindingList, BindingsCleared};
use holdfast_schema::prefix::Prefix;
use hyper::Method;

use super::Context;
use crate::describe::compact_duration;
use crate::failure::Failure;
use crate::table::Table;
use crate::values;

/// Persistence entries.
#[derive(Subcommand, Debug)]
pub enum PersistenceCommand {
    /// List the clients that are kept on a backend
    List {
        #[command(flatten)]
        filter: Filter,
        /// Maximum number of entries to list
        #[arg(long, default_value_t = 1_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
        limit: u32,
    },
    /// Remove entries on all directors, so that their clients are scheduled again; open connections continue
    #[command(group = clap::ArgGroup::new("selection").required(true).multiple(true).args(["table", "client", "backend", "all"]))]
    Clear {
        #[command(flatten)]
        filter: Filter,
        /// Remove all entries
        #[arg(long, conflicts_with_all = ["table", "client", "backend"])]
        all: bool,
    },
}

/// Selects entries.
#[derive(Args, Debug)]
pub struct Filter {
    /// Only entries of this persistence table, or of this listener's table
    #[arg(long, value_name = "NAME", value_parser = values::running_name)]
    table: Option<String>,
    /// Only entries of this client, or of the clients in this prefix
    #[arg(long, value_name = "ADDRESS[/LENGTH]")]
    client: Option<Prefix>,
    /// Only entries of this backend
    #[arg(long, value_name = "GROUP/NAME")]
    backend: Option<String>,
}

fn path(Filter { table, client, backend }: Filter, limit: Option<u32>) -> String {
    format!("/v1/persistence?{}", BindingFilter { table, client, backend, limit }.to_query_string())
}

pub async fn run(
    Context { output, client }: &Context,
    command: PersistenceCommand,
) -> Result<(), Failure> {
    match command {
        PersistenceCommand::List { filter, limit } => {
            let response = client.get::<BindingList>(&path(filter, Some(limit))).await?;
            let BindingList { entries, total } = &response.value;
            output.result(&response.json, || {
                let mut table =
                    Table::new(&["TABLE", "CLIENT", "BACKEND", "ADDRESS", ">EXPIRES IN"]);
                for entry in entries {
                    let (client, address) = (entry.client.to_string(), entry.address.to_string());
                    let expires = compact_duration(entry.expires_in_ms);
                    table.row([
                        entry.table.clone(),
                        client,
                        entry.backend.clone(),
                        address,
                        expires,
                    ]);
                }
                table.print()
            })?;
            if *total > entries.len() as u64 && !output.is_json() {
                let shown = entries.len();
                output.note(&format!(
                    "note: showing {shown} of {total} entries; filter them, or raise --limit"
                ));
            }
            Ok(())
        }
        PersistenceCommand::Clear { filter, .. } => {
            let response =
                client.send::<BindingsCleared>(Method::DELETE, &path(filter, None), &()).await?;
            let BindingsCleared { cleared, missing } = &response.value;
            if !missing.is_empty() && !output.is_json() {
                let names = missing.join(", ");
                output.note(&format!(
                    "note: {names} did not answer; if still running, they may restore the entries"
                ));
            }
            output.change(*cleared > 0, response.json, || format!("entries removed: {cleared}"))
        }
    }
}
