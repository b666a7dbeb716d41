//! Implements `apply`, `config diff` and `config history` for a token with the role `owner`. Its file describes one service.

use holdfast_admin::{Identity, OwnerDocument, Role, ServiceDocument, ServiceRequest};
use holdfast_schema::cluster::{ServiceName, ServiceSpec};
use holdfast_schema::config::ClusterSpec;
use hyper::Method;
use serde_json::json;

use super::Context;
use super::apply::{ApplyArgs, Source, confirm};
use crate::diff::{self, Change};
use crate::failure::Failure;
use crate::table::Table;

/// The service that a file describes unless `--service` names another.
const DEFAULT_SERVICE: &str = "main";

/// The owner as which the command's token acts.
pub async fn owner(context: &Context) -> Result<Option<String>, Failure> {
    if context.client.socket().is_some() {
        return Ok(None);
    }
    let identity: Identity = context.client.get_parsed("/v1/identity").await?;
    Ok(identity.owner.filter(|_| identity.role == Role::Owner))
}

/// The service that a file describes, or `None` if the file describes the whole cluster. `given` is `--service`.
pub async fn service(
    context: &Context,
    given: Option<String>,
) -> Result<Option<ServiceName>, Failure> {
    match owner(context).await? {
        Some(owner) => {
            let name = given.unwrap_or_else(|| DEFAULT_SERVICE.to_owned());
            Ok(Some(ServiceName { owner, name }))
        }
        None if given.is_some() => Err(Failure::usage(
            "--service needs a token with the role owner; nothing was changed",
            "use the owner's token, because the file would otherwise describe the whole cluster",
        )),
        None => Ok(None),
    }
}

/// The difference between a running service and its file.
struct Comparison {
    /// The running service's generation, or 0 if it does not exist.
    generation: u64,
    wanted: ServiceSpec,
    changes: Vec<Change>,
}

impl Comparison {
    async fn of(
        context: &Context,
        name: &ServiceName,
        source: &Source,
    ) -> Result<Comparison, Failure> {
        let file = diff::read_service_printable(&source.text, &source.name);
        let file = file.map_err(|errors| Failure::config(&errors))?.spec;
        let running = services(context, &name.owner).await?;
        let running = running.into_iter().find(|service| service.name == name.name);
        let generation = running.as_ref().map_or(0, |service| service.generation);
        let old = running.map(|service| service.spec).unwrap_or_default();
        if !old.origin.is_empty() {
            return Err(Failure::precondition(
                format!("a controller manages service {name}, for {}", old.origin),
                "choose another name with --service",
            ));
        }
        let current = ClusterSpec {
            listeners: old.listeners.into(),
            groups: old.groups,
            ..ClusterSpec::default()
        };
        let changes = diff::printable(&current, &file);
        let wanted = ServiceSpec { listeners: file.listeners.to_vec(), groups: file.groups, ..old };
        Ok(Comparison { generation, wanted, changes })
    }

    fn report(&self, name: &ServiceName) -> serde_json::Value {
        json!({ "service": name.to_string(), "generation": self.generation, "changes": self.changes })
    }
}

async fn services(context: &Context, owner: &str) -> Result<Vec<ServiceDocument>, Failure> {
    let document: OwnerDocument = context.client.get_parsed(&format!("/v1/owners/{owner}")).await?;
    Ok(document.services)
}

/// Replaces a service with its file.
pub async fn apply(
    context: &Context,
    name: &ServiceName,
    source: &Source,
    args: ApplyArgs,
) -> Result<(), Failure> {
    let Context { output, client } = context;
    if args.confirm_within.is_some() {
        let message = "an owner's service cannot be rolled back; nothing was changed";
        return Err(Failure::usage(message, "omit --confirm-within"));
    }
    let comparison = Comparison::of(context, name, source).await?;
    let mut report = comparison.report(name);
    report["dry_run"] = args.dry_run.into();
    if comparison.changes.is_empty() {
        return output.change(false, report, || format!("nothing to change (service {name})"));
    }
    let asks = !args.dry_run && args.asks();
    if !output.is_json() {
        output.text(&diff::print(&comparison.changes))?;
    } else if asks {
        output.note(&diff::print(&comparison.changes));
    }
    if asks {
        confirm()?;
    }
    let request = ServiceRequest {
        spec: comparison.wanted,
        expected_generation: Some(comparison.generation),
        preferred_vips: Vec::new(),
        force: args.note.options().force,
    };
    let query = if args.dry_run { "?dry_run=true" } else { "" };
    let path = format!("/v1/owners/{}/services/{}{query}", name.owner, name.name);
    let service = client.send::<ServiceDocument>(Method::PUT, &path, &request).await?.value;
    report["vips"] = json!(service.vips);
    if args.dry_run {
        report["problem"] = json!(service.problem);
        output.notes(&Vec::from_iter(service.problem.map(|problem| problem.message)));
        let text = format!("the cluster would accept this; nothing was changed (service {name})");
        return output.change(false, report, || text);
    }
    report["generation"] = service.generation.into();
    output.change(true, report, || format!("applied (service {name} at {})", vips(&service)))
}

/// Prints the difference between a service and its file. Returns whether there is one.
pub async fn compare(
    context: &Context,
    name: &ServiceName,
    source: &Source,
) -> Result<bool, Failure> {
    let comparison = Comparison::of(context, name, source).await?;
    let differs = !comparison.changes.is_empty();
    context.output.result(&comparison.report(name), || {
        if differs {
            diff::print(&comparison.changes)
        } else {
            format!("no difference (service {name})")
        }
    })?;
    Ok(differs)
}

/// Lists the last change of each service, newest first. The cluster keeps no earlier generations.
pub async fn history(context: &Context, owner: &str) -> Result<(), Failure> {
    let mut services = services(context, owner).await?;
    services.sort_by_key(|service| std::cmp::Reverse(service.generation));
    let mut table = Table::new(&[">GENERATION", "SERVICE", "VIPS"]);
    let mut rows = Vec::new();
    for service in &services {
        let name = format!("{owner}/{}", service.name);
        rows.push(
            json!({ "generation": service.generation, "service": name, "vips": service.vips }),
        );
        table.row([service.generation.to_string(), name, vips(service)]);
    }
    context.output.result(&json!({ "services": rows }), || table.print())?;
    context.output.notes(&["the cluster keeps only the last generation of a service".to_owned()]);
    Ok(())
}

fn vips(service: &ServiceDocument) -> String {
    Vec::from_iter(service.vips.iter().map(ToString::to_string)).join(", ")
}
