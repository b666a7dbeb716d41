//! Tests the order in which backends are chosen, both with priorities and with the scheduler `first`.

use super::director::*;

#[test]
fn tiers_serve_in_order() {
    let mut director = Director::new((FullNat, Tcp), &[1; 4], |_| {});
    for (number, tier) in (1..).zip([(true, 2), (true, 1), (false, 9), (false, 3)]) {
        director.set_backend(number, |b| (b.backup, b.priority) = tier);
    }
    for (unhealthy, serving) in [(&[][..], 4), (&[4], 3), (&[4, 3], 2), (&[4, 3, 2], 1), (&[3], 4)]
    {
        director.set_unhealthy(unhealthy);
        assert_eq!(director.shares(10)[serving - 1], 10, "without {unhealthy:?}");
    }
}

#[test]
fn tier_below_min_healthy_is_last_resort() {
    let mut director =
        Director::new((FullNat, Tcp), &[1; 3], |o| o.scheduler = Scheduler::RoundRobin);
    director.group().spec.min_healthy = Some(2);
    (2..=3).for_each(|number| director.set_backend(number, |b| b.priority = 1));
    assert_eq!(director.shares(4), [0, 2, 2]);
    director.set_unhealthy(&[3]);
    assert_eq!(director.shares(4), [4, 0, 0]);
}

#[test]
fn first_fills_backends_in_file_order() {
    for kind in all_kinds() {
        let mut director = Director::new(kind, &[1, 100, 1], |o| o.scheduler = Scheduler::First);
        let group = director.group();
        group.spec.backends =
            ["3", "1", "2"].map(|name| (*group.backends[name].spec).clone()).into();
        (1..=3).for_each(|number| director.set_backend(number, |b| b.max_connections = Some(2)));
        let chosen = [0, 1, 2, 3, 4].map(|host| director.connect(client(host, 2_000)).unwrap());
        assert_eq!(chosen, [3, 3, 1, 1, 2], "{kind:?}");
        if kind.1 == Tcp {
            director.close(client(0, 2_000));
            assert_eq!(director.connect(client(9, 2_000)), Ok(3));
        }
    }
}
