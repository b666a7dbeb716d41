//! Implements `holdfast owner`, which changes the grants of owners, and `holdfast service`, which shows their services.

use std::collections::BTreeSet;

use clap::Subcommand;
use holdfast_admin::{OwnerDocument, OwnerList};
use holdfast_schema::cluster::ServiceName;
use holdfast_schema::config::{ClusterSpec, OwnerSpec};
use serde_json::json;

use super::editing::Note;
use super::repeatable::{self, must_add};
use super::{Context, unknown_name};
use crate::failure::Failure;
use crate::flags::{ChangedOwner, Flags, NewOwner, Unset};
use crate::operations::edit::Options;
use crate::table::Table;
use crate::values;

#[derive(Subcommand, Debug)]
pub enum OwnerCommand {
    /// List the owners, and how much of their grants they use
    List,
    /// Grant a pool of VIPs to a new owner
    Add {
        /// The owner's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        flags: Flags<NewOwner>,
        #[command(flatten)]
        note: Note,
    },
    /// Change an owner's grant; settings that you omit keep their values
    Set {
        /// The owner's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        flags: Flags<ChangedOwner>,
        #[command(flatten)]
        unset: Unset,
        #[command(flatten)]
        note: Note,
    },
    /// Remove an owner's grant; refused while it has services, unless forced
    Remove {
        /// The owner's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        note: Note,
    },
}

#[derive(Subcommand, Debug)]
pub enum ServiceCommand {
    /// List the services with their VIPs
    List {
        /// List only the services of this owner
        #[arg(value_parser = values::name)]
        owner: Option<String>,
    },
    /// Delete a service that its owner has left behind; a running controller would create it again
    Remove {
        /// The service
        #[arg(value_name = "OWNER/NAME", value_parser = service_name)]
        service: ServiceName,
    },
}

fn service_name(text: &str) -> Result<ServiceName, String> {
    let (owner, name) = text.split_once('/').ok_or("write it as OWNER/NAME")?;
    Ok(ServiceName { owner: values::name(owner)?, name: values::name(name)? })
}

pub async fn run(context: &Context, command: OwnerCommand) -> Result<(), Failure> {
    match command {
        OwnerCommand::List => {
            let list = context.client.get::<OwnerList>("/v1/owners").await?;
            context.output.result(&list.json, || owners(&list.value.owners))
        }
        OwnerCommand::Add { name, flags, note } => {
            let mut owner = OwnerSpec { name: name.clone(), ..Default::default() };
            flags.apply(&mut owner)?;
            let add = |spec: &mut ClusterSpec| {
                let item = format!("owner \"{name}\"");
                if must_add(spec.owner(&name), &owner, &item, &format!("owner set {name}"))? {
                    spec.owners.push(owner.clone());
                }
                Ok(())
            };
            commit(context, note.options(), format!("owner {name} added"), &add).await
        }
        OwnerCommand::Set { name, flags, unset, note } => {
            unset.validate::<ChangedOwner, ChangedOwner>()?;
            let set = |spec: &mut ClusterSpec| {
                let index = position(spec, &name)?;
                unset.apply::<ChangedOwner>(&mut spec.owners[index]);
                flags.apply(&mut spec.owners[index])
            };
            commit(context, note.options(), format!("owner {name} changed"), &set).await
        }
        OwnerCommand::Remove { name, note } => {
            let remove =
                |spec: &mut ClusterSpec| position(spec, &name).map(|at| _ = spec.owners.remove(at));
            let removal = commit(context, note.options(), format!("owner {name} removed"), &remove);
            repeatable::remove(context.output, removal).await
        }
    }
}

pub async fn run_service(context: &Context, command: ServiceCommand) -> Result<(), Failure> {
    let (client, output) = (&context.client, context.output);
    match command {
        ServiceCommand::List { owner: None } => {
            let list = client.get::<OwnerList>("/v1/owners").await?;
            output.result(&list.json, || services(&list.value.owners))
        }
        ServiceCommand::List { owner: Some(owner) } => {
            let one = client.get::<OwnerDocument>(&format!("/v1/owners/{owner}")).await?;
            output.result(&json!({ "owners": [one.json] }), || services(&[one.value]))
        }
        ServiceCommand::Remove { service: ServiceName { owner, name } } => {
            repeatable::delete(context, &format!("/v1/owners/{owner}/services/{name}"), None).await
        }
    }
}

/// Adds the listeners and groups of the owners' services to a configuration, for display.
pub async fn add_services(context: &Context, spec: &mut ClusterSpec) -> Result<(), Failure> {
    if !spec.owners.is_empty() {
        context.client.get_parsed::<OwnerList>("/v1/owners").await?.add_to(spec);
    }
    Ok(())
}

async fn commit(
    context: &Context,
    options: Options,
    message: String,
    change: &dyn Fn(&mut ClusterSpec) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let committed = super::editing::Editor::new(context, options).edit_whole(change).await?;
    committed.print(context.output, &message)
}

fn position(spec: &ClusterSpec, name: &str) -> Result<usize, Failure> {
    let names = spec.owners.iter().map(|owner| owner.name.as_str());
    names.clone().position(|other| other == name).ok_or_else(|| unknown_name("owner", name, names))
}

fn joined<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

fn owners(owners: &[OwnerDocument]) -> String {
    let mut table = Table::new(&["OWNER", "VIP POOL", ">VIPS IN USE", ">SERVICES", ">LISTENERS"]);
    for OwnerDocument { name, vip_pool, max_listeners, services, .. } in owners {
        let listeners: usize = services.iter().map(|service| service.spec.listeners.len()).sum();
        let vips = BTreeSet::from_iter(services.iter().flat_map(|service| &service.vips));
        let pool = if vip_pool.is_empty() { "no grant".to_owned() } else { joined(vip_pool) };
        table.row([
            name.clone(),
            pool,
            vips.len().to_string(),
            services.len().to_string(),
            format!("{listeners} of {max_listeners}"),
        ]);
    }
    table.print()
}

fn services(owners: &[OwnerDocument]) -> String {
    let mut table = Table::new(&["SERVICE", "VIPS", "PORTS", "ORIGIN"]);
    for owner in owners {
        for service in &owner.services {
            let ports =
                service.spec.listeners.iter().map(|l| format!("{}/{}", l.ports(), l.protocol));
            table.row([
                format!("{}/{}", owner.name, service.name),
                joined(&service.vips),
                joined(BTreeSet::from_iter(ports)),
                service.spec.origin.clone(),
            ]);
        }
    }
    table.print()
}
