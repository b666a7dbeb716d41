//! Holds the browsers' logins, and the one-time code in the login link that the console prints.
//!
//! A login has two secrets, and a request needs both. Scripts cannot read the *cookie*, but the browser sends it to
//! every port of the host. The *key* is in the browser's local storage, which only pages from the console's own port
//! can read.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use holdfast_admin::Identity;
use sha2::{Digest, Sha256};

use super::changes::Plan;
use super::monitor::Monitor;
use super::problem::Problem;
use crate::client::Client;
use crate::failure::Failure;

const MAX_LOGINS: usize = 128;

/// The maximum number of logins with one token. At this limit, a new login evicts the login that has been idle longest.
const MAX_LOGINS_PER_TOKEN: usize = 8;

/// The time without a request after which a login ends.
const IDLE_LIMIT: Duration = Duration::from_secs(12 * 3_600);

/// How often a login's token is verified. After a token is removed, a login that used it can still read the console's
/// cached data for this long.
const VERIFY_INTERVAL: Duration = Duration::from_secs(3);

/// How long a page waits for the verification of its token. The wait is short, so that the page can promptly report a
/// director that hangs.
const VERIFY_WAIT: Duration = Duration::from_millis(300);

/// The maximum number of reviewed but unapplied changes that a login keeps.
const MAX_PLANS: usize = 4;

/// Secrets are compared by their hashes, so that the duration of a comparison reveals nothing.
type Hash = [u8; 32];

fn hash(secret: &str) -> Hash {
    Sha256::digest(secret).into()
}

fn new_secret() -> String {
    BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 24]>())
}

/// Queries a client's rights.
pub async fn identify(client: &Client) -> Result<Identity, Failure> {
    client.get_parsed("/v1/identity").await
}

/// One browser's login and rights. Each login verifies its own token. The requests of `monitor` cannot do that, because
/// all logins with the same role share the monitor, which may use another login's token.
pub struct Login {
    pub client: Client,
    pub identity: Identity,
    pub started: Instant,
    pub monitor: Rc<Monitor>,
    used: Cell<Instant>,
    verified: Cell<Instant>,
    /// The reason why the token is no longer valid.
    refusal: OnceCell<Problem>,
    plans: RefCell<VecDeque<(String, Rc<Plan>)>>,
}

impl Login {
    /// Fails if the token was removed or has expired. If the token is valid, the monitor uses it for later polls.
    pub async fn verify(self: &Rc<Self>) -> Result<(), Problem> {
        if self.verified.get().elapsed() >= VERIFY_INTERVAL || self.monitor.lacks_token() {
            self.verified.set(Instant::now());
            let login = self.clone();
            let verification = tokio::task::spawn_local(async move {
                match identify(&login.client).await.map_err(Problem::from) {
                    Ok(_) => login.monitor.poll_with(login.client.clone()),
                    Err(problem) if problem.ends_login() => drop(login.refusal.set(problem)),
                    Err(_) => {}
                }
            });
            let _ = tokio::time::timeout(VERIFY_WAIT, verification).await;
        }
        self.refusal.get().cloned().map_or(Ok(()), Err)
    }

    /// Keeps a reviewed change, and returns its ID.
    pub fn keep(&self, plan: Rc<Plan>) -> String {
        let (id, mut plans) = (new_secret(), self.plans.borrow_mut());
        plans.truncate(MAX_PLANS - 1);
        plans.push_front((id.clone(), plan));
        id
    }

    /// Removes and returns a reviewed change, so that a repeated request cannot apply it twice.
    pub fn take(&self, id: &str) -> Option<Rc<Plan>> {
        let mut plans = self.plans.borrow_mut();
        let index = plans.iter().position(|(other, _)| other == id)?;
        plans.remove(index).map(|(_, plan)| plan)
    }
}

#[derive(Default)]
pub struct Logins {
    code: Cell<Option<Hash>>,
    by_secrets: RefCell<HashMap<[Hash; 2], Rc<Login>>>,
}

impl Logins {
    /// Replaces the one-time code.
    pub fn new_code(&self) -> String {
        let code = new_secret();
        self.code.set(Some(hash(&code)));
        code
    }

    /// Returns whether `code` is the one-time login code, and invalidates the code if so.
    pub fn redeem(&self, code: &str) -> bool {
        self.code.get() == Some(hash(code)) && self.code.take().is_some()
    }

    /// Creates a login, and returns its two secrets: the cookie, and the key for the browser's local storage.
    pub fn add(&self, client: Client, identity: Identity) -> [String; 2] {
        let mut all = self.by_secrets.borrow_mut();
        all.retain(|_, login| login.used.get().elapsed() < IDLE_LIMIT);
        let has_token = |login: &Login| login.identity.token == identity.token;
        let token_is_full =
            all.values().filter(|login| has_token(login)).count() >= MAX_LOGINS_PER_TOKEN;
        if token_is_full || all.len() >= MAX_LOGINS {
            let candidates = all.iter().filter(|(_, login)| !token_is_full || has_token(login));
            let oldest = candidates.min_by_key(|(_, login)| login.used.get()).map(|(id, _)| *id);
            all.retain(|id, _| Some(*id) != oldest);
        }
        let (cookie, key, now) = (new_secret(), new_secret(), Instant::now());
        let shared = all.values().find(|login| login.identity.role == identity.role);
        let monitor =
            shared.map_or_else(|| Monitor::new(client.clone()), |login| login.monitor.clone());
        let login = Login {
            client,
            identity,
            started: now,
            monitor,
            used: Cell::new(now),
            verified: Cell::new(now),
            refusal: OnceCell::new(),
            plans: RefCell::default(),
        };
        all.insert([hash(&cookie), hash(&key)], Rc::new(login));
        [cookie, key]
    }

    pub fn find(&self, cookie: &str, key: &str) -> Option<Rc<Login>> {
        let login = self.by_secrets.borrow().get(&[hash(cookie), hash(key)])?.clone();
        (login.used.get().elapsed() < IDLE_LIMIT).then(|| {
            login.used.set(Instant::now());
            login
        })
    }

    pub fn remove(&self, login: &Rc<Login>) {
        self.by_secrets.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, login));
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::LocalSet;
    use tokio::time::{sleep, timeout};

    use super::*;

    fn add(logins: &Logins, token: &str) -> [String; 2] {
        let client = Client::unusable(Failure::error("there is no director", ""));
        logins.add(client, Identity { token: Some(token.to_owned()), ..Identity::local() })
    }

    fn find(logins: &Logins, [cookie, key]: &[String; 2]) -> Option<Rc<Login>> {
        logins.find(cookie, key)
    }

    fn set_idle(logins: &Logins, secrets: &[String; 2], idle: Duration) {
        find(logins, secrets).unwrap().used.set(Instant::now() - idle);
    }

    /// The indices of the logins that have ended.
    fn ended(logins: &Logins, all: &[[String; 2]]) -> Vec<usize> {
        (0..all.len()).filter(|&index| find(logins, &all[index]).is_none()).collect()
    }

    #[test]
    fn full_token_ends_its_own_idlest_login() {
        let logins = Logins::default();
        let mut all = vec![add(&logins, "other")];
        all.extend((0..MAX_LOGINS_PER_TOKEN).map(|_| add(&logins, "ann")));
        set_idle(&logins, &all[0], IDLE_LIMIT / 2);
        set_idle(&logins, &all[3], IDLE_LIMIT / 4);
        all.push(add(&logins, "ann"));
        assert_eq!(ended(&logins, &all), [3]);
    }

    #[test]
    fn full_console_ends_the_idlest_login() {
        let logins = Logins::default();
        let mut all: Vec<_> = (0..MAX_LOGINS).map(|n| add(&logins, &n.to_string())).collect();
        set_idle(&logins, &all[3], IDLE_LIMIT / 2);
        all.push(add(&logins, "ann"));
        assert_eq!(ended(&logins, &all), [3]);
    }

    #[test]
    fn repeated_logins_displace_few_other_members() {
        let logins = Logins::default();
        let others: Vec<_> = (0..MAX_LOGINS).map(|n| add(&logins, &n.to_string())).collect();
        for secrets in &others {
            set_idle(&logins, secrets, IDLE_LIMIT / 2);
        }
        for _ in 0..MAX_LOGINS {
            add(&logins, "ann");
        }
        assert_eq!(ended(&logins, &others).len(), MAX_LOGINS_PER_TOKEN);
    }

    #[test]
    fn idle_login_ends_unless_it_is_used() {
        let logins = Logins::default();
        let secrets = add(&logins, "ann");
        set_idle(&logins, &secrets, IDLE_LIMIT / 2);
        assert!(find(&logins, &secrets).unwrap().used.get().elapsed() < IDLE_LIMIT / 2);
        set_idle(&logins, &secrets, IDLE_LIMIT);
        assert!(find(&logins, &secrets).is_none());
        add(&logins, "other");
        assert_eq!(logins.by_secrets.borrow().len(), 1, "the idle login's token is discarded");
    }

    #[tokio::test]
    async fn logins_share_a_monitor_that_stops_with_the_last_one() {
        let test = async {
            let logins = Logins::default();
            let [ann, bob] =
                ["ann", "bob"].map(|token| find(&logins, &add(&logins, token)).unwrap());
            let viewer = Identity { role: holdfast_admin::Role::Viewer, ..Identity::local() };
            let viewer = find(&logins, &logins.add(ann.client.clone(), viewer)).unwrap();
            assert!(
                Rc::ptr_eq(&ann.monitor, &bob.monitor)
                    && !Rc::ptr_eq(&ann.monitor, &viewer.monitor)
            );
            ann.monitor.view().await;
            let monitor = Rc::downgrade(&ann.monitor);
            for login in [ann, bob] {
                logins.remove(&login);
            }
            while monitor.strong_count() > 0 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let limited = timeout(Duration::from_secs(20), test);
        LocalSet::new().run_until(limited).await.expect("the polling continues");
    }
}
