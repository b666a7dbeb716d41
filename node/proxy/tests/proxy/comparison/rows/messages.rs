//! Lists the test cases (rows) in which no connection fails. They cover methods, bodies, statuses and early responses.

use super::{ARRIVAL, GET, LARGE, OK, POST};
use crate::comparison::script::Body::{Absent, Sized, Streamed, UntilClose};
use crate::comparison::script::Side::{Backend, Client};
use crate::comparison::script::Stage::{Bytes, Header, Interim, Whole};
use crate::comparison::script::Step::{self, *};
use crate::comparison::script::{Fault, Fields, Row};

const RESPONSE: &[Step] = &[Await(Client, Whole)];

pub fn rows() -> Vec<Row> {
    [requests(), responses(), malformed(), informational(), early()].into_iter().flatten().collect()
}

fn requests() -> Vec<Row> {
    let mut rows = Vec::new();
    // Wait until each part has reached the backend, so that a proxy cannot learn the length of a streamed body before
    // forwarding it.
    let parts = [
        Await(Backend, Header),
        Data(Client, 5),
        Await(Backend, Bytes(5)),
        Data(Client, 5),
        End(Client),
    ];
    for method in ["GET", "POST", "PUT", "DELETE", "OPTIONS", "PATCH"] {
        for (name, body, rest) in [
            ("no body", Absent, &[][..]),
            ("an empty body", Sized(0), &[End(Client)]),
            ("a sized body", Sized(10), &parts),
            ("a streamed body", Streamed, &parts),
            ("an empty streamed body", Streamed, &[Await(Backend, Header), End(Client)]),
        ] {
            rows.push(Row::new(
                format!("{method} with {name}"),
                &[&[Request(method, body, &[])], rest, OK, GET, OK],
            ));
        }
    }
    for (name, body) in [("sized", Sized(LARGE)), ("streamed", Streamed)] {
        let upload =
            [Request("POST", body, &[]), Data(Client, LARGE), End(Client), Await(Backend, Whole)];
        let download = [Respond(200, body, &[]), Data(Backend, LARGE), End(Backend)];
        rows.push(Row::new(format!("large {name} bodies"), &[&upload, &download]));
    }
    for (name, fields) in [("announced", &[("trailer", "x-sum")] as Fields), ("unannounced", &[])] {
        let request = [
            Request("POST", Streamed, fields),
            Data(Client, 10),
            Await(Backend, Bytes(10)),
            Trailers(Client),
        ];
        rows.push(Row::new(format!("request with {name} trailers"), &[&request, OK]));
        let response = [
            Respond(200, Streamed, fields),
            Data(Backend, 10),
            Await(Client, Bytes(10)),
            Trailers(Backend),
        ];
        let request = [Request("GET", Absent, &[("te", "trailers")])];
        rows.push(Row::new(
            format!("response with {name} trailers"),
            &[&request, ARRIVAL, &response],
        ));
    }
    let request = Request(
        "GET",
        Absent,
        &[("cookie", "a=1"), ("cookie", "b=2"), ("x-list", "1"), ("x-list", "2")],
    );
    let response =
        Respond(200, Sized(0), &[("set-cookie", "a=1"), ("set-cookie", "b=2"), ("x-list", "")]);
    rows.push(
        Row::new("repeated and empty fields", &[&[request], ARRIVAL, &[response, End(Backend)]])
            .showing(&["cookie", "set-cookie", "x-list"]),
    );
    rows.push(
        Row::new("pipelined requests", &[POST, GET, &[Select(0)], OK, &[Select(1)], OK])
            .only(|route| !route.client.is_http2()),
    );
    rows
}

/// The test cases for responses. A second request checks that the first response has left both connections usable.
fn responses() -> Vec<Row> {
    let mut rows = Vec::new();
    let parts = [Data(Backend, 5), Await(Client, Bytes(5)), Data(Backend, 5), End(Backend)];
    let (end, late_end) = (&[End(Backend)][..], &[Settle, End(Backend)][..]);
    for (name, method, status, body, rest) in [
        ("empty response", "GET", 200, Sized(0), end),
        ("sized response", "GET", 200, Sized(10), &parts),
        ("streamed response", "GET", 200, Streamed, &parts),
        ("empty streamed response", "GET", 200, Streamed, &[Delay(200), End(Backend)]),
        ("response until the close", "GET", 200, UntilClose, &parts),
        ("HEAD with a length", "HEAD", 200, Sized(10), end),
        ("HEAD with length 0", "HEAD", 200, Sized(0), end),
        ("HEAD with a streamed response", "HEAD", 200, Streamed, end),
        ("HEAD without a length", "HEAD", 200, Absent, &[]),
        ("204", "DELETE", 204, Absent, &[]),
        ("204 with length 0", "DELETE", 204, Sized(0), end),
        ("204 with a length", "DELETE", 204, Sized(10), end),
        ("205", "POST", 205, Sized(0), end),
        ("304", "GET", 304, Absent, &[]),
        ("304 with a length", "GET", 304, Sized(10), end),
    ] {
        let (request, response) = ([Request(method, Absent, &[])], [Respond(status, body, &[])]);
        rows.push(Row::new(name, &[&request, ARRIVAL, &response, rest, RESPONSE, GET, OK]));
    }
    for (method, status, body) in
        [("HEAD", 200, Sized(10)), ("GET", 204, Streamed), ("GET", 304, Streamed)]
    {
        let steps =
            [Request(method, Absent, &[]), Await(Backend, Whole), Respond(status, body, &[])];
        let name = format!("{method} with {status} that ends in an empty DATA frame");
        rows.push(
            Row::new(name, &[&steps, late_end, RESPONSE, GET, OK])
                .only(|route| route.backend.is_http2()),
        );
    }
    for (name, method, text) in [
        ("HEAD with a body", "HEAD", "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nab"),
        ("204 with a body", "GET", "HTTP/1.1 204 No Content\r\ncontent-length: 2\r\n\r\nab"),
        (
            "304 with chunked coding",
            "GET",
            "HTTP/1.1 304 Not Modified\r\ntransfer-encoding: chunked\r\n\r\n",
        ),
        ("response beyond its length", "GET", "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\nab"),
        ("response of HTTP/1.0", "GET", "HTTP/1.0 200 OK\r\ncontent-length: 2\r\n\r\nab"),
        ("response without a reason", "GET", "HTTP/1.1 200\r\ncontent-length: 2\r\n\r\nab"),
        ("response with bare line feeds", "GET", "HTTP/1.1 200 OK\ncontent-length: 2\n\nab"),
        (
            "response with a chunk extension",
            "GET",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2;a=b\r\nab\r\n0\r\n\r\n",
        ),
    ] {
        let steps =
            [Request(method, Absent, &[]), Await(Backend, Whole), Raw(Backend, text), End(Backend)];
        rows.push(Row::new(name, &[&steps, RESPONSE, GET, OK]));
    }
    rows
}

fn malformed() -> Vec<Row> {
    let mut rows = Vec::new();
    for (name, text) in [
        ("response that is not HTTP", "SSH-2.0-server\r\n\r\n"),
        (
            "response with two lengths",
            "HTTP/1.1 200 OK\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nab",
        ),
        ("response with a negative length", "HTTP/1.1 200 OK\r\ncontent-length: -2\r\n\r\nab"),
    ] {
        rows.push(Row::new(
            name,
            &[GET, ARRIVAL, &[Raw(Backend, text), Fail(Backend, Fault::Close)]],
        ));
    }
    let upload = |body| [Request("POST", body, &[]), Data(Client, 5), Await(Backend, Bytes(5))];
    let download = |body| {
        [Await(Backend, Whole), Respond(200, body, &[]), Data(Backend, 5), Await(Client, Bytes(5))]
    };
    rows.extend([
        Row::new("request with a malformed chunk", &[&upload(Streamed), &[Raw(Client, "zz\r\n")]]),
        Row::new(
            "response with a malformed chunk",
            &[GET, &download(Streamed), &[Raw(Backend, "zz\r\n")]],
        ),
        Row::new("request that ends before its length", &[&upload(Sized(10)), &[End(Client)]])
            .only(|route| route.client.is_http2()),
        Row::new(
            "response that ends before its length",
            &[GET, &download(Sized(10)), &[End(Backend)]],
        )
        .only(|route| route.backend.is_http2()),
    ]);
    rows
}

fn informational() -> Vec<Row> {
    let mut rows = Vec::new();
    for status in [100, 102, 103] {
        let interim = [Respond(status, Absent, &[]), Delay(200)];
        rows.push(Row::new(
            format!("unrequested {status}"),
            &[GET, ARRIVAL, &interim, OK, GET, OK],
        ));
    }
    let expect =
        [Request("POST", Sized(10), &[("expect", "100-continue")]), Await(Backend, Header)];
    let (agree, body) =
        ([Respond(100, Absent, &[]), Await(Client, Interim)], [Data(Client, 10), End(Client)]);
    let reject = [Respond(417, Sized(0), &[]), End(Backend), Await(Client, Whole), Connect];
    rows.extend([
        Row::new("expectation that the backend meets", &[&expect, &agree, &body, OK, GET, OK]),
        Row::new("expectation that the backend ignores", &[&expect, &[Settle], &body, OK]),
        Row::new("expectation that the backend rejects", &[&expect, &reject, GET, OK]),
    ]);
    rows
}

fn early() -> Vec<Row> {
    let mut rows = Vec::new();
    let reject = [Respond(413, Sized(10), &[]), Data(Backend, 10), End(Backend)];
    for (name, body) in [("sized", Sized(10)), ("streamed", Streamed)] {
        let begin = [Request("POST", body, &[]), Data(Client, 5), Await(Backend, Bytes(5))];
        let rest = [Data(Client, 5), End(Client)];
        rows.push(Row::new(
            format!("early response to a {name} body"),
            &[&begin, &reject, RESPONSE, &rest],
        ));
        let answer = [Respond(200, Streamed, &[]), Data(Backend, 5), Await(Client, Bytes(5))];
        let finish = [Await(Backend, Whole), Data(Backend, 5), End(Backend)];
        rows.push(Row::new(
            format!("response alongside a {name} body"),
            &[&begin, &answer, &rest, &finish],
        ));
    }
    let upload = [
        Request("POST", Sized(LARGE), &[]),
        Data(Client, 5),
        Await(Backend, Bytes(5)),
        Pause(Backend),
    ];
    let flood = [Data(Client, LARGE - 5), End(Client), Delay(300)];
    rows.push(Row::new(
        "early response to a blocked upload",
        &[&upload, &flood, &reject, RESPONSE],
    ));
    let flowing = [
        Request("POST", Sized(LARGE), &[]),
        Data(Client, LARGE),
        End(Client),
        Await(Backend, Bytes(LARGE / 16)),
    ];
    for (name, fault) in
        [("closes", Fault::Close), ("resets the stream", Fault::Cancel(h2::Reason::NO_ERROR))]
    {
        let fail = [Fail(Backend, fault)];
        rows.push(Row::new(
            format!("early response, and the backend {name}"),
            &[&upload, &reject, &fail],
        ));
        rows.push(Row::new(
            format!("early response to a flowing upload, and the backend {name}"),
            &[&flowing, &reject, &fail],
        ));
        let name = format!("early response to a blocked upload, and the backend {name}");
        rows.push(Row::new(name, &[&upload, &flood, &reject, &fail]));
    }
    rows
}
