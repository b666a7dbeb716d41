//! Lists the rows of the table.

mod faults;
mod messages;
mod streams;

use super::script::Body::{Absent, Sized};
use super::script::Side::{Backend, Client};
use super::script::Stage::Whole;
use super::script::Step::{self, Await, Data, End, Request, Respond};
use super::script::{HOST, Protocol, Row, Validity, Version};

/// The size of a body that exceeds all buffers between its sender and its receiver.
const LARGE: usize = 4 << 20;

const GET: &[Step] = &[Request("GET", Absent, &[])];
const POST: &[Step] = &[Request("POST", Sized(10), &[]), Data(Client, 10), End(Client)];
const ARRIVAL: &[Step] = &[Await(Backend, Whole)];
/// The steps of a successful response: the backend reads the whole request and answers 200, and the client reads the
/// whole response.
const OK: &[Step] = &[
    Await(Backend, Whole),
    Respond(200, Sized(10), &[]),
    Data(Backend, 10),
    End(Backend),
    Await(Client, Whole),
];

pub fn all() -> Vec<Row> {
    [faults::rows(), streams::rows(), messages::rows(), certificates()]
        .into_iter()
        .flatten()
        .collect()
}

/// Every ordered pair of certificates that match the client's server name.
fn certificates() -> Vec<Row> {
    let kinds = [HOST, "*.site.test"].into_iter().flat_map(|name| {
        [Validity::Valid, Validity::Expired, Validity::Future].map(|validity| (name, validity))
    });
    let describe = |(name, validity): (&str, Validity)| {
        format!("{validity:?} {}", if name == HOST { "exact" } else { "wildcard" }).to_lowercase()
    };
    let pairs = kinds.clone().flat_map(|first| kinds.clone().map(move |second| [first, second]));
    let rows = pairs.map(|pair| {
        let row = Row::new(format!("certificates: {}", pair.map(describe).join(", ")), &[GET, OK]);
        Row { certificates: pair.into(), ..row }.only(|route| {
            route.client.tls && route.backend == Protocol { version: Version::Http11, tls: false }
        })
    });
    rows.collect()
}
