//! Implements `holdfast site`, which lists, adds, changes and removes sites.

mod add;
mod list;
mod set;

use clap::Subcommand;
use holdfast_admin::{CertificateAddRequest, CertificateChanged};
use holdfast_schema::cluster::certificate_uses;
use holdfast_schema::config::{ClusterSpec, validate};
use hyper::Method;

use super::certificate::{self, SourceArgs};
use super::editing::{Editor, Note};
use super::{Context, repeatable, unknown_name};
use crate::failure::Failure;
use crate::operations::edit::{self, Change, Committed, Options};
use crate::operations::site;
use crate::values;

/// Sites.
#[derive(Subcommand, Debug)]
pub enum SiteCommand {
    /// List the sites
    List,
    /// Add a site, with its group of servers and the listeners that it needs
    ///
    /// An HTTPS site on port 443 also gets a redirect from port 80. Sites with different host names can share an address.
    Add(add::AddArgs),
    /// Change a site; settings that you omit keep their values
    ///
    /// A certificate moves an HTTP site to HTTPS. To change single servers, use `holdfast backend` with the site's name.
    Set(set::SetArgs),
    /// Remove a site, with the listeners, groups and certificate that only it uses
    Remove {
        /// The site's name
        #[arg(value_parser = values::name)]
        name: String,
        #[command(flatten)]
        note: Note,
    },
}

pub async fn run(context: &Context, command: SiteCommand) -> Result<(), Failure> {
    match command {
        SiteCommand::List => list::run(context).await,
        SiteCommand::Add(args) => add::run(context, args).await,
        SiteCommand::Set(args) => set::run(context, args).await,
        SiteCommand::Remove { name, note } => {
            repeatable::remove(context.output, remove(context, &name, note.options())).await
        }
    }
}

fn unknown(spec: &ClusterSpec, name: &str) -> Failure {
    if let Some(service) = site::services(spec).find(|service| service.name == name) {
        let message =
            format!("{name} is a {} service, which has no site's settings", service.protocol);
        let hint =
            "change it with `holdfast backend`, `holdfast group set` or `holdfast listener set`";
        return Failure::usage(message, hint);
    }
    let mut spec = spec.clone();
    spec.adopt_sites();
    unknown_name("site", name, spec.sites.iter().map(|site| site.name.as_str()))
}

async fn remove_certificate(context: &Context, name: &str) -> Result<(), Failure> {
    let path = format!("/v1/certificates/{name}");
    context.client.send::<CertificateChanged>(Method::DELETE, &path, &()).await.map(drop)
}

/// Makes a change. If `source` describes a new certificate, first stores it with the site's name.
async fn commit(
    context: &Context,
    name: &str,
    source: SourceArgs,
    options: Options,
    change: impl Change,
) -> Result<Committed, Failure> {
    let client = &context.client;
    let mut is_new = false;
    if source.is_given() {
        // Check the rest first, because an ACME order begins as soon as the certificate is stored.
        let current = edit::current(client).await?.value;
        let mut trial = current.spec.clone();
        change(&mut trial)?;
        let errors = validate(&trial);
        if !errors.is_empty() {
            return Err(Failure::spec(&errors));
        }
        let source = certificate::source(source, None).await?;
        let request = CertificateAddRequest { name: name.to_owned(), source };
        let added = client.send::<CertificateChanged>(Method::POST, "/v1/certificates", &request);
        is_new = !added.await?.value.unchanged;
    }
    let committed = Editor::new(context, options).edit_whole(change).await;
    if committed.is_err() && is_new {
        // The cluster refuses this removal if the change was committed after all.
        drop(remove_certificate(context, name).await);
    }
    committed
}

async fn remove(context: &Context, name: &str, options: Options) -> Result<(), Failure> {
    let frees_certificate = std::cell::Cell::new(false);
    let uses =
        |spec: &ClusterSpec| certificate_uses(spec).iter().any(|place| place.certificate == name);
    let change = |spec: &mut ClusterSpec| {
        let was_used = uses(spec);
        if !site::remove(spec, name) {
            return Err(unknown(spec, name));
        }
        frees_certificate.set(was_used && !uses(spec));
        Ok(())
    };
    let committed = Editor::new(context, options).edit_whole(change).await?;
    let mut message = format!("site {name} was removed");
    if frees_certificate.get() {
        match remove_certificate(context, name).await {
            Ok(()) => {
                message += ", with its certificate, which you must add again before a rollback"
            }
            Err(_) => context.output.notes(&[format!(
                "its certificate remains; an admin can run `holdfast certificate remove {name}`"
            )]),
        }
    }
    committed.print(context.output, &message)
}
