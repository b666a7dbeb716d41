//! Sends requests to Holdfast's admin API.

use std::convert::Infallible;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use holdfast_admin::{ErrorCode, Identity, OwnerDocument, Route, ServiceRemoval};
use holdfast_client::failure::Failure;
use holdfast_client::{Client, parse_token};
use holdfast_config::{TextError, decode};
use http::Method;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::status::{Part, Status};
use crate::args::Arguments;
use crate::core::reconcile::action::{Change, Outcome};

const TIMEOUT: Duration = Duration::from_secs(10);
/// How often the services are listed. The admin API has no watch, so only polling reveals a lost service or a changed
/// grant.
const LISTING_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two listings. The pause is also at least four times as long as a listing takes.
const LISTING_PAUSE: Duration = Duration::from_millis(100);
const MAX_TOKEN_BYTES: u64 = 64 << 10;

/// The result of listing the owner's services. `writer` reuses the connection that fetched the list.
#[derive(Clone)]
pub struct Listing {
    pub owner: OwnerDocument,
    pub requested_at: Instant,
    pub writer: Writer,
}

/// Lists the owner's services, and reloads the token when its file changes.
pub struct Directors {
    client: Client,
    /// The owner's name. It stays fixed even if the token is replaced, because switching to another owner would give
    /// every Service a new address.
    owner: Option<String>,
    token_file: Option<PathBuf>,
    token: Option<String>,
    addresses: Vec<String>,
    /// Whether the chart manages the directors, so that the admin API's remedies do not apply.
    is_managed: bool,
}

impl Directors {
    pub fn new(arguments: &Arguments) -> Result<Directors, String> {
        let mut directors = Directors {
            client: Client::new(arguments.socket.clone()),
            owner: arguments.owner.clone(),
            token_file: arguments.token_file.clone(),
            token: None,
            addresses: arguments.address.clone(),
            is_managed: arguments.member_list.is_some(),
        };
        directors.load_token().map_err(|failure| describe(&failure))?;
        Ok(directors)
    }

    fn load_token(&mut self) -> Result<(), Failure> {
        let Some(path) = &self.token_file else { return Ok(()) };
        let origin = format!("token file {}", path.display());
        let text = read(path)
            .map_err(|error| Failure::error(format!("cannot read {origin}: {error}"), ""))?;
        if self.token.as_ref() != Some(&text) {
            let mut token = parse_token(&text).map_err(|failure| failure.with_context(&origin))?;
            if !self.addresses.is_empty() {
                token.addresses.clone_from(&self.addresses);
            }
            let hint = "set `admin-address` in the directors' node files, and create a new token or use --address";
            self.client =
                Client::remote(origin, &token).map_err(|failure| failure.with_hint(hint))?;
            self.token = Some(text);
            tracing::info!(name = token.name, "loaded the token");
        }
        Ok(())
    }

    /// Lists the owner's services periodically and on request. Sends each result to `listings`, or `None` if the
    /// listing failed.
    pub async fn run(
        mut self,
        listings: watch::Sender<Option<Listing>>,
        mut requests: mpsc::Receiver<()>,
        status: Status,
    ) -> Infallible {
        loop {
            // The previous token stays in use while the file is damaged.
            status.report(Part::TokenFile, self.load_token().err().as_ref().map(describe));
            let (began, listing) = (Instant::now(), limited(self.list()).await);
            let problem = listing.as_ref().err().map(|failure| {
                if self.is_managed {
                    let fact = failure.message().split("; ").next().unwrap_or_default();
                    format!("cannot use Holdfast: {fact} (see the logs of the chart's Deployment)")
                } else {
                    format!("cannot use Holdfast: {}", describe(failure))
                }
            });
            let interval = if problem.is_none() { LISTING_INTERVAL } else { RETRY_INTERVAL };
            status.report(Part::Directors, problem);
            listings.send_replace(listing.ok());
            let pause = (began.elapsed() * 4).clamp(LISTING_PAUSE, interval);
            sleep(pause).await;
            let _ = timeout(interval - pause, requests.recv()).await;
        }
    }

    async fn list(&mut self) -> Result<Listing, Failure> {
        let requested_at = Instant::now();
        let identity: Identity = self.client.get_parsed("/v1/identity").await?;
        let hint = "create a token with `holdfast token add NAME --role owner --owner OWNER`";
        if !identity.may(Route::PutService) {
            return Err(Failure::not_allowed(
                "the token may not change services, or the directors have no leader",
                hint,
            ));
        }
        let name = self.owner.as_deref().or(identity.owner.as_deref());
        let name = name.ok_or_else(|| Failure::usage("the token belongs to no owner", hint))?;
        let path = format!("/v1/owners/{name}");
        let owner: OwnerDocument = self.client.get_parsed(&path).await?;
        self.owner = Some(owner.name.clone());
        Ok(Listing { owner, requested_at, writer: Writer { client: self.client.clone(), path } })
    }
}

/// Changes the services of one owner.
#[derive(Clone)]
pub struct Writer {
    client: Client,
    path: String,
}

impl Writer {
    pub async fn change(&self, name: &str, change: &Change) -> Outcome {
        let path = format!("{}/services/{name}", self.path);
        let request = async {
            match change {
                Change::Put(change) => {
                    Ok(Some(self.client.send(Method::PUT, &path, change).await?.value))
                }
                Change::Try(change) => {
                    let body = json!({ "spec": change.spec, "dry_run": true });
                    Ok(Some(self.client.send(Method::PUT, &path, &body).await?.value))
                }
                Change::Delete { generation } => {
                    let removal = ServiceRemoval { expected_generation: Some(*generation) };
                    self.client.send::<Value>(Method::DELETE, &path, &removal).await.map(|_| None)
                }
            }
        };
        let failure = match limited(request).await {
            Ok(service) => return Outcome::Done(service),
            Err(failure) => failure,
        };
        let is = |codes: &[ErrorCode]| codes.iter().any(|code| code.name() == failure.code());
        if is(&[ErrorCode::RevisionConflict, ErrorCode::NotFound]) {
            Outcome::Conflict
        } else if is(&[
            ErrorCode::Invalid,
            ErrorCode::Precondition,
            ErrorCode::BadRequest,
            ErrorCode::Unsupported,
        ]) {
            Outcome::Refused(describe(&failure))
        } else {
            Outcome::Failed(describe(&failure))
        }
    }
}

async fn limited<T>(request: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let silent = |_| {
        Failure::unreachable(format!("no director responded within {} s", TIMEOUT.as_secs()), "")
    };
    timeout(TIMEOUT, request).await.map_err(silent)?
}

fn read(path: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MAX_TOKEN_BYTES).read_to_end(&mut bytes)?;
    decode(bytes).map_err(|_| anyhow::anyhow!("it is not UTF-8 text; {}", TextError::HINT))
}

pub fn describe(failure: &Failure) -> String {
    match failure.hint() {
        "" => failure.message().to_owned(),
        // Replace the client library's hint about the socket, because it names options that only the `holdfast` command
        // has.
        hint if hint.contains("$HOLDFAST_SOCKET") => {
            format!("{} (start holdfastd, or use --socket or --token-file)", failure.message())
        }
        hint => format!("{} ({hint})", failure.message()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use holdfast_schema::access_token::AccessToken;

    use super::*;

    #[tokio::test]
    async fn token_file_is_followed_unless_damaged() {
        let (_open, file) = crate::shell::temporary_file();
        // Put a different director address in each token. Nothing listens at these addresses, so every request fails.
        // The address in the error then shows which token is in use.
        let save_token = || {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            let address = socket.local_addr().unwrap().to_string();
            let token = AccessToken {
                name: "k8s".into(),
                secret: [1; 32],
                authority: [2; 32],
                addresses: vec![address.clone()],
            };
            std::fs::write(&file, format!("\u{feff}{}\r\n", token.encode())).unwrap();
            (address, socket)
        };
        let arguments = Arguments::parse_from(["program", "--token-file", &file]);
        assert!(
            Directors::new(&arguments).is_err_and(|error| error.contains("the token is empty"))
        );
        let first = save_token();
        let mut directors = Directors::new(&arguments).unwrap();
        std::fs::write(&file, "hfa1-truncated").unwrap();
        assert!(directors.load_token().is_err());
        assert!(directors.list().await.is_err_and(|failure| failure.message().contains(&first.0)));
        let second = save_token();
        directors.load_token().unwrap();
        assert!(directors.list().await.is_err_and(|failure| failure.message().contains(&second.0)));
    }
}
