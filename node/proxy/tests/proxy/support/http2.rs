//! Provides an HTTP/2 client.

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request};
use tokio::task::JoinHandle;

use super::wire::Stream;
use super::{Message, soon};

pub struct Http2 {
    pub sender: SendRequest<Bytes>,
    /// Ends when the connection is closed.
    pub connection: JoinHandle<Result<(), h2::Error>>,
}

impl Http2 {
    pub async fn new(stream: impl Stream + 'static) -> Http2 {
        let (sender, connection) =
            soon(h2::client::Builder::new().data_frame_budget(1 << 30).handshake(stream))
                .await
                .unwrap();
        Http2 { sender, connection: tokio::spawn(connection) }
    }

    /// Sends the header of a request. With `end`, the request has no body.
    pub async fn open(
        &self,
        method: &str,
        url: &str,
        fields: &[(&str, &str)],
        end: bool,
    ) -> (ResponseFuture, SendStream<Bytes>) {
        let request = Request::builder().method(method).uri(url);
        let request =
            fields.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let mut sender = soon(self.sender.clone().ready()).await.unwrap();
        sender.send_request(request.body(()).unwrap(), end).unwrap()
    }

    pub async fn get(&self, url: &str, fields: &[(&str, &str)]) -> Message {
        Http2::finish(self.open("GET", url, fields, true).await.0).await
    }

    /// Receives a whole response.
    pub async fn finish(response: ResponseFuture) -> Message {
        let (head, mut stream) = soon(response).await.unwrap().into_parts();
        let body = read_body(&mut stream).await.unwrap();
        let trailers = soon(stream.trailers()).await.unwrap().unwrap_or_default();
        let line = format!("HTTP/2 {}", head.status);
        Message { line, fields: pairs(&head.headers), body, trailers: pairs(&trailers) }
    }
}

pub async fn read_body(stream: &mut RecvStream) -> Result<Vec<u8>, h2::Error> {
    let mut body = Vec::new();
    while let Some(data) = soon(stream.data()).await.transpose()? {
        stream.flow_control().release_capacity(data.len())?;
        body.extend(data);
    }
    Ok(body)
}

fn pairs(fields: &HeaderMap) -> Vec<(String, String)> {
    fields
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()))
        .collect()
}
