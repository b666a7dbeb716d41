//! Lists the test cases in which the backend or the client fails. Each kind of fault is tried at each stage of an
//! exchange.

use h2::Reason;

use super::{ARRIVAL, GET, LARGE, OK, POST};
use crate::comparison::script::Body::{self, Sized, Streamed, UntilClose};
use crate::comparison::script::Fault::{self, *};
use crate::comparison::script::Side::{self, Backend, Client};
use crate::comparison::script::Stage::{Bytes, Header, Whole};
use crate::comparison::script::Step::{self, *};
use crate::comparison::script::{Route, Row, Version};

const FAULTS: [(&str, Fault); 7] = [
    ("stalls", Stall),
    ("vanishes", Vanish),
    ("closes", Close),
    ("closes without an alert", Exit),
    ("resets", Reset),
    ("cancels", Cancel(Reason::CANCEL)),
    ("cancels with NO_ERROR", Cancel(Reason::NO_ERROR)),
];

/// The steps of an upload, up to the point where the backend has received the first half of the body.
fn upload(body: Body) -> Vec<Step> {
    vec![Request("POST", body, &[]), Data(Client, 5), Await(Backend, Bytes(5))]
}

/// The steps of a download, up to the point where the client has received the first half of the body.
fn download(body: Body) -> Vec<Step> {
    [GET, ARRIVAL, &[Respond(200, body, &[]), Data(Backend, 5), Await(Client, Bytes(5))]].concat()
}

pub fn rows() -> Vec<Row> {
    [backend(), pooled(), client(), slow()].into_iter().flatten().collect()
}

fn backend() -> Vec<Row> {
    let mut rows = Vec::new();
    for (name, fault) in
        [("stalls", Stall), ("vanishes", Vanish), ("closes", Close), ("refuses", Reset)]
    {
        rows.push(Row::new(
            format!("backend {name} while connecting"),
            &[&[Unavailable(fault)], GET],
        ));
    }
    let header = [Respond(200, Sized(10), &[]), Await(Client, Header)];
    let stages = [
        ("in a request's body", upload(Sized(LARGE)), vec![Data(Client, LARGE - 5), End(Client)]),
        ("after a GET", [GET, ARRIVAL].concat(), vec![]),
        ("after a POST", [POST, ARRIVAL].concat(), vec![]),
        ("in a response's header", [GET, ARRIVAL, &[PartialHeader(Backend)]].concat(), vec![]),
        ("after a response's header", [GET, ARRIVAL, &header].concat(), vec![]),
        ("in a sized response", download(Sized(10)), vec![]),
        ("in a streamed response", download(Streamed), vec![]),
        ("in a response until the close", download(UntilClose), vec![]),
    ];
    for (name, fault) in FAULTS.into_iter().chain([("sends GOAWAY", GoAway)]) {
        for (stage, before, after) in &stages {
            // Skip the combinations that make no sense. An HTTP/2 frame cannot be sent in the middle of another frame,
            // and a close is the regular end of a response without a length.
            let is_frame = matches!(fault, Cancel(_) | GoAway);
            if stage.contains("in a response's header") && is_frame
                || stage.contains("until the close") && (is_frame || fault == Close)
            {
                continue;
            }
            // Let the backend answer a retry. Omit these steps after a stall, because the backend would mistake the
            // original request for the retry.
            let retry = if fault == Stall { &[] } else { OK };
            rows.push(Row::new(
                format!("backend {name} {stage}"),
                &[before, &[Fail(Backend, fault)], after, retry],
            ));
        }
    }
    let refuse = [Fail(Backend, Cancel(Reason::REFUSED_STREAM))];
    rows.push(Row::new("backend refuses the stream of a POST", &[POST, ARRIVAL, &refuse, OK]));
    rows.push(Row::new(
        "backend shuts down gracefully",
        &[POST, ARRIVAL, &[Shutdown], OK, &[Delay(300)], POST, OK],
    ));
    rows
}

/// The backend fails on a connection that has completed an exchange.
fn pooled() -> Vec<Row> {
    let mut rows = Vec::new();
    for (method, request) in [("GET", GET), ("POST", POST)] {
        for (name, fault) in [("vanishes", Vanish), ("closes", Close), ("resets", Reset)] {
            let fail = [Fail(Backend, fault)];
            let idle = [GET, OK, &fail, &[Delay(500)], request, OK];
            rows.push(Row::new(format!("backend {name} while idle before a {method}"), &idle));
            if fault != Vanish {
                let busy = [GET, OK, request, ARRIVAL, &fail, OK];
                rows.push(Row::new(
                    format!("backend {name} after a {method} on a reused connection"),
                    &busy,
                ));
            }
        }
    }
    rows
}

fn client() -> Vec<Row> {
    let mut rows = Vec::new();
    for (name, fault) in FAULTS.into_iter().chain([("half-closes", HalfClose)]) {
        let stages = [
            ("in a request's header", vec![PartialHeader(Client), Delay(100)], false),
            ("in a sized request", upload(Sized(10)), false),
            ("in a streamed request", upload(Streamed), false),
            ("before the response", [GET, ARRIVAL].concat(), true),
            ("in a response", download(Streamed), true),
        ];
        for (stage, before, has_request) in stages {
            if stage.contains("header") && matches!(fault, Cancel(_)) {
                continue;
            }
            // Send a large response to a stalled or vanished client, because a proxy notices a silent client only once
            // the buffers towards it are full.
            let mut after = Vec::new();
            if has_request && matches!(fault, Stall | Vanish | HalfClose) {
                after.extend((fault == HalfClose).then_some(Settle));
                after.extend(stage.contains("before").then_some(Respond(200, Streamed, &[])));
                after.extend([
                    Data(Backend, if fault == HalfClose { 5 } else { LARGE }),
                    End(Backend),
                ]);
            }
            let steps = [&before[..], &[Fail(Client, fault)], &after];
            let row = Row::new(format!("client {name} {stage}"), &steps);
            if has_request && fault == Close {
                // HTTP/1.0 clients get a separate row with short timeouts. Such a client sends only one request per
                // connection, so Holdfast treats a close after that request as a half-close. If the backend stays
                // silent, only a timeout ends the exchange.
                let is_last = |route: &Route| route.client.version == Version::Http10;
                let name = format!("client closes {stage} to its last request");
                rows.push(Row::new(name, &steps).only(is_last).timing_out());
                rows.push(row.only(|route| !is_last(route)));
            } else {
                rows.push(row);
            }
        }
    }
    for (name, fault) in [("resets", Reset), ("cancels", Cancel(Reason::CANCEL))] {
        let block = |sender: Side| {
            [Pause(sender.other()), Data(sender, LARGE), Delay(300), Fail(sender, fault)]
        };
        rows.push(Row::new(
            format!("client {name} in a blocked request"),
            &[&upload(Streamed), &block(Client)],
        ));
        rows.push(Row::new(
            format!("backend {name} in a blocked response"),
            &[&download(Streamed), &block(Backend)],
        ));
    }
    rows
}

/// Transfers whose total duration exceeds the timeouts, although no single pause does.
fn slow() -> Vec<Row> {
    let trickle = |side| [Data(side, 1), Delay(250)].repeat(16);
    let upload = [&[Request("POST", Sized(16), &[])], &trickle(Client)[..], &[End(Client)], OK];
    let download = [
        GET,
        &[Await(Backend, Whole), Respond(200, Streamed, &[])],
        &trickle(Backend),
        &[End(Backend)],
    ];
    vec![
        Row::new("slow upload", &upload).timing_out(),
        Row::new("slow download", &download).timing_out(),
    ]
}
