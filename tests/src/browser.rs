//! Controls a headless Chromium in a lab, through the DevTools protocol on a socket pair.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use command_fds::{CommandFdExt, FdMapping};
use rcgen::{KeyPair, PublicKeyData};
use sha2::{Digest, Sha256};

use crate::prelude::*;

/// The time limit for each command. It includes the start of the browser on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

const FLAGS: [&str; 8] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-pipe",
];

/// A browser with one tab. Dropping this value kills the browser.
pub struct Browser {
    socket: BufReader<UnixStream>,
    last_id: u64,
    session: Option<Value>,
    _process: Background,
}

impl Browser {
    /// Starts a browser on the lab's first client. The browser ignores certificate errors only for the lab's
    /// certificate, which it recognises by the public key.
    pub fn start(lab: &Lab) -> Result<Browser> {
        let key = KeyPair::from_pem(&std::fs::read_to_string(&lab.certificate().key)?)?;
        let pin = BASE64_STANDARD.encode(Sha256::digest(key.subject_public_key_info()));
        let mut chromium = command_in(lab.client(), "chromium");
        chromium.arg(format!("--ignore-certificate-errors-spki-list={pin}"));
        Browser::start_with(lab, chromium)
    }

    /// Starts a browser with an empty profile, by adding arguments to a command that runs Chromium.
    pub fn start_with(lab: &Lab, mut chromium: Command) -> Result<Browser> {
        let home = tempfile::Builder::new().prefix("browser-").tempdir_in(lab.dir())?.keep();
        chromium.args(FLAGS).arg(format!("--user-data-dir={}", home.join("profile").display()));
        chromium.env("HOME", &home).env("TMPDIR", &home);
        // Chromium's sandbox does not work for root.
        chromium.args(nix::unistd::geteuid().is_root().then_some("--no-sandbox"));
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(TIMEOUT))?;
        let map =
            |child_fd| Ok(FdMapping { parent_fd: OwnedFd::from(theirs.try_clone()?), child_fd });
        chromium.fd_mappings([3, 4].into_iter().map(map).collect::<Result<_>>()?)?;
        let _process = Background::start(&mut chromium)?;
        drop((chromium, theirs));
        let mut browser =
            Browser { socket: BufReader::new(ours), last_id: 0, session: None, _process };
        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" }))?;
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session = Some(browser.call("Target.attachToTarget", attach)?["sessionId"].take());
        Ok(browser)
    }

    /// Loads a page, and returns its text.
    pub fn load(&mut self, url: &str) -> Result<String> {
        let result = self.call("Page.navigate", json!({ "url": url }))?;
        ensure!(result["errorText"].is_null(), "{url}: {}", result["errorText"]);
        eventually("the page has loaded", TIMEOUT, || {
            let is_loaded =
                format!("location.href == '{url}' && document.readyState == 'complete'");
            let text = self.evaluate(&format!("{is_loaded} && document.body.innerText"))?;
            Ok(text.as_str().context("the page is still loading")?.to_owned())
        })
    }

    /// Evaluates a JavaScript expression in the page. If its value is a promise, waits for the result.
    pub fn evaluate(&mut self, expression: &str) -> Result<Value> {
        let params =
            json!({ "expression": expression, "awaitPromise": true, "returnByValue": true });
        let mut result = self.call("Runtime.evaluate", params)?;
        ensure!(result["exceptionDetails"].is_null(), "{expression}: {result}");
        Ok(result["result"]["value"].take())
    }

    /// Sends a command of the DevTools protocol, and returns its result.
    pub fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.last_id += 1;
        let mut command = json!({ "id": self.last_id, "method": method, "params": params });
        if let Some(session) = &self.session {
            command["sessionId"] = session.clone();
        }
        self.socket.get_mut().write_all(format!("{command}\0").as_bytes())?;
        loop {
            let mut bytes = Vec::new();
            self.socket.read_until(0, &mut bytes).with_context(|| command.to_string())?;
            ensure!(bytes.pop() == Some(0), "Chromium has exited");
            let mut message: Value = serde_json::from_slice(&bytes)?;
            if message["id"] == self.last_id {
                ensure!(message["error"].is_null(), "{method}: {}", message["error"]);
                return Ok(message["result"].take());
            }
        }
    }
}
