//! Looks sessions up as the daemon's resolver does, but waits for all recipients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_schema::cluster::DirectorId;
use holdfast_schema::flow::FlowKey;
use holdfast_schema::session::SessionRecord;
use holdfast_state_store::Store;
use holdfast_state_store::codec::wire::Lookup;
use holdfast_state_store::witness::{AckTag, Answer, awaited_ack, bucket_of, prefer_acknowledged};

static NEXT_ID: AtomicU64 = AtomicU64::new(0);

#[derive(PartialEq, Debug)]
pub enum Verdict {
    Found(Box<SessionRecord>),
    /// The witnesses and the leader answer authoritatively that the session does not exist.
    Denied,
    NotFound,
    Unknown,
}

pub async fn look_up(store: &Store, key: FlowKey, ack: Option<u32>) -> Verdict {
    let (cluster, recipients) =
        (store.cluster().borrow().clone().unwrap(), store.recipients(&key, None).unwrap());
    let shard = ack
        .map_or(cluster.shards.shard(bucket_of(&cluster, &key)).0, |ack| AckTag::of(ack).to_wire());
    let (id, (sender, mut received)) =
        (NEXT_ID.fetch_add(1, Ordering::Relaxed), tokio::sync::mpsc::unbounded_channel());
    store.on_answers(Box::new(move |from, answers| {
        answers
            .into_iter()
            .filter(|answer| answer.0 == id)
            .for_each(|answer| _ = sender.send((from, answer.1)));
    }));
    let all: BTreeSet<_> =
        recipients.witnesses.iter().chain(&recipients.leader).chain(&recipients.others).collect();
    for to in all.iter() {
        store.send_lookups(**to, vec![Lookup { id, key, shard, confirm: true }]);
    }
    let mut answers = BTreeMap::<DirectorId, Answer>::new();
    while answers.len() < all.len()
        && let Ok(answer) = tokio::time::timeout(Duration::from_millis(500), received.recv()).await
    {
        answers.extend(answer);
    }
    let records = answers
        .values()
        .filter_map(|answer| if let Answer::Found(r) = answer { Some(r.clone()) } else { None });
    let is_witness =
        |id| matches!(answers.get(id), Some(Answer::NotFound { as_witness: true, .. }));
    let has_leader =
        answers.values().any(|answer| matches!(answer, Answer::NotFound { as_leader: true, .. }));
    match records
        .reduce(|a, b| prefer_acknowledged(a, b, |r| ack.is_some() && awaited_ack(r) == ack))
    {
        Some(record) => Verdict::Found(record),
        None if answers.len() < all.len() || answers.values().any(|a| *a == Answer::Unknown) => {
            Verdict::Unknown
        }
        None if recipients.settled && has_leader && recipients.witnesses.iter().all(is_witness) => {
            Verdict::Denied
        }
        None => Verdict::NotFound,
    }
}
