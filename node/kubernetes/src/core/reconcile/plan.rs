//! Compares a Kubernetes Service with its Holdfast service, and determines the next change on each side.

use std::collections::BTreeMap;

use holdfast_admin::{OwnerDocument, ServiceChange, ServiceSpec};
use holdfast_schema::config::CheckType;

use super::action::{Change, Write};
use super::condition::{self, Remarks};
use super::entry::{Entry, Plan};
use crate::core::addresses::Assignment;
use crate::core::mapping::detour::Detour;
use crate::core::mapping::{Inputs, Withheld, backends, direct, ingress, settings};
use crate::core::notice::{Notice, Reason};
use crate::core::objects::{EndpointSlice, Family, Ingress, Node, Service};
use crate::core::options::Options;
use crate::core::scope::Scope;

/// The state on which a plan is based.
pub struct Situation<'a> {
    pub scope: &'a Scope,
    pub options: &'a Options,
    pub grant: &'a OwnerDocument,
    pub nodes: &'a BTreeMap<String, Node>,
    pub slices: &'a [&'a EndpointSlice],
    pub entry: &'a Entry,
    pub is_crowded: bool,
}

impl Situation<'_> {
    pub fn plan(&self) -> Plan {
        let Some(service) =
            self.entry.service.as_deref().filter(|service| self.scope.serves(service))
        else {
            return self.release();
        };
        let Some(foreign) = self.entry.running.as_ref().filter(|running| !self.scope.owns(running))
        else {
            return self.serve(service);
        };
        let name = format!("{}/{}", self.grant.name, foreign.name);
        let text = format!(
            "service {name} was created for another cluster or class ({:?}); give each Kubernetes cluster its own \
             owner, or run `holdfast service remove {name}` if that cluster no longer exists",
            foreign.spec.origin
        );
        let warnings = vec![Notice::new(Reason::NameInUse, &text)];
        // Keep the address in the status. If Kubernetes was restored from a backup, the Service regains that address
        // once the operator has removed the old service.
        Plan {
            write: self.status(service, None, warnings.first(), Remarks::default()),
            warnings,
            ..Plan::default()
        }
    }

    /// Removes the Service's status, then the Holdfast service, and then the finalizer. The status comes first, because
    /// the Holdfast service is needed to determine which addresses in the status belong to Holdfast. If the status cannot be
    /// written, the Holdfast service is deleted anyway.
    fn release(&self) -> Plan {
        let (service, running) = (
            self.entry.service.as_deref(),
            self.entry.running.as_ref().filter(|r| self.scope.owns(r)),
        );
        let status = service.and_then(|service| {
            let is_published =
                running.is_some_and(|r| service.published().iter().any(|ip| r.vips.contains(ip)));
            condition::write(service, is_published.then(Vec::new), &self.scope.condition, None)
        });
        let may_delete = status.is_none() || self.entry.write_failure.is_some();
        let finalizers = service
            .filter(|_| may_delete && running.is_none())
            .and_then(|service| self.scope.without_finalizer(service))
            .map(Write::Finalizers);
        let change = running
            .filter(|_| may_delete)
            .map(|running| Change::Delete { generation: running.generation });
        Plan { change, write: finalizers.or(status), obstacle: self.failure(), ..Plan::default() }
    }

    fn failure(&self) -> Option<Notice> {
        self.entry.failure.as_ref().map(|(_, reason)| unavailable(reason))
    }

    fn status(
        &self,
        service: &Service,
        ingress: Option<Vec<Ingress>>,
        obstacle: Option<&Notice>,
        remarks: Remarks<'_>,
    ) -> Option<Write> {
        let kind = &self.scope.condition;
        let state = condition::build(service, kind, obstacle, remarks);
        condition::write(service, ingress, kind, Some(state))
    }

    fn inputs<'s>(&'s self, service: &'s Service) -> Inputs<'s> {
        let Situation { options, grant, nodes, slices, entry, is_crowded, .. } = *self;
        let running = entry.running.as_ref().map(|running| &running.spec);
        // Without node ports and without a TCP port, no health check could show that the pods are unreachable. A new
        // Service of this kind therefore sends its traffic to the nodes, unless the pods can have next hops.
        let is_uncheckable = grant.via_subnets.is_empty()
            && service.spec.allocate_load_balancer_node_ports == Some(false)
            && service.spec.ports.iter().all(|p| p.protocol != "TCP");
        let detour = entry
            .search
            .chosen
            .or(running.map(Detour::of))
            .or(is_uncheckable.then_some(Detour::NODES))
            .unwrap_or_default();
        Inputs {
            service,
            slices,
            nodes,
            grant,
            running,
            options,
            assignment: &entry.assignment,
            detour,
            withheld: Withheld::default(),
            is_crowded,
        }
    }

    fn serve(&self, service: &Service) -> Plan {
        let (entry, inputs, mut plan) = (self.entry, self.inputs(service), Plan::default());
        let (mut next, has_pods) =
            (self.next_spec(inputs, &mut plan), !backends::serving_nodes(&inputs).is_empty());
        if let Some(running) = &entry.running {
            // Nodes accept a VIP's packets only while the status has `ipMode: VIP`. That mode must be set before direct
            // server return begins, and kept until it has ended. Therefore build the status from both the running and
            // the upcoming service.
            let upcoming =
                next.as_ref().filter(|_| entry.refusal.is_none()).unwrap_or(&running.spec);
            let status = ingress(service, &running.vips, &[&running.spec, upcoming]);
            plan.prepares_nodes = status != service.ingress()
                && status != ingress(service, &running.vips, &[&running.spec]);
            plan.obstacle = self
                .failure()
                .or_else(|| condition::obstacle(&inputs, &entry.search, &plan.warnings));
            plan.is_served = plan.obstacle.is_none() && status == service.ingress();
            let exposure = direct::exposure(&Inputs { withheld: plan.withheld, ..inputs }, running);
            let remarks = Remarks { warning: plan.warnings.first(), exposure };
            plan.write = self.status(service, Some(status), plan.obstacle.as_ref(), remarks);
            plan.warnings.extend(service.published().into_iter().find_map(|old| {
                let new = Family::of(old).first(&running.vips).filter(|new| *new != old && !entry.claim.requested.contains(new))?;
                let text = format!("the address changes from {old} to {new}; update DNS, or request {old} to return to it or to see what prevents that");
                Some(Notice::new(Reason::AddressChanged, &text))
            }));
        } else if next.is_none() || entry.failure.is_some() {
            // Leave the address in the status, so that the Service can regain it. Remove it only if another service has
            // taken it.
            let cause = plan
                .warnings
                .iter()
                .find(|notice| matches!(notice.reason, Reason::InvalidSettings | Reason::Refused));
            let waiting =
                || Notice::new(Reason::Pending, "another service is still releasing the address");
            plan.obstacle = self.failure().or(cause.cloned()).or_else(|| Some(waiting()));
            plan.write = self.status(
                service,
                entry.assignment.has_stale_status.then(Vec::new),
                plan.obstacle.as_ref(),
                Remarks::default(),
            );
            plan.warnings.extend(service.published().first().filter(|_| entry.assignment.has_stale_status).map(|old| {
Notice::new(Reason::AddressChanged, &format!("the Service is removed from {old}, because another service has that address"))
}));
        }

        if !self.scope.uses_finalizer {
            plan.write =
                self.scope.without_finalizer(service).map(Write::Finalizers).or(plan.write);
        } else if !self.scope.has_finalizer(service) && (next.is_some() || entry.running.is_some())
        {
            let finalizers = service.metadata.finalizers.iter().chain([&self.scope.finalizer]);
            plan.write = Some(Write::Finalizers(finalizers.cloned().collect()));
            // Add the finalizer before allocating a new address. The finalizer guarantees that the address is released
            // when the Service is deleted.
            next.take_if(|_| entry.running.is_none() && service.published().is_empty());
        }
        let expected_generation =
            Some(entry.running.as_ref().map_or(0, |running| running.generation));
        let request =
            |spec| ServiceChange { spec, expected_generation, preferred_vips: Vec::new() };
        plan.change = match next {
            Some(spec) => (!plan.prepares_nodes).then(|| Change::Put(request(spec))),
            None => has_pods
                .then(|| self.trial(Inputs { withheld: plan.withheld, ..inputs }))
                .flatten()
                .map(|spec| Change::Try(request(spec))),
        };
        // Do not report the Service as served while a dry run is due, because the dry run may still find a problem.
        plan.is_served &= (entry.search.is_current || entry.search.probe.is_some())
            && !matches!(plan.change, Some(Change::Try(_)));
        plan
    }

    fn build(
        &self,
        inputs: Inputs<'_>,
        errors: &mut Vec<String>,
        warnings: &mut Vec<Notice>,
    ) -> ServiceSpec {
        let previous =
            self.entry.running.as_ref().filter(|_| inputs.withheld.annotations).map(|running| {
                Assignment {
                    vips: running.vips.clone(),
                    sharing_key: running.spec.sharing_key.clone(),
                    ..inputs.assignment.clone()
                }
            });
        let inputs =
            Inputs { assignment: previous.as_ref().unwrap_or(inputs.assignment), ..inputs };
        let origin = self.scope.origin(inputs.service, inputs.detour);
        backends::fill(
            ServiceSpec { origin, ..settings::derive(&inputs, errors, warnings) },
            &inputs,
            warnings,
        )
    }

    /// Returns the service definition to send to Holdfast, if any. If Holdfast has refused the full definition, returns
    /// the most complete variant not yet refused.
    fn next_spec(&self, inputs: Inputs<'_>, plan: &mut Plan) -> Option<ServiceSpec> {
        let (entry, mut errors) = (self.entry, self.entry.claim.errors.clone());
        plan.warnings.clone_from(&entry.assignment.warnings);
        let whole = self.build(inputs, &mut errors, &mut plan.warnings);
        let effect = if inputs.running.is_some() {
            "a part of the Service's settings is not applied"
        } else {
            "the Service is not served"
        };
        if !errors.is_empty() {
            plan.warnings.insert(
                0,
                Notice::new(Reason::InvalidSettings, &format!("{effect}: {}", errors.join("; "))),
            );
            inputs.running?;
        }
        if inputs.running == Some(&whole) || whole.listeners.is_empty() {
            return None;
        }
        let defaults = if self.options.defaults.is_empty() {
            ""
        } else {
            "; the controller's --default-annotation applies too"
        };
        plan.warnings.extend(
            entry.refusal.iter().map(|reason| {
                Notice::new(Reason::Refused, &format!("{effect}: {reason}{defaults}"))
            }),
        );
        plan.is_incomplete = true;
        let reduce = |withheld| {
            (withheld, self.build(Inputs { withheld, ..inputs }, &mut Vec::new(), &mut Vec::new()))
        };
        let mut variants = [(Withheld::default(), whole)]
            .into_iter()
            .chain(Withheld::all().into_iter().skip(1).map(reduce));
        let (withheld, spec) = variants
            .find(|(_, spec)| !spec.listeners.is_empty() && !entry.refused.contains(spec))?;
        plan.withheld = withheld;
        Some(spec).filter(|spec| inputs.running != Some(spec))
    }

    /// Builds the service for the next dry run, using the next untried path to the pods. Skips a path that yields the
    /// same listeners and groups as an earlier path.
    fn trial(&self, inputs: Inputs<'_>) -> Option<ServiceSpec> {
        let mut earlier = Vec::<ServiceSpec>::new();
        for detour in self.entry.search.candidates(Detour::of(inputs.running?)) {
            let spec = self.build(Inputs { detour, ..inputs }, &mut Vec::new(), &mut Vec::new());
            let checks_node_ports = |spec: &ServiceSpec| {
                spec.groups
                    .iter()
                    .any(|g| g.health.check.kind == CheckType::Tcp && g.health.check.port.is_some())
            };
            if self.entry.search.is_probe(detour) && !checks_node_ports(&spec) {
                return None;
            }
            if !self.entry.search.has_tried(detour)
                && earlier
                    .iter()
                    .all(|old| (&old.listeners, &old.groups) != (&spec.listeners, &spec.groups))
            {
                return Some(spec);
            }
            earlier.push(spec);
        }
        None
    }
}

/// Returns the plan for a Service when the controller cannot fetch the list of services from the directors.
pub fn without_directors(scope: &Scope, service: &Service, reason: &str) -> Plan {
    let warnings = vec![unavailable(reason)];
    let state = scope
        .serves(service)
        .then(|| condition::build(service, &scope.condition, warnings.first(), Remarks::default()));
    Plan {
        write: condition::write(service, None, &scope.condition, state),
        warnings,
        ..Plan::default()
    }
}

fn unavailable(reason: &str) -> Notice {
    Notice::new(
        Reason::DirectorsUnavailable,
        &format!("the controller can neither observe nor change the service: {reason}"),
    )
}
