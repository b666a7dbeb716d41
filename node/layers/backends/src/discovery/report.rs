//! Presents the replicated state of the discovery sources in the admin API and in metrics. Every director can therefore
//! report it, although only the leader queries the sources.

use std::borrow::Cow;

use holdfast_admin::{Finding, FindingKind, SourceStatus};
use holdfast_schema::cluster::{ClusterState, SourceState};
use holdfast_schema::config::ClusterSpec;

use super::plan::EMPTY;

/// The status of every source.
pub fn sources(cluster: &ClusterState) -> Vec<SourceStatus> {
    let (mut all, pending) = (Vec::new(), SourceState::default());
    for (name, group) in &cluster.groups {
        for source in &group.spec.discovery {
            let (word, state) = match cluster.discovery.source(name, &source.name) {
                None => ("pending", &pending),
                Some(state)
                    if state.error.as_ref().is_some_and(|error| error.starts_with(EMPTY)) =>
                {
                    ("empty", state)
                }
                Some(state) if state.error.is_some() => ("failing", state),
                Some(state) => ("ok", state),
            };
            let vanished = state.backends.values().filter(|backend| backend.vanished).count();
            all.push(SourceStatus {
                group: name.clone(),
                name: source.name.clone(),
                kind: source.kind,
                target: source.target().to_owned(),
                state: word.to_owned(),
                backends: (state.backends.len() - vanished) as u32,
                vanished: vanished as u32,
                left_out: state.left_out,
                left_out_reasons: state.left_out_reasons.clone(),
                error: state.error.clone(),
            });
        }
    }
    all
}

/// The warnings for `holdfast status`.
pub fn warnings(cluster: &ClusterState) -> Vec<Finding> {
    let mut warnings = Vec::new();
    for source in sources(cluster) {
        let subject = format!("discovery source {}/{}", source.group, source.name);
        let mut warn = |fault: String, remedy: &str| {
            warnings.push(FindingKind::Discovery.warning(
                &subject,
                format!("{subject} {fault}"),
                remedy,
            ));
        };
        match &source.error {
            Some(error) if source.state == "empty" => {
                warn(
                    format!("is empty: {error}"),
                    "register backends with the source, or remove it",
                );
            }
            Some(error) => warn(
                format!("is failing and keeps its backends: {error}"),
                "repair the source, or the leader's access to it",
            ),
            None => {}
        }
        if let Some(first) = source.left_out_reasons.first() {
            warn(
                format!("has left-out results ({}): {first}", source.left_out),
                "correct the results that `holdfast discovery list` names",
            );
        }
    }
    warnings
}

/// Adds to a configuration the discovered backends that it would keep, for checks that apply to all backends.
pub fn with_discovered<'s>(cluster: &ClusterState, spec: &'s ClusterSpec) -> Cow<'s, ClusterSpec> {
    let mut all = Cow::Borrowed(spec);
    for (index, group) in spec.groups.iter().enumerate() {
        for source in &group.discovery {
            let Some(state) = cluster.discovery.source(&group.name, &source.name) else { continue };
            let backends =
                state.backends.iter().map(|(address, backend)| backend.to_spec(source, *address));
            all.to_mut().groups[index].backends.extend(backends);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::super::answer::Answer;
    use super::super::plan::tests::{Leader, hosts};
    use super::*;

    #[test]
    fn failures_and_left_out_results_are_warnings() {
        let mut leader = Leader::new();
        leader.receive("a", hosts(&[2, 9]));
        let states: Vec<String> =
            sources(&leader.record.cluster).into_iter().map(|source| source.state).collect();
        assert_eq!(states, ["ok", "pending"]);
        leader.receive("b", Answer::failed("timeout".to_owned()));
        let expected = [
            "discovery source web/a has left-out results (1): 10.0.0.9:80 is a declared backend",
            "discovery source web/b is failing and keeps its backends: timeout",
        ];
        let found = warnings(&leader.record.cluster);
        assert_eq!(Vec::from_iter(found.iter().map(|finding| &finding.message)), expected);
    }

    #[test]
    fn configuration_keeps_backends_of_remaining_sources() {
        let mut leader = Leader::new();
        leader.receive("a", hosts(&[2]));
        leader.receive("b", hosts(&[3]));
        let mut spec = leader.record.cluster.spec.clone();
        spec.groups[0].discovery.remove(0);
        let all = with_discovered(&leader.record.cluster, &spec);
        let names: Vec<&str> =
            all.groups[0].backends.iter().map(|backend| backend.name.as_str()).collect();
        assert_eq!(names, ["fixed", "b@10.0.0.3:80"]);
    }
}
