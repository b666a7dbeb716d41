//! Lists the test cases in which several requests share an HTTP/2 connection, and some of them stall or fail.

use h2::Reason;

use super::{ARRIVAL, GET, LARGE, OK, POST};
use crate::comparison::script::Body::{Sized, Streamed};
use crate::comparison::script::Side::{self, Backend, Client};
use crate::comparison::script::Stage::{Bytes, Whole};
use crate::comparison::script::Step::{self, *};
use crate::comparison::script::{Fault, Route, Row};

/// The number of stalled streams.
const STALLED: usize = 6;

/// Repeats steps for each of the first `count` exchanges.
fn each(count: usize, steps: &[Step]) -> Vec<Step> {
    (0..count).flat_map(|exchange| [&[Select(exchange)], steps].concat()).collect()
}

/// Sends messages of 20 bytes, as a streaming gRPC call does.
fn messages(side: Side, count: usize) -> Vec<Step> {
    [vec![Data(side, 20); count], vec![End(side)]].concat()
}

/// Whether the route has TLS on both sides or on neither. Testing the mixed routes would only add load.
fn is_uniform(route: &Route) -> bool {
    route.client.tls == route.backend.tls
}

pub fn rows() -> Vec<Row> {
    let one_client = one_client().into_iter().map(|row| row.only(|route| route.client.is_http2()));
    let two_clients =
        two_clients().into_iter().map(|row| row.only(|route| route.backend.is_http2()));
    one_client.chain(two_clients).map(|row| row.only(is_uniform)).collect()
}

/// Test cases in which several requests share one client connection.
fn one_client() -> Vec<Row> {
    let pending = [GET, ARRIVAL].concat();
    let size = LARGE / 4;
    let download = [
        &pending,
        &[Respond(200, Sized(size), &[]), Pause(Client), Data(Backend, size), End(Backend)][..],
    ];
    let upload = [
        Request("POST", Sized(size), &[]),
        Data(Client, 5),
        Await(Backend, Bytes(5)),
        Pause(Backend),
    ];
    let upload = [&upload[..], &[Data(Client, size - 5), End(Client)]].concat();
    let flood = [
        Request("POST", Sized(LARGE), &[]),
        Data(Client, 5),
        Await(Backend, Bytes(5)),
        Pause(Backend),
    ];
    let flood = [&flood[..], &[Data(Client, LARGE - 5), End(Client)]].concat();
    let (read_all, answer_all) =
        (each(STALLED, &[Resume(Client)]), each(STALLED, &[&[Resume(Backend)], OK].concat()));
    let paused_upload = [
        Request("POST", Streamed, &[]),
        Data(Client, 20),
        Await(Backend, Bytes(20)),
        Pause(Backend),
    ];
    let trickle = [
        &pending[..],
        &[Respond(200, Streamed, &[])],
        &[Data(Backend, 1), Delay(250)].repeat(22),
        &[End(Backend)],
    ];
    let unread = [
        Respond(200, Streamed, &[]),
        Data(Backend, 20),
        Await(Client, Bytes(20)),
        Pause(Client),
        Data(Backend, LARGE),
        End(Backend),
    ];
    let cancel = |side| [Select(0), Fail(side, Fault::Cancel(Reason::CANCEL)), Select(1)];
    let settle = [Delay(1000)];
    vec![
        Row::new("stream beside an unanswered one", &[&pending, GET, OK, &[Select(0)], OK]),
        Row::new(
            "stream beside one that the client cancels",
            &[&pending, &pending, &cancel(Client), OK],
        ),
        Row::new(
            "stream beside one that the backend cancels",
            &[POST, ARRIVAL, &pending, &cancel(Backend), OK],
        ),
        Row::new(
            "stream beside paused downloads",
            &[&download.concat().repeat(STALLED), &settle, GET, OK, &read_all],
        ),
        Row::new(
            "stream beside paused uploads",
            &[&upload.repeat(STALLED), &settle, POST, OK, &answer_all],
        ),
        Row::new(
            "stream beside a paused upload of small messages",
            &[
                &paused_upload,
                &messages(Client, 9000),
                &settle,
                GET,
                OK,
                &[Select(0), Resume(Backend)],
                OK,
            ],
        ),
        Row::new("stream beside a response that times out", &[&pending, &trickle.concat()])
            .timing_out(),
        Row::new(
            "stream beside a download that times out",
            &[&pending, &unread, &trickle.concat()],
        )
        .timing_out(),
        Row::new("stream beside an upload that times out", &[&flood, &trickle.concat()])
            .timing_out(),
    ]
}

/// Test cases in which requests from two clients may share one backend connection.
fn two_clients() -> Vec<Row> {
    let other =
        [&[Connect], GET, &[Await(Backend, Whole), Respond(200, Streamed, &[]), Data(Backend, 5)]]
            .concat();
    let begin = [&other[..], &[Await(Client, Bytes(5)), Connect]].concat();
    let finish = [Select(0), Data(Backend, 5), End(Backend), Await(Client, Whole)];
    let paused = [
        GET,
        ARRIVAL,
        &[Respond(200, Streamed, &[]), Data(Backend, 20), Await(Client, Bytes(20)), Pause(Client)],
    ]
    .concat();
    let (small, large) = (messages(Backend, 9000), [Data(Backend, LARGE), End(Backend)]);
    let resume = each(STALLED + 1, &[Resume(Client)]);
    let settle = [Delay(1000)];
    vec![
        Row::new(
            "client beside one that pauses",
            &[&begin, &paused, &large, &settle, &finish, &[Select(1), Resume(Client)]],
        ),
        Row::new(
            "client beside one that resets",
            &[&begin, &paused, &[Fail(Client, Fault::Reset)], &settle, &finish],
        ),
        Row::new(
            "client beside one that pauses small messages",
            &[&begin, &[paused, small].concat().repeat(STALLED), &settle, &finish, &resume],
        )
        .only(|route| route.client.is_http2() && !route.client.tls),
    ]
}
