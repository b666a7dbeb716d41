//! Explains why a Service is not served, and builds the Kubernetes status condition that reports the reason.

use holdfast_admin::ServiceProblem;
use serde_json::{Value, json};

use super::action::Write;
use super::search::Search;
use crate::core::mapping::{Inputs, backends};
use crate::core::notice::{Notice, Reason};
use crate::core::objects::{Ingress, Port, Service};

/// Returns the problem that keeps a running service from serving clients, if there is one.
pub fn obstacle(inputs: &Inputs<'_>, search: &Search, warnings: &[Notice]) -> Option<Notice> {
    let has_target = |port: &&Port| {
        inputs
            .slices
            .iter()
            .flat_map(|slice| slice.ports.iter().flatten())
            .any(|target| target.name == port.name)
    };
    let unmatched =
        inputs.service.spec.ports.iter().find(|port| !has_target(port)).and_then(Port::number);
    let (reason, text) = match (unmatched, &search.observed, &search.probe) {
        _ if backends::serving_nodes(inputs).is_empty() => (
            Reason::NoEndpoints,
            "no pod is ready, so clients are rejected; check the selector and the pods' readiness"
                .to_owned(),
        ),
        (Some(port), ..) => (
            Reason::NoEndpoints,
            format!("no pod has the targetPort of port {port}; correct its name"),
        ),
        (_, None, _) => {
            (Reason::Pending, "the directors have not checked the backends yet".to_owned())
        }
        (_, Some(Some(ServiceProblem { listener: Some(listener), message })), _) => {
            match warnings.iter().find(|w| w.reason == Reason::NodesUnusable) {
                Some(cause) => return Some(cause.clone()),
                None => {
                    let remedy = "check the health annotations, targetPort and kube-proxy, and that the directors can reach the backend";
                    (
                        Reason::BackendsUnhealthy,
                        format!("{listener} has no healthy backend: {message}; {remedy}"),
                    )
                }
            }
        }
        (.., Some(Err(message))) => (
            Reason::PortUnreachable,
            format!(
                "a node port leads to no pod: {message}; check targetPort, and that no firewall blocks the node ports"
            ),
        ),
        (_, Some(Some(problem)), _) => (
            Reason::Outage,
            format!("{}; `holdfast status` has the details and the remedy", problem.message),
        ),
        (_, Some(None), _) => return None,
    };
    Some(Notice::new(reason, &text))
}

/// What the condition of a served Service also reports.
#[derive(Default)]
pub struct Remarks<'a> {
    pub warning: Option<&'a Notice>,
    /// Why connections can end although their pod lives.
    pub exposure: Option<String>,
}

/// Builds a Service's status condition. `obstacle` is the reason why the Service is not served, and takes precedence
/// over `remarks`. The code that sends the condition adds `lastTransitionTime`.
pub fn build(
    service: &Service,
    kind: &str,
    obstacle: Option<&Notice>,
    remarks: Remarks<'_>,
) -> Value {
    let (reason, message) = obstacle
        .or(remarks.warning)
        .map_or(("Served".to_owned(), "every port has a healthy backend"), |notice| {
            (format!("{:?}", notice.reason), &notice.note)
        });
    let exposure = remarks.exposure.filter(|_| obstacle.is_none());
    let message = exposure.map_or(message.to_owned(), |text| format!("{message}; {text}"));
    let status = match obstacle.map(|notice| notice.reason) {
        None => "True",
        // Do not report "False" for a Service that has an address. The directors may still be forwarding even though
        // the controller cannot reach them.
        Some(Reason::DirectorsUnavailable) if !service.ingress().is_empty() => "Unknown",
        Some(_) => "False",
    };
    let since = service
        .condition(kind)
        .filter(|old| old["status"] == status)
        .map(|old| &old["lastTransitionTime"]);
    json!({ "type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": since })
}

/// Builds a status update that sets a Service's addresses, and replaces or removes its condition of type `kind`.
/// Returns `None` if nothing would change.
pub fn write(
    service: &Service,
    ingress: Option<Vec<Ingress>>,
    kind: &str,
    condition: Option<Value>,
) -> Option<Write> {
    let ingress = ingress.filter(|new| new != service.ingress());
    let others = service.conditions().iter().filter(|other| other["type"] != kind).cloned();
    (ingress.is_some() || service.condition(kind) != condition.as_ref())
        .then(|| Write::Status(ingress, others.chain(condition).collect()))
}

/// Builds the status update for a Service whose directors were uninstalled. The Service keeps its addresses and its
/// condition, by which a later installation recognises it.
pub fn uninstalled(service: &Service, kind: &str) -> Option<Write> {
    service.condition(kind)?;
    let obstacle = Notice::new(Reason::Pending, "Holdfast was uninstalled");
    write(service, None, kind, Some(build(service, kind, Some(&obstacle), Remarks::default())))
}
