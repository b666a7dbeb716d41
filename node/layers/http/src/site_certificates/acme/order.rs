//! Carries out one attempt to obtain a certificate. The account, the order and its key are replicated before they are
//! used, so that a new leader continues the same order.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use holdfast_common::text::abridged;
use holdfast_node_cluster::Node;
use holdfast_schema::cluster::{
    AcmeCertificate, AcmeOrder, AcmeSettings, AcmeStep, CertificateChange, KeyedChain, Sealed,
};
use holdfast_state_store::StoreError;
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, NewAccount,
    NewOrder, Order, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::time::Instant;

use super::client::CaClient;
use super::dns::Publisher;
use super::request::{MAX_URL_LEN, external_key};
use super::{advice, schedule};
use crate::proxies::Proxies;
use crate::site_certificates::{
    ACME_ACCOUNT, EAB_KEY, PRIVATE_KEY, applied, commit, inspect, keys, now_s,
};

/// The time in which all serving proxies must have received the challenges.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval at which the proxies' progress is checked.
const DELIVERY_POLL: Duration = Duration::from_millis(100);

/// The schedule on which the CA is polled for the result of a validation or an issuance.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.3).timeout(Duration::from_secs(90));

/// The maximum length of a challenge's token.
const MAX_TOKEN_LEN: usize = 256;

/// An attempt to obtain one certificate.
pub struct Attempt<'n> {
    /// This director.
    pub node: &'n Node,
    /// The certificate's name.
    pub name: &'n str,
    /// The certificate's state when the attempt began.
    pub state: &'n AcmeCertificate,
    /// The version of the certificate's last change.
    pub changed: u64,
    /// The order that has been replicated, unless the CA no longer accepts it.
    pub order: Option<AcmeOrder>,
    /// The client of the CA, once it has been created.
    pub client: Option<CaClient>,
    /// The publisher of DNS-01 challenges, once it has been created.
    publisher: Option<Publisher>,
    /// The DNS-01 challenges that this or an earlier leader may have published.
    published: BTreeMap<String, String>,
}

impl<'n> Attempt<'n> {
    /// Creates an attempt that continues from the certificate's replicated state.
    pub fn new(node: &'n Node, name: &'n str, state: &'n AcmeCertificate, changed: u64) -> Self {
        let (order, published) = (state.order.clone(), BTreeMap::new());
        Attempt { node, name, state, changed, order, client: None, publisher: None, published }
    }

    /// Replicates a step. It is refused if an operator or another leader has changed the certificate.
    pub async fn record(&mut self, step: AcmeStep) -> Result<(), StoreError> {
        let (name, expected) = (self.name.to_owned(), self.changed);
        self.changed =
            commit(self.node, CertificateChange::Progress { name, expected, step }).await?;
        Ok(())
    }

    /// Obtains the certificate and stores it.
    pub async fn obtain(&mut self, proxies: &Proxies) -> anyhow::Result<()> {
        if let Some(settings) = &self.state.settings.dns {
            self.publisher = Some(Publisher::of(self.node, settings).await?);
            self.published = self.order.iter().flat_map(|order| order.challenges.clone()).collect();
        }
        let client = self.client.insert(CaClient::of(&self.state.settings).await?).clone();
        let account = self.stored_account(&client).await?;
        let (mut order, key) = match self.stored_order(account.as_ref()).await? {
            Some(resumed) => resumed,
            None => {
                self.withdraw_records().await;
                self.place_order(&client, account).await?
            }
        };
        if order.state().status == OrderStatus::Pending {
            self.answer_challenges(&mut order, proxies).await?;
        }
        // Remove the records while the order is still in the cluster state, so that a new leader can finish an
        // interrupted removal.
        self.withdraw_records().await;
        if order.state().status == OrderStatus::Ready {
            let mut params = CertificateParams::new(self.state.settings.hosts.clone())?;
            params.distinguished_name = DistinguishedName::new();
            let request = params.serialize_request(&KeyPair::from_pem(&key)?)?;
            order.finalize_csr(request.der()).await.context("the CA refused to issue")?;
        }
        let pem = order.poll_certificate(&POLLING).await.context("the CA did not issue")?;
        let (chain, _) =
            inspect::server(pem.as_bytes(), Some(key.as_bytes()), now_s()).map_err(|problem| {
                anyhow!("the issued certificate is unusable: {}", problem.message)
            })?;
        if let Some(host) = self.state.settings.hosts.iter().find(|h| !chain.names.contains(h)) {
            bail!("the issued certificate lacks the name {host}");
        }
        let renew_at_s = schedule::renew_at(now_s(), chain.expires_s);
        let key = self.order.as_ref().context("the order was not recorded")?.key.clone();
        let issued = KeyedChain { chain, key };
        Ok(self.record(AcmeStep::Issued { issued, renew_at_s }).await?)
    }

    /// Makes the challenges available to the CA, and has them validated.
    async fn answer_challenges(
        &mut self,
        order: &mut Order,
        proxies: &Proxies,
    ) -> anyhow::Result<()> {
        let (Some(publisher), Some(stored)) = (&self.publisher, &self.order) else {
            self.wait_for_proxies(proxies).await?;
            return validate(order, ChallengeType::Http01).await;
        };
        self.published = stored.challenges.clone();
        let records = publisher.publish(&self.published).await?;
        // Request the validation even if this wait fails, because the CA may see records that this director cannot see.
        let spread = publisher.wait_until_served(&records).await;
        let result = validate(order, ChallengeType::Dns01).await;
        match spread {
            Ok(()) => result,
            Err(cause) => result.context(format!("{cause:#}")),
        }
    }

    /// Removes the TXT records of DNS-01. Does nothing if this director is no longer the leader, because the new leader
    /// may need the records to finish the order.
    pub async fn withdraw_records(&mut self) {
        if let (Some(publisher), Some(_)) = (&self.publisher, self.node.control_term()) {
            publisher.withdraw(&self.published).await;
            self.published.clear();
        }
    }

    async fn seal(&self, purpose: &str, secret: &str) -> Result<Sealed, StoreError> {
        Ok(keys::for_sealing(self.node).await?.seal(purpose, secret))
    }

    /// Returns the cluster's account at the CA, unless there is none or its credentials cannot be decrypted.
    async fn stored_account(&self, client: &CaClient) -> anyhow::Result<Option<Account>> {
        let cluster = applied(self.node)?;
        let sealed = cluster.certificates.accounts.get(&self.state.settings.account());
        let keyring = self.node.store.keyring();
        let Some(Ok(json)) = sealed.map(|sealed| keyring.unseal(ACME_ACCOUNT, sealed)) else {
            return Ok(None);
        };
        // The parser's error could quote the account's key.
        let Ok(credentials) = serde_json::from_str(&json) else { return Ok(None) };
        let account = client.account().from_credentials(credentials).await;
        Ok(Some(account.context("cannot read the CA's directory")?))
    }

    async fn register(&mut self, client: &CaClient) -> anyhow::Result<Account> {
        let settings = &self.state.settings;
        let contact = settings.contact.as_ref().map(|address| format!("mailto:{address}"));
        let contact: Vec<&str> = contact.iter().map(String::as_str).collect();
        let new = NewAccount {
            contact: &contact,
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let binding = settings.binding.as_ref().map(|binding| {
            let key = self
                .node
                .store
                .keyring()
                .unseal(EAB_KEY, &binding.key)
                .map_err(|error| anyhow!("cannot decrypt the EAB key: {error}"))?;
            external_key(&binding.id, &key).map_err(|problem| anyhow!(problem.message))
        });
        let binding = binding.transpose()?;
        let created =
            client.account().create(&new, settings.directory.clone(), binding.as_ref()).await;
        let (account, credentials) = created.context("cannot create an account")?;
        let sealed = self.seal(ACME_ACCOUNT, &serde_json::to_string(&credentials)?).await?;
        self.record(AcmeStep::Registered(sealed)).await?;
        Ok(account)
    }

    /// Returns the order in progress and its key, if the order can be continued.
    async fn stored_order(
        &mut self,
        account: Option<&Account>,
    ) -> anyhow::Result<Option<(Order, String)>> {
        let keyring = self.node.store.keyring();
        if let (Some(stored), Some(account)) = (&self.order, account)
            && let Ok(key) = keyring.unseal(PRIVATE_KEY, &stored.key)
        {
            match account.order(stored.url.clone()).await {
                Ok(mut order) => {
                    if order.state().status != OrderStatus::Invalid {
                        tracing::info!(certificate = self.name, "continuing the ACME order");
                        return Ok(Some((order, key)));
                    }
                }
                Err(error) if is_temporary(&error) => {
                    return Err(error).context("cannot read the order in progress");
                }
                Err(_) => {}
            }
        }
        self.order = None;
        Ok(None)
    }

    /// Places a new order, replicates its challenges, and returns the order and its key.
    async fn place_order(
        &mut self,
        client: &CaClient,
        account: Option<Account>,
    ) -> anyhow::Result<(Order, String)> {
        let hosts = self.state.settings.hosts.iter();
        let identifiers: Vec<Identifier> = hosts.cloned().map(Identifier::Dns).collect();
        let new = new_order(&self.state.settings, &identifiers);
        let placed = match account {
            Some(account) => Some(self.renew(&account, &identifiers).await),
            None => None,
        };
        let placed = match placed {
            Some(placed) if !placed.as_ref().is_err_and(is_unknown_account) => placed,
            _ => self.register(client).await?.new_order(&new).await,
        };
        let mut order = placed.context("cannot place an order")?;
        let is_bounded = order.url().len() <= MAX_URL_LEN
            && order.state().authorizations.len() <= identifiers.len();
        ensure!(is_bounded, "the CA's order is malformed");
        let challenges = challenges(&mut order, &self.state.settings).await?;
        let key = KeyPair::generate()?.serialize_pem();
        let (url, sealed) = (order.url().to_owned(), self.seal(PRIVATE_KEY, &key).await?);
        let stored = AcmeOrder { url, key: sealed, challenges };
        self.record(AcmeStep::Ordered(stored.clone())).await?;
        self.order = Some(stored);
        Ok((order, key))
    }

    /// Places an order that names the current certificate as its predecessor, which exempts the order from some of the
    /// CA's rate limits. The order is repeated without that field if the CA does not support or refuses the field. A CA
    /// refuses it if another account ordered the predecessor, or if an abandoned order has already named the
    /// predecessor.
    async fn renew(&self, account: &Account, identifiers: &[Identifier]) -> Result<Order, Error> {
        let hosts = &self.state.settings.hosts;
        let chain = self.state.issued.as_ref().map(|keyed| &keyed.chain);
        let chain = chain.filter(|chain| hosts.iter().any(|host| chain.names.contains(host)));
        if let Some(id) = chain.and_then(advice::identifier) {
            match account
                .new_order(&new_order(&self.state.settings, identifiers).replaces(id))
                .await
            {
                Err(Error::Unsupported(_)) => {}
                Err(error)
                    if self.client.as_ref().is_none_or(|c| c.refused_until_s() <= now_s()) =>
                {
                    let error = abridged(&error.to_string(), super::MAX_ERROR_CHARS);
                    tracing::info!(certificate = self.name, error, "ordering without `replaces`");
                }
                placed => return placed,
            }
        }
        account.new_order(&new_order(&self.state.settings, identifiers)).await
    }

    /// Waits until all serving proxies have the challenges, because the CA's request can reach any of them.
    async fn wait_for_proxies(&self, proxies: &Proxies) -> anyhow::Result<()> {
        let deadline = Instant::now() + DELIVERY_TIMEOUT;
        loop {
            let cluster = applied(self.node)?;
            let behind = crate::proxies::behind(proxies, &cluster);
            let cause = match super::obstacle(self.node, &cluster) {
                Some(obstacle) => obstacle.to_owned(),
                None if cluster.certificates.version < self.changed => {
                    "this director has not applied them".to_owned()
                }
                None if behind.is_empty() => return Ok(()),
                None => format!("these proxies have not received them: {}", behind.join(", ")),
            };
            ensure!(Instant::now() < deadline, "the challenges cannot be served: {cause}");
            tokio::time::sleep(DELIVERY_POLL).await;
        }
    }
}

fn new_order<'o>(settings: &'o AcmeSettings, identifiers: &'o [Identifier]) -> NewOrder<'o> {
    settings
        .profile
        .iter()
        .fold(NewOrder::new(identifiers), |order, profile| order.profile(profile))
}

/// Whether the CA was unreachable, slow or overloaded. Such an error leaves the order as it is.
pub fn is_temporary(error: &Error) -> bool {
    match error {
        Error::Api(problem) => problem.status.is_some_and(|status| status == 429 || status >= 500),
        Error::Other(_) | Error::Timeout(_) => true,
        _ => false,
    }
}

/// Whether the CA has deleted or deactivated the account.
fn is_unknown_account(error: &Error) -> bool {
    let Error::Api(problem) = error else { return false };
    let kind = problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next());
    let deactivated = problem.detail.as_deref().is_some_and(|text| text.contains("deactivated"));
    kind == Some("accountDoesNotExist") || (kind == Some("unauthorized") && deactivated)
}

/// Returns an order's pending challenges in the form of [`AcmeOrder::challenges`].
async fn challenges(
    order: &mut Order,
    settings: &AcmeSettings,
) -> anyhow::Result<BTreeMap<String, String>> {
    let mut challenges = BTreeMap::new();
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.context("cannot read an authorization")?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }
        if settings.dns.is_some() {
            let host = authorization.identifier().to_string();
            let domain = host.trim_start_matches("*.");
            let is_ordered = settings.hosts.iter().any(|h| h.trim_start_matches("*.") == domain);
            ensure!(is_ordered, "the CA requests the validation of a name that was not ordered");
            let challenge = authorization.challenge(ChallengeType::Dns01);
            let challenge = challenge.context("the CA does not offer the DNS-01 challenge")?;
            challenges.insert(challenge.key_authorization().dns_value(), domain.to_owned());
            continue;
        }
        let challenge = authorization.challenge(ChallengeType::Http01);
        let challenge = challenge.context("the CA does not offer the HTTP-01 challenge")?;
        let token = &challenge.token;
        let is_base64url = token.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
        ensure!(
            is_base64url && (1..=MAX_TOKEN_LEN).contains(&token.len()),
            "the token of the CA's challenge is malformed"
        );
        challenges.insert(token.clone(), challenge.key_authorization().as_str().to_owned());
    }
    Ok(challenges)
}

/// Requests the validation of the challenges, and waits for its result.
async fn validate(order: &mut Order, kind: ChallengeType) -> anyhow::Result<()> {
    let (mut authorizations, mut requested) = (order.authorizations(), Ok(()));
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization.context("cannot read an authorization")?;
        if requested.is_ok()
            && authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(kind.clone())
            && challenge.status == ChallengeStatus::Pending
        {
            // Do not return an error at once. This request also fails if the CA's validation has already failed, and
            // the code below then finds the cause.
            requested = challenge.set_ready().await.context("cannot request the validation");
        }
    }
    let result = match requested {
        Ok(()) => order.poll_ready(&POLLING).await.context("the validation did not succeed"),
        Err(error) => Err(error),
    };
    if matches!(result, Ok(OrderStatus::Ready)) {
        return Ok(());
    }
    // The cause is in the challenge that has failed, and usually not in the order.
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        let Ok(state) = authorization.refresh().await else { break };
        if let Some(problem) = state.challenges.iter().find_map(|c| c.error.as_ref()) {
            let detail = problem.detail.clone().unwrap_or_else(|| problem.to_string());
            bail!("the CA could not validate {}: {detail}", state.identifier());
        }
    }
    result?;
    bail!("the CA has declared the order invalid")
}
