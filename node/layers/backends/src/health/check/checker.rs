//! Runs the successive checks of one backend.
//!
//! A check over TCP has two *forms*: one with a PROXY protocol header and one without. For a backend that may expect
//! the header, a check that fails in one form is repeated in the other form.
//!
//! The header precedes TLS. A check is not repeated if a MySQL or PostgreSQL server understood the first attempt.
//!
//! In a list of checks, each check has the whole `timeout`. From the second check on, the reason for a failure names
//! the check's position.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use holdfast_node_cluster::Node;
use holdfast_schema::config::CheckType;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::connection::{Dialer, Progress};
use super::hosts::Hosts;
use super::promotion::Promotion;
use super::silent_udp::SilentUdp;
use super::{exchange, keeps_abandoned_slots, timeout_result};
use crate::health::failure::Failure;
use crate::health::password::Password;
use crate::health::program::Programs;
use crate::health::proxy::ProxyHeader;
use crate::health::restraint::{LoginPause, Patience};
use crate::health::target::Target;

/// The warning for a backend that has passed its check, but has not yet answered the check's login attempt.
const DELAYED: &str = "the server delays failed logins, so it is checked less often: \
                       give the check an account with `user` and `password-file`";

/// The maximum number of earlier MySQL checks that may keep running in the background.
const MAX_BACKGROUND: usize = 4;

/// The minimum interval between checks while `MAX_BACKGROUND` earlier checks are still running. Each new check then
/// aborts the oldest of them.
const CROWDED_INTERVAL: Duration = Duration::from_secs(5);

/// This director's own settings for checks.
#[derive(Clone, Debug, Default)]
pub struct LocalSettings {
    /// The settings for check programs.
    pub programs: Programs,
    /// The folder of the password files.
    pub passwords: PathBuf,
    /// The director, whose keyring decrypts the keys of certificates.
    pub node: Weak<Node>,
    /// The state that UDP checks share.
    pub hosts: Hosts,
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckOutcome {
    /// Whether the backend passed.
    pub result: Result<(), Failure>,
    /// A warning about a passed check, which explains why the check could miss a fault.
    pub warning: Option<&'static str>,
    /// Whether the server is a writer, and has been a standby since its last restart.
    pub is_promoted: bool,
}

impl From<Failure> for CheckOutcome {
    fn from(failure: Failure) -> CheckOutcome {
        CheckOutcome { result: Err(failure), warning: None, is_promoted: false }
    }
}

/// One run of a check, with or without a PROXY header. Its result is known, but its connection may still be open.
struct Attempt<'t> {
    result: Result<(), Failure>,
    progress: Arc<Mutex<Progress>>,
    started: Instant,
    timed_out: bool,
    /// Completes the exchange and closes the connection. `None` if the connection is closed.
    rest: Option<BoxFuture<'t, ()>>,
    /// Whether a later check was postponed because the future `rest` was still running.
    awaited: bool,
}

impl Attempt<'_> {
    /// Whether the server has replied in the check's protocol, without a fault.
    fn is_answered(&self) -> bool {
        matches!(self.result, Ok(()) | Err(Failure::Standby | Failure::Refused(_)))
    }
}

/// Whether an attempt may log in, and with which password.
#[derive(Clone)]
enum Account {
    Usable(Option<Arc<Password>>),
    Unusable,
}

/// Checks one backend repeatedly. It has one connection at a time, unless a MySQL server has left checks unfinished.
pub struct Checker<'t> {
    target: &'t Target,
    local: &'t LocalSettings,
    /// Whether the backend accepted the check with or without a PROXY header.
    pub header: ProxyHeader,
    password: Option<Arc<Password>>,
    /// The reason why the password file cannot be used.
    password_fault: Option<String>,
    last: Option<Attempt<'t>>,
    /// The earlier checks that are still running, oldest first. They are left to finish because MySQL counts an aborted
    /// handshake towards blocking the director.
    background: VecDeque<BoxFuture<'t, ()>>,
    patience: Patience,
    pause: LoginPause,
    /// The reason why logins are paused, if the server has refused one. Checks then run without the account.
    refusal: Option<String>,
    promotion: Promotion,
    silent_udp: SilentUdp,
}

impl<'t> Checker<'t> {
    /// The state before the first check.
    pub fn new(target: &'t Target, local: &'t LocalSettings) -> Checker<'t> {
        let header = ProxyHeader::new(target.header);
        let (password, password_fault, last, background, patience, pause) = Default::default();
        Checker {
            target,
            local,
            header,
            password,
            password_fault,
            last,
            background,
            patience,
            pause,
            refusal: None,
            promotion: Promotion::default(),
            silent_udp: SilentUdp::default(),
        }
    }

    /// Checks the backend. If a new connection would harm the server, the previous result is repeated instead. The
    /// caller should run [`Checker::finish`] until the next check is due.
    pub async fn check(&mut self) -> CheckOutcome {
        let outcome = self.check_backend().await;
        let Some(fault) = self.password_fault.clone() else {
            return match (self.refusal.clone(), &outcome.result) {
                (None, _) => outcome,
                (Some(refusal), Err(Failure::Backend(reason))) => {
                    Failure::SetupAndBackend(format!("{refusal}; without a login: {reason}")).into()
                }
                (Some(refusal), _) => Failure::Refused(refusal).into(),
            };
        };
        // Without the password file, a gRPC check sends no token, which may be the only reason why the call failed. Do
        // not blame the backend in that case, unless the check could not connect or timed out.
        let may_lack_token = self.target.health.check.kind == CheckType::Grpc
            && self.last.as_ref().is_some_and(|l| !l.timed_out && l.progress.lock().connected);
        match outcome.result {
            Err(Failure::Backend(reason)) if !may_lack_token => {
                Failure::SetupAndBackend(format!("{fault}; without the password: {reason}")).into()
            }
            _ => Failure::Setup(fault).into(),
        }
    }

    async fn check_backend(&mut self) -> CheckOutcome {
        if self.target.via.is_some() {
            return CheckOutcome { result: Ok(()), warning: None, is_promoted: false };
        }
        if let Some(outcome) = self.await_last() {
            return outcome;
        }
        if let Err(failure) = self.prepare().await {
            return failure.into();
        }
        if let Some(exchange) = self.target.datagram().filter(|exchange| !exchange.needs_reply()) {
            let check = self.silent_udp.check(self.target, exchange, &self.local.hosts);
            // The future is boxed because it is large, and most backends do not need it.
            return CheckOutcome {
                result: Box::pin(check).await,
                warning: None,
                is_promoted: false,
            };
        }
        let attempt = self.attempt_both_forms().await;
        if matches!(attempt.result, Ok(()) | Err(Failure::Standby)) && self.refusal.is_none() {
            self.pause = LoginPause::default();
        }
        let warning = attempt.progress.lock().warning;
        let is_promoted = self.promotion.record(&attempt.result, &attempt.progress.lock());
        CheckOutcome { result: self.last.insert(attempt).result.clone(), warning, is_promoted }
    }

    /// Waits until the server has finished all checks, and closes their connections. This can be cancelled and
    /// called again.
    pub async fn finish(&mut self) {
        let Checker { last, background, .. } = self;
        let latest = async {
            let Some(last) = last else { return };
            if let Some(rest) = &mut last.rest {
                rest.await;
                last.rest = None;
            }
        };
        let earlier = std::future::poll_fn(|context| {
            background.retain_mut(|rest| rest.poll_unpin(context).is_pending());
            if background.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::join!(latest, earlier);
    }

    /// The backend and its check.
    pub fn target(&self) -> &'t Target {
        self.target
    }

    /// Whether the connection of the last check is still open.
    pub fn is_connected(&self) -> bool {
        self.last.as_ref().is_some_and(|last| last.rest.is_some())
    }

    /// If the next check must wait for the last one to finish, returns the last outcome again. Otherwise discards the
    /// last check and returns `None`. An unfinished MySQL check is moved to `background` instead of being discarded.
    fn await_last(&mut self) -> Option<CheckOutcome> {
        let last = self.last.as_mut()?;
        let (age, in_login) = (last.started.elapsed(), last.progress.lock().in_login);
        if last.rest.is_none() {
            if !last.awaited {
                self.patience = Patience::default();
            }
            // Abort the earlier checks if the last check finished in time, because the server has then had enough time
            // to finish them too.
            if !last.timed_out {
                self.background.clear();
            }
        } else if in_login && !self.patience.abandons(age) {
            last.awaited = true;
            // The server's greeting may have arrived after the timeout. If the greeting is all that the check requires,
            // change the result to a pass. Otherwise the timeout would be reported repeatedly while the server delays
            // the login.
            if last.timed_out && last.progress.lock().passes_if_late {
                last.result = Ok(());
            }
            let result = with_wait(&last.result, self.patience.remaining(age));
            return Some(CheckOutcome { result, warning: Some(DELAYED), is_promoted: false });
        } else if !in_login && self.background.len() == MAX_BACKGROUND && age < CROWDED_INTERVAL {
            let result = with_wait(&last.result, CROWDED_INTERVAL.saturating_sub(age));
            return Some(CheckOutcome { result, warning: None, is_promoted: false });
        }
        let last = self.last.take()?;
        if let Some(rest) = last.rest.filter(|_| self.target.health.check.kind == CheckType::Mysql)
        {
            if self.background.len() == MAX_BACKGROUND {
                self.background.pop_front();
            }
            self.background.push_back(rest);
        }
        let mut progress = last.progress.lock();
        self.pause.record_handshake(progress.failed_handshake.take(), Instant::now());
        if let Some(reason) = progress.rejection.take() {
            self.pause.start(reason, Instant::now());
        }
        None
    }

    /// Reads the password file. Fails if the check must not connect, for example after failed TLS handshakes.
    async fn prepare(&mut self) -> Result<(), Failure> {
        let check = &self.target.health.check;
        if check.kind.protocol().is_some() && self.target.address.port() == 0 {
            let reason = "the backend has no port and no listener: set health `port`";
            return Err(Failure::Setup(reason.to_owned()));
        }
        if let Some((identity, node)) = self.target.identity.as_ref().zip(self.local.node.upgrade())
        {
            identity.load(node.store.keyring());
        }
        if let Some(name) = &check.password_file {
            let password;
            (password, self.password_fault) =
                match Password::read(&self.local.passwords, name).await {
                    Ok(password) => (Some(password), None),
                    Err(Failure::Setup(fault)) => (None, Some(fault)),
                    Err(other) => return Err(other),
                };
            if self.password.as_deref() != password.as_ref() {
                (self.password, self.pause) = (password.map(Arc::new), LoginPause::default());
            }
        }
        self.refusal = None;
        match self.pause.failure(Instant::now()) {
            Some(Failure::Refused(reason)) => self.refusal = Some(reason),
            Some(failure) => return Err(failure),
            None => {}
        }
        Ok(())
    }

    async fn attempt_both_forms(&mut self) -> Attempt<'t> {
        let send = self.header.send();
        let account = match &self.password {
            _ if self.refusal.is_some() => Account::Unusable,
            None if self.target.health.check.password_file.is_some() => Account::Unusable,
            password => Account::Usable(password.clone()),
        };
        let first = attempt(self.target, self.local, account.clone(), send).await;
        if first.is_answered() {
            self.header.confirm(send);
            return first;
        }
        // Retry with the PROXY header added or removed, unless the check could not connect or the server understood it.
        // In those cases the header cannot have caused the failure. Needless retries do harm, because MySQL
        // counts each malformed attempt towards blocking the director.
        let Progress { connected, understood, .. } = *first.progress.lock();
        if !connected || understood || !self.header.retries(first.timed_out) {
            return first;
        }
        // Close the first connection before opening the second, because a check may use only one descriptor at a time.
        drop(first.rest);
        let mut second = attempt(self.target, self.local, account, !send).await;
        if second.is_answered() || second.progress.lock().understood {
            self.header.confirm(!send);
        } else if matches!(second.result, Err(Failure::Backend(_))) {
            second.result = first.result;
        }
        second
    }
}

/// Extends a failure's message with `wait`, the time until the next check may start.
fn with_wait(result: &Result<(), Failure>, wait: Duration) -> Result<(), Failure> {
    let Err(Failure::Backend(reason)) = result else { return result.clone() };
    let seconds = wait.as_millis().div_ceil(1_000);
    Err(Failure::Backend(format!(
        "{reason}; the next check waits up to {seconds} s for the server"
    )))
}

/// The part of a check that needs no password.
fn without_account(target: &Target) -> Target {
    let mut health = (*target.health).clone();
    (health.check.password_file, health.check.writable) = (None, false);
    // Skip the MySQL login, because without the password it would count as a failed login of the account.
    if health.check.kind == CheckType::Mysql {
        health.check.user = None;
    }
    Target { health: Arc::new(health), ..target.clone() }
}

async fn attempt<'t>(
    target: &'t Target,
    local: &'t LocalSettings,
    account: Account,
    send_header: bool,
) -> Attempt<'t> {
    let (progress, started) = (Arc::new(Mutex::new(Progress::default())), Instant::now());
    let mut dialer = Dialer::new(target, send_header, progress.clone());
    // The future is boxed because it is large, and the task of a backend is idle most of the time.
    let mut running = Box::pin(async move {
        let (password, reduced) = match &account {
            Account::Usable(password) => (password.as_deref().map(Password::expose), None),
            Account::Unusable => (None, Some(without_account(target))),
        };
        let target = reduced.as_ref().unwrap_or(target);
        (exchange(target, &mut dialer, password, local).await, dialer.connection)
    });
    let timed_result = tokio::time::timeout(target.timeout(), &mut running).await;
    let timed_out = timed_result.is_err();
    let (result, rest) = match timed_result {
        Ok((result, connection)) => (result, connection.map(|open| open.close(target).boxed())),
        Err(_) => {
            let progress = progress.lock();
            let continues = progress.connected && keeps_abandoned_slots(target.health.check.kind);
            let rest = async move {
                if let (_, Some(connection)) = running.await {
                    connection.close(target).await;
                }
            };
            (timeout_result(target, &progress), continues.then(|| rest.boxed()))
        }
    };
    Attempt { result, progress, started, timed_out, rest, awaited: false }
}
