//! Implements `holdfast context`, which saves tokens on this machine and selects the cluster that commands use.

use std::io::{IsTerminal, Read};
use std::path::Path;

use clap::Subcommand;
use holdfast_admin::Identity;
use holdfast_config::DEFAULT_ADMIN_SOCKET;
use holdfast_schema::access_token::{AccessToken, MAX_ADDRESSES};
use serde_json::json;

use super::{Context, repeatable, token};
use crate::client::Client;
use crate::contexts::{Contexts, parse_token};
use crate::failure::Failure;
use crate::table::Table;
use crate::{passphrase, values};

/// The most that is read from standard input. A token is much shorter.
const MAX_INPUT_BYTES: u64 = 16 << 10;

#[derive(Subcommand, Debug)]
pub enum ContextCommand {
    /// List the contexts
    List,
    /// Save a token under a name
    ///
    /// Reads the token from standard input, and verifies it with a director. Replaces a context of the same name. On a
    /// machine without a director, the first context is selected. See docs/how-to/remote-access.md.
    Add {
        /// The context's name
        #[arg(value_parser = values::name)]
        name: String,
        /// Use this address of a director instead of those in the token; repeat it for each director
        #[arg(long = "address", value_name = "HOST:PORT", value_parser = token::address)]
        addresses: Vec<String>,
    },
    /// Select the context that commands use by default
    Use {
        /// The context's name
        #[arg(value_parser = values::name, required_unless_present = "none")]
        name: Option<String>,
        /// Use this machine's admin socket again
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// Show the role that commands have, and which directors respond
    Show {
        /// Print only the certificate of the cluster's CA, for other clients such as curl
        #[arg(long)]
        ca: bool,
    },
    /// Remove a context from this machine; its token stays valid
    Remove {
        /// The context's name
        #[arg(value_parser = values::name)]
        name: String,
    },
}

pub async fn run(context: &Context, command: ContextCommand) -> Result<(), Failure> {
    match command {
        ContextCommand::List => list(context),
        ContextCommand::Show { ca: false } => show(context).await,
        ContextCommand::Show { ca: true } => show_authority(context).await,
        ContextCommand::Add { name, addresses } => add(context, &name, addresses).await,
        ContextCommand::Use { name, .. } => {
            let contexts = Contexts::open()?;
            let changed = contexts.selected() != name;
            contexts.select(name.as_deref())?;
            let target =
                name.map_or("the admin socket".to_owned(), |name| format!("context {name}"));
            report(context, changed, format!("commands now use {target}"))
        }
        ContextCommand::Remove { name } => {
            let removal = async {
                Contexts::open()?.remove(&name)?;
                let message =
                    format!("removed context {name}; `holdfast token remove` revokes a token");
                report(context, true, message)
            };
            repeatable::remove(context.output, removal).await
        }
    }
}

fn report(context: &Context, changed: bool, message: String) -> Result<(), Failure> {
    context.output.change(changed, json!({ "message": message }), || message)
}

async fn read_token() -> Result<AccessToken, Failure> {
    if std::io::stdin().is_terminal() {
        return parse_token(&passphrase::prompt("Token: ").await?.0);
    }
    let mut bytes = Vec::new();
    let read = std::io::stdin().take(MAX_INPUT_BYTES).read_to_end(&mut bytes);
    read.map_err(|e| Failure::error(format!("standard input: {e}"), ""))?;
    parse_token(&crate::files::text(bytes, "standard input")?)
}

async fn add(context: &Context, name: &str, addresses: Vec<String>) -> Result<(), Failure> {
    if addresses.len() > MAX_ADDRESSES {
        return Err(Failure::usage(
            format!("a context holds at most {MAX_ADDRESSES} addresses"),
            "",
        ));
    }
    let (contexts, mut token) = (Contexts::open()?, read_token().await?);
    if !addresses.is_empty() {
        token.addresses = addresses;
    }
    let client = Client::remote(format!("token {}", token.name), &token)?;
    let identity: Identity = client.get_parsed("/v1/identity").await?;
    let is_first = contexts.names().is_empty() && !Path::new(DEFAULT_ADMIN_SOCKET).exists();
    let verb = if contexts.names().iter().any(|old| old == name) { "replaced" } else { "saved" };
    let changed = !contexts.read(name).is_ok_and(|old| old == token);
    contexts.write(name, &token)?;
    if is_first {
        contexts.select(Some(name))?;
    }
    let usage = if contexts.selected().as_deref() == Some(name) {
        "commands use it by default".to_owned()
    } else {
        format!("use it with `--context {name}`, or select it with `holdfast context use {name}`")
    };
    report(
        context,
        changed,
        format!("{verb} context {name}, with the role {}; {usage}", identity.role),
    )
}

fn list(context: &Context) -> Result<(), Failure> {
    let contexts = Contexts::open()?;
    let (mut table, mut rows) = (Table::new(&["NAME", "TOKEN", "DIRECTORS"]), Vec::new());
    for name in contexts.names() {
        let selected = contexts.selected().as_ref() == Some(&name);
        let shown = if selected { format!("{name}*") } else { name.clone() };
        match contexts.read(&name) {
            Ok(AccessToken { name: token, addresses, .. }) => {
                rows.push(json!({ "name": name, "selected": selected, "token": token, "addresses": addresses }));
                table.row([shown, token, addresses.join(", ")]);
            }
            Err(failure) => {
                rows.push(
                    json!({ "name": name, "selected": selected, "error": failure.message() }),
                );
                table.row([shown, String::new(), failure.message().to_owned()]);
            }
        }
    }
    context.output.result(&json!({ "contexts": rows }), || {
        if rows.is_empty() {
            "there are no contexts; `holdfast context add NAME` saves a token".to_owned()
        } else {
            table.print()
        }
    })
}

async fn show(context: &Context) -> Result<(), Failure> {
    let client = &context.client;
    let (identity, probes) = tokio::join!(client.get::<Identity>("/v1/identity"), client.probe());
    let mut identity = identity?;
    let mut text = format!("{}\n\n{}", client.target(), token::table(&[identity.value]));
    let mut table = Table::new(&["ADDRESS", "STATE"]);
    for (address, error) in &probes {
        table.row([address.clone(), error.clone().unwrap_or_else(|| "responds".to_owned())]);
    }
    if !probes.is_empty() {
        text += &format!("\n{}", table.print());
    }
    let directors =
        probes.iter().map(|(address, error)| json!({ "address": address, "error": error }));
    identity.json["directors"] = directors.collect();
    context.output.result(&identity.json, || text)
}

async fn show_authority(context: &Context) -> Result<(), Failure> {
    let der = context.client.authority().await?;
    let pem = holdfast_common::pem::encode("CERTIFICATE", &der);
    context.output.result(&json!({ "ca": pem }), || pem.clone())
}
