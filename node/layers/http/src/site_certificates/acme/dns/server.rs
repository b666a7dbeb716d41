//! Exchanges single messages with a name server over TCP, with optional TSIG signatures (RFC 8945).

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::tsig::TsigError;
use hickory_proto::rr::{Name, RData, RecordType, TSigner};
use holdfast_node_os::clock::unix_ms;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The time limit for one exchange.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A name server or a resolver.
#[derive(Clone)]
pub struct Server {
    /// The server's address.
    pub address: SocketAddr,
    /// The key for all messages. Queries are signed too, because a server may select its view of a zone by the key.
    pub signer: Option<TSigner>,
}

impl Server {
    /// Returns the records of this name and type, or `None` if the server neither has the zone nor resolves the name.
    pub(super) async fn query(&self, name: &Name, kind: RecordType) -> Result<Option<Vec<RData>>> {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        query.add_query(Query::query(name.clone(), kind));
        let response = self.exchange(query).await?;
        let is_answer = (response.authoritative || response.recursion_available)
            && matches!(response.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
        let records = response.answers.into_iter();
        let records = records.filter(|record| record.name == *name && record.record_type() == kind);
        Ok(is_answer.then(|| records.map(|record| record.data).collect()))
    }

    pub(super) async fn update(&self, update: Message) -> Result<()> {
        let code = self.exchange(update).await?.response_code;
        let remedy = match code {
            ResponseCode::NoError => return Ok(()),
            ResponseCode::Refused => {
                "use the zone's primary, and allow the key to update this record"
            }
            ResponseCode::NotAuth | ResponseCode::NotZone => "use the zone's primary",
            _ => "see its log",
        };
        bail!("name server {} responded with \"{code}\": {remedy}", self.address)
    }

    async fn exchange(&self, request: Message) -> Result<Message> {
        let result = tokio::time::timeout(TIMEOUT, self.round_trip(request)).await.ok();
        let result = result.context("no response over TCP").and_then(|result| result);
        result.with_context(|| format!("name server {}", self.address))
    }

    async fn round_trip(&self, mut request: Message) -> Result<Message> {
        let verifier = match &self.signer {
            Some(signer) => request.finalize(signer, unix_ms() / 1_000)?,
            None => None,
        };
        let bytes = request.to_vec()?;
        let length = u16::try_from(bytes.len())?.to_be_bytes();
        let mut stream = TcpStream::connect(self.address).await?;
        stream.write_all(&[&length[..], &bytes].concat()).await?;
        let mut bytes = vec![0; usize::from(stream.read_u16().await?)];
        stream.read_exact(&mut bytes).await?;
        let response = Message::from_vec(&bytes)?;
        ensure!(response.id == request.id, "the response belongs to another request");
        match response.signature.as_ref().and_then(|signature| signature.data.error.as_ref()) {
            Some(TsigError::BadKey) => bail!("it has no key of this name and algorithm (BADKEY)"),
            Some(TsigError::BadSig) => bail!("it has another secret for this key (BADSIG)"),
            Some(TsigError::BadTime) => bail!("its clock differs from this director's (BADTIME)"),
            Some(other) => bail!("it rejected the signature ({other:?})"),
            None => {}
        }
        // Verify the signature only on successful responses. Servers do not sign every refusal, and a forged refusal
        // cannot cause a record to be written in the wrong place.
        if let (Some(mut verifier), ResponseCode::NoError) = (verifier, response.response_code) {
            ensure!(response.signature.is_some(), "the response is not signed");
            verifier.verify(&bytes).context("the response has an invalid signature")?;
        }
        Ok(response)
    }
}
