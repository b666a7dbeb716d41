//! Explains why a Service is not served, and builds its condition.

use holdfast_schema::admin::ServiceProblem;
use serde_json::{Value, json};

use super::action::Write;
use crate::core::notice::{Notice, Reason};
use crate::core::objects::{Ingress, Service};

/// The obstacle of a running service.
pub fn obstacle(has_pods: bool, observed: Option<&Option<ServiceProblem>>) -> Option<Notice> {
    Some(match observed {
        _ if !has_pods => Notice::new(
            Reason::NoEndpoints,
            "no pod is ready, so clients are rejected; check the selector and the pods' readiness",
        ),
        None => Notice::new(Reason::Pending, "the directors have not checked the backends yet"),
        Some(None) => return None,
        Some(Some(ServiceProblem { listener: Some(listener), message })) => {
            let remedy = "check targetPort and kube-proxy, and that routes and firewalls let the directors reach the backend";
            Notice::new(
                Reason::BackendsUnhealthy,
                &format!("{listener} has no healthy backend: {message}; {remedy}"),
            )
        }
        Some(Some(ServiceProblem { message, .. })) => Notice::new(
            Reason::Outage,
            &format!("{message}; `holdfast status` has the details and the remedy"),
        ),
    })
}

/// The condition of a Service with this obstacle. The shell adds the time of a transition.
pub fn build(
    service: &Service,
    kind: &str,
    obstacle: Option<&Notice>,
    warning: Option<&Notice>,
) -> Value {
    let (reason, message) = obstacle
        .or(warning)
        .map_or(("Served".to_owned(), "every port has a healthy backend"), |notice| {
            (format!("{:?}", notice.reason), &notice.note)
        });
    let status = if obstacle.is_some() { "False" } else { "True" };
    let since = service
        .condition(kind)
        .filter(|old| old["status"] == status)
        .map(|old| &old["lastTransitionTime"]);
    json!({ "type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": since })
}

/// The write that sets the addresses and replaces or removes the condition, unless the Service has both already.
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
