//! Compares predictions with the packet core's decisions.

use holdfast_schema::cluster::BackendId;
use holdfast_schema::config::Scheduler;
use holdfast_schema::inspect::{ChoiceMethod, Exclusion};

use super::*;
use crate::core::{DropReason, Forecast, Inquiry};

fn inquiry(rig: &Rig, key: FlowKey) -> Inquiry<'_> {
    let (tables, sessions) = (&*rig.tables, &*rig.sessions);
    Inquiry { tables, sessions, listener: &tables.listeners()[0], key, now_ns: NOW_NS }
}

#[test]
fn prediction_equals_decision_of_every_scheduler() {
    for (scheduler, method, is_certain) in [
        (Scheduler::Maglev, ChoiceMethod::FlowHash, true),
        (Scheduler::SourceHash, ChoiceMethod::ClientHash, true),
        (Scheduler::RoundRobin, ChoiceMethod::RoundRobin, false),
        (Scheduler::LeastConnections, ChoiceMethod::LeastConnections, false),
    ] {
        let weights = [1, 2, 3, 0, 1, 1, 1, 1, 3];
        let mut rig = Rig::new(&cluster(&weights, |l| l.options.scheduler = scheduler));
        let mut skipped = 0;
        for n in 1..=100 {
            let key = key(&format!("10.0.0.{n}:{}", 1_000 + n));
            let forecast = inquiry(&rig, key).forecast();
            assert_eq!(inquiry(&rig, key).forecast(), forecast, "a prediction changed the state");
            assert_eq!(rig.process(&segment(&key, true, 1, None)), Verdict::Transmit);
            let opened = rig.journal.opened(key.src).next().unwrap();
            let (backend, choice) = (opened.backend, opened.choice);
            assert_eq!(forecast, Forecast::Backend { backend, choice, certain: is_certain });
            assert_eq!(choice.method, method);
            skipped += u32::from(choice.skipped);
        }
        assert_eq!(skipped > 0, is_certain, "a hash skips the backend without a route");
    }
}

#[test]
fn missing_port_matters_only_to_flow_hash() {
    let forecast = |weights: &[u16], scheduler| {
        let rig = Rig::new(&cluster(weights, |l| l.options.scheduler = scheduler));
        inquiry(&rig, key("10.0.0.7:0")).forecast()
    };
    assert_eq!(forecast(&[1, 1], Scheduler::Maglev), Forecast::NeedsPort);
    assert!(matches!(
        forecast(&[1, 1], Scheduler::SourceHash),
        Forecast::Backend { certain: true, .. }
    ));
    let only = forecast(&[0, 1], Scheduler::Maglev);
    assert!(matches!(only, Forecast::Backend { backend: BackendId(2), certain: true, .. }));
    assert_eq!(forecast(&[0, 0], Scheduler::Maglev), Forecast::Refused(DropReason::NoBackend));
}

#[test]
fn predicted_refusals_equal_drops() {
    let mut rig = Rig::new(&cluster(&[1, 0], |l| {
        l.options.allow = vec!["10.0.0.0/8".parse().unwrap()].into();
        l.options.deny = vec!["10.9.0.0/16".parse().unwrap()].into();
        l.options.max_new_connections = Some(1);
    }));
    for (client, admitted, prefix, refusal) in [
        ("10.9.0.1:1", false, Some("10.9.0.0/16"), Some(DropReason::ClientDenied)),
        ("11.0.0.1:1", false, None, Some(DropReason::ClientDenied)),
        ("10.0.0.1:1", true, Some("10.0.0.0/8"), None),
        ("10.0.0.1:2", true, Some("10.0.0.0/8"), Some(DropReason::RateLimit)),
    ] {
        let asked = inquiry(&rig, key(client));
        let (access, forecast) = (asked.access().unwrap(), asked.forecast());
        assert_eq!(
            (access.admitted, access.prefix),
            (admitted, prefix.map(|p| p.parse().unwrap()))
        );
        let predicted = if let Forecast::Refused(reason) = forecast { Some(reason) } else { None };
        assert_eq!(predicted, refusal, "{client}");
        let verdict = rig.process(&segment(&key(client), true, 1, None));
        assert_eq!(verdict, refusal.map_or(Verdict::Transmit, Verdict::Drop), "{client}");
    }
    let exclusion = |id| {
        let backend = rig.tables.backend(BackendId(id)).unwrap();
        inquiry(&rig, key("10.0.0.1:1")).exclusion(backend, Exclusion::Standby)
    };
    assert_eq!([1, 2].map(exclusion), [None, Some(Exclusion::ZeroWeight)]);
}
