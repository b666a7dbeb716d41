//! Tests how the session lists and counts of several directors are merged. The *owner* of a session is the director
//! that forwards its client side. Another director becomes the owner by *adopting* the session.

use super::*;
use holdfast_schema::cluster::{BackendId, ListenerId};
use holdfast_schema::flow::Protocol;
use holdfast_schema::session::{DirectionState, ForwardingMode, Incarnation, SessionFlags};

pub fn record(client_port: u16, owner: u32, client_age_ms: u32) -> SessionRecord {
    let seen = |age_ms| DirectionState { age_ms, seq: 0, ack: 0 };
    let client = format!("192.0.2.1:{client_port}").parse().unwrap();
    SessionRecord {
        key: FlowKey::new(Protocol::Tcp, client, "203.0.113.10:80".parse().unwrap()),
        reply: FlowKey::new(
            Protocol::Tcp,
            "10.0.0.1:80".parse().unwrap(),
            "198.51.100.1:1024".parse().unwrap(),
        ),
        incarnation: Incarnation { stamp: 1, creator: DirectorId(1), counter: 1, isn: 0 },
        generation: 0,
        listener: ListenerId(1),
        backend: BackendId(1),
        mode: ForwardingMode::FullNat,
        owner: DirectorId(owner),
        flags: SessionFlags::CLIENT_OPENED,
        created_age_ms: 0,
        idle_timeout_ms: 1,
        isn_delta: 0,
        cookie_options: 0,
        client: seen(client_age_ms),
        backend_seen: seen(0),
    }
}

/// A response from an older software release. Such a response does not say when the responding director last received
/// a packet from each client.
fn legacy_response(sessions: Vec<(SessionRecord, bool)>) -> HeldSessions {
    HeldSessions { sessions, ..HeldSessions::default() }
}

/// A response with one session. The responding director received the client's last packet `seen_ms` milliseconds ago,
/// or has received no packet from the client if `seen_ms` is `None`.
fn response_with_age(record: SessionRecord, seen_ms: Option<u32>) -> HeldSessions {
    let sessions = vec![(record, true)];
    HeldSessions { sessions, client_seen_ms: Some(vec![seen_ms]), ..HeldSessions::default() }
}

#[test]
fn idle_session_is_listed_at_its_owner() {
    // Directors 1 and 2 hold replicas of the session. They receive updates slightly later than the owner and respond at
    // different times, so they report different packet ages.
    let (owner, replicas) = (record(1, 3, 5_010), [record(1, 3, 5_002), record(1, 3, 4_998)]);
    let listed_at = |seen: [Option<u32>; 3]| {
        let [a, b] = replicas.clone();
        let answers = vec![
            (DirectorId(1), response_with_age(a, seen[0])),
            (DirectorId(3), response_with_age(owner.clone(), seen[2])),
            (DirectorId(2), response_with_age(b, seen[1])),
        ];
        merge(&Names(None), answers, 10).sessions.remove(0).director
    };
    assert_eq!(listed_at([None, None, Some(5_010)]), "director 3");
    assert_eq!(
        listed_at([None, None, None]),
        "director 3",
        "the session is listed at its owner even after the owner was restarted"
    );
    // The client's packets now arrive at director 2, which has not adopted the session yet.
    assert_eq!(listed_at([None, Some(40), Some(5_010)]), "director 2");
    // The session is also listed at its owner if the directors run an older software release, which does not report
    // the packets that a director received itself.
    let [a, b] = replicas.clone();
    let answers = vec![
        (DirectorId(1), legacy_response(vec![(a, true)])),
        (DirectorId(2), legacy_response(vec![(b, true)])),
        (DirectorId(3), legacy_response(vec![(owner, true)])),
    ];
    assert_eq!(merge(&Names(None), answers, 10).sessions[0].director, "director 3");
}

#[test]
fn session_without_client_packets_is_listed_at_newest_owner() {
    let mut adopted = record(1, 2, 900);
    adopted.generation = 1;
    let answers = vec![
        (DirectorId(3), response_with_age(record(1, 1, 800), None)),
        (DirectorId(4), response_with_age(adopted, None)),
    ];
    assert_eq!(merge(&Names(None), answers, 10).sessions[0].director, "director 2");
}

#[test]
fn session_is_listed_once_at_director_with_latest_client_packet() {
    let mut moved = record(1, 2, 20);
    moved.flags = moved.flags.with(SessionFlags::BACKEND_ANSWERED).with(SessionFlags::ESTABLISHED);
    let answers = vec![
        (
            DirectorId(1),
            legacy_response(vec![(record(1, 1, 5_000), false), (record(2, 1, 0), false)]),
        ),
        (DirectorId(2), legacy_response(vec![(moved, true)])),
    ];
    let list = merge(&Names(None), answers, 10);
    assert_eq!(list.sessions.len(), 2);
    let first = &list.sessions[0];
    assert_eq!(first.director, "director 2");
    assert_eq!(first.holders, ["director 1", "director 2"]);
    assert_eq!((first.state.as_str(), first.replicated), ("established", true));
    assert!(!list.truncated);
}

#[test]
fn port_reuse_lists_only_newer_session() {
    let mut newer = record(1, 2, 0);
    newer.incarnation.stamp = 2;
    let answers = vec![
        (DirectorId(2), legacy_response(vec![(newer.clone(), false)])),
        (DirectorId(1), legacy_response(vec![(record(1, 1, 0), true)])),
    ];
    let list = merge(&Names(None), answers, 10);
    assert_eq!(list.sessions.len(), 1);
    assert_eq!(list.sessions[0].record.incarnation, newer.incarnation);
    assert_eq!(list.sessions[0].holders, ["director 2"]);
}

#[test]
fn list_over_limit_is_marked_truncated() {
    let answers = vec![
        (DirectorId(1), legacy_response(vec![(record(1, 1, 0), false)])),
        (DirectorId(2), legacy_response(vec![(record(2, 2, 0), false)])),
    ];
    let list = merge(&Names(None), answers, 1);
    assert_eq!((list.sessions.len(), list.truncated), (1, true));
}

#[test]
fn session_held_by_several_directors_is_counted_once() {
    let states = |n: u64| -> BTreeMap<String, u64> { [("established".to_owned(), n)].into() };
    let count = |rows: &[(u32, u64)]| HeldCount {
        by_owner: rows.iter().map(|(owner, n)| (DirectorId(*owner), states(*n))).collect(),
        ..HeldCount::default()
    };
    // Director 3 is dead. Director 1 holds all of director 3's sessions, and director 2 holds only some.
    let answers = vec![
        (DirectorId(1), count(&[(1, 10), (2, 4), (3, 7)])),
        (DirectorId(2), count(&[(1, 8), (2, 5), (3, 6)])),
    ];
    let total = sum_counts(&Names(None), answers);
    assert_eq!(total.total, 10 + 5 + 7);
    assert_eq!(total.by_state, [("established".to_owned(), 22)]);
    let restarted = HeldCount { is_catching_up: true, ..count(&[(1, 1)]) };
    let answers = vec![(DirectorId(1), restarted), (DirectorId(2), count(&[(1, 8)]))];
    assert_eq!(sum_counts(&Names(None), answers).total, 8);
}

#[test]
fn sessions_of_dead_owner_are_summed_over_shards() {
    let cluster = holdfast_node_fixture::placed();
    let replica = |id, shard: u16, n| -> (DirectorId, HeldCount) {
        let by_owner = BTreeMap::from([(DirectorId(6), [("established".to_owned(), n)].into())]);
        let by_shard = Some([(ShardId(shard), by_owner.clone())].into());
        let lacking = vec![ShardId(1 - shard)];
        let held = HeldCount { by_owner, by_shard, lacking, is_catching_up: false };
        (DirectorId(id), serde_json::from_slice(&serde_json::to_vec(&held).unwrap()).unwrap())
    };
    let names = Names(Some(&cluster));
    let all = sum_counts(&names, vec![replica(1, 0, 7), replica(2, 0, 7), replica(4, 1, 5)]);
    assert_eq!((all.by_director, all.missing), (vec![("d6".to_owned(), 12)], vec![]));
    assert_eq!(sum_counts(&names, vec![replica(1, 0, 0)]).missing, ["session group shard-1"]);

    // Director 4 is not a replica of the shard, so it has not learnt that another owner adopted the session.
    let outdated =
        || (DirectorId(4), HeldCount { lacking: vec![ShardId(0)], ..replica(4, 0, 1).1 });
    assert_eq!(sum_counts(&names, vec![replica(1, 0, 0), outdated()]).total, 0);
    assert_eq!(sum_counts(&names, vec![outdated()]).total, 1);
}
