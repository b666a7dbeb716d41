//! Operates the web console in a browser, as a user would. Elements are named by CSS selectors.

use std::path::Path;

use crate::browser::Browser;
use crate::prelude::*;

/// Collects the errors of scripts and the violations of the content security policy.
const RECORD_FAULTS: &str = "window.faults = [];
    for (const kind of ['error', 'unhandledrejection', 'securitypolicyviolation'])
        addEventListener(kind, event => faults.push(`${kind}: ${event.message ?? event.reason ?? event.blockedURI}`))";

/// A browser that is logged in to the console of a lab with `--console`.
pub struct Console {
    /// The browser.
    pub browser: Browser,
}

impl Console {
    /// Opens the console's login link in a browser that runs in the router's namespace.
    pub fn open(lab: &Lab) -> Result<Console> {
        let mut chromium = command_in(lab.router(), "chromium");
        chromium.arg("--window-size=1280,900");
        let mut console = Console { browser: Browser::start_with(lab, chromium)? };
        console.browser.call("Page.enable", json!({}))?;
        console
            .browser
            .call("Page.addScriptToEvaluateOnNewDocument", json!({ "source": RECORD_FAULTS }))?;
        let link = stdout_of(&mut lab.chaos("lab console"))?;
        console.browser.call("Page.navigate", json!({ "url": link.trim() }))?;
        console.wait_for("h1", "Overview")?;
        Ok(console)
    }

    /// Waits for an enabled element, and evaluates an expression in which that element is `element`.
    pub fn with(&mut self, selector: &str, expression: &str) -> Result<Value> {
        let script = format!(
            "(element => element && !element.disabled && [{expression}])(document.querySelector({}))",
            json!(selector)
        );
        let result = eventually(&format!("{selector} appears"), TIMEOUT, || {
            self.browser.evaluate(&script)?.get(0).cloned().context("there is no such element")
        });
        result.with_context(|| self.page_text())
    }

    fn page_text(&mut self) -> String {
        format!(
            "the page shows {}",
            self.browser.evaluate("document.body.innerText").unwrap_or_default()
        )
    }

    /// Waits until an element displays a text.
    pub fn wait_for(&mut self, selector: &str, text: &str) -> Result<()> {
        let script = format!("document.querySelector({})?.innerText ?? ''", json!(selector));
        let result = eventually(&format!("{selector} shows {text:?}"), TIMEOUT, || {
            ensure_contains(self.browser.evaluate(&script)?.as_str().unwrap_or_default(), &[text])
        });
        result.with_context(|| self.page_text())
    }

    /// Clicks an element.
    pub fn click(&mut self, selector: &str) -> Result<()> {
        self.with(selector, "element.click()").map(drop)
    }

    /// Follows the link to a path, and waits for the page's heading.
    pub fn follow(&mut self, path: &str, heading: &str) -> Result<()> {
        self.click(&format!("a[href='{path}']"))?;
        // Wait for the path first, because the previous page may have the same heading.
        let arrived = format!("location.pathname == '{path}' && document.body.ariaBusy != 'true'");
        until(&format!("{path} is shown"), TIMEOUT, || {
            Ok(self.browser.evaluate(&arrived)? == true)
        })?;
        self.wait_for("h1", heading)
    }

    /// Replaces the text of a field, and leaves the focus in that field.
    pub fn fill(&mut self, name: &str, text: &str) -> Result<()> {
        self.with(&format!("[name='{name}']"), "element.focus(), element.select()")?;
        self.browser.call("Input.insertText", json!({ "text": text })).map(drop)
    }

    /// Presses the Enter key.
    pub fn press_enter(&mut self) -> Result<()> {
        let key =
            json!({ "type": "keyDown", "key": "Enter", "windowsVirtualKeyCode": 13, "text": "\r" });
        self.browser.call("Input.dispatchKeyEvent", key).map(drop)
    }

    /// Chooses a file for a field.
    pub fn choose_file(&mut self, name: &str, file: &Path) -> Result<()> {
        let expression = format!("document.querySelector('[data-into={name}]')");
        let chooser = self.browser.call("Runtime.evaluate", json!({ "expression": expression }))?;
        self.browser.call(
            "DOM.setFileInputFiles",
            json!({ "objectId": chooser["result"]["objectId"], "files": [file] }),
        )?;
        Ok(())
    }

    /// Waits until the dialog that reviews a change contains these texts, and then applies the change.
    pub fn apply(&mut self, texts: &[&str]) -> Result<()> {
        texts.iter().try_for_each(|text| self.wait_for("dialog[open]", text))?;
        self.click("dialog[open] button.primary")?;
        self.with("body:not([aria-busy=true]) dialog:not([open])", "true").map(drop)
    }

    /// Fails if a script has failed, or if the page has violated its content security policy.
    pub fn ensure_no_faults(&mut self) -> Result<()> {
        let faults = self.browser.evaluate("faults")?;
        ensure!(faults == json!([]), "{faults}");
        Ok(())
    }
}
