//! Validates the HTTP keys whose meaning depends on other keys of their listener, or on a group.

use super::http_rules::rule_text;
use super::http_syntax::texts;
use super::validate::{Location, Validator};
use super::values::{ValueError, problem};
use super::{HttpOptions, Keys, ListenerProtocol, ListenerSpec, RuleSpec, Template, Variable};

const TEMPLATE_KEYS: [&str; 5] =
    ["set-request-headers", "set-response-headers", "redirect", "rewrite", "forward-auth-login"];

/// Checks that every variable in one value of a key exists, and can have a value on this listener.
fn check_variables(http: &HttpOptions, text: &str) -> Result<(), ValueError> {
    for variable in Template::parse(text)?.variables() {
        let needed = match variable {
            Variable::CertificateSubject
            | Variable::CertificateFingerprint
            | Variable::Certificate
                if http.client_ca.is_none() =>
            {
                "client-ca"
            }
            Variable::User if http.password_files().next().is_none() => "basic-auth",
            _ => continue,
        };
        let message = format!("has {{{}}}, which is always empty", variable.word());
        return Err(problem(message, format!("set `{needed}`")));
    }
    Ok(())
}

impl Validator<'_> {
    pub(super) fn check_dependencies(&mut self, index: usize, listener: &ListenerSpec) {
        let (spec, http) = (self.spec, &listener.options.http);
        let item = || format!("listener \"{}\"", listener.name);
        self.check_references(http, http, item, |key| Location::Listener(index, key));
        for (position, rule) in http.rules.iter().enumerate() {
            let location = |key| Location::Rule(index, position, key);
            self.check_references(http, rule, || rule_text(listener, position), location);
            if rule.public
                && http.request.basic_auth.is_none()
                && http.request.forward_auth.is_none()
            {
                let message =
                    format!("`public` of {} has no effect", rule_text(listener, position));
                self.add(
                    location("public"),
                    message,
                    "omit it; the listener has no authentication",
                );
            }
        }
        let needless =
            |rule: &RuleSpec| rule.require_certificate && !http.client_certificate_optional;
        if let Some(position) = http.rules.iter().position(needless) {
            self.add(
                Location::Rule(index, position, "require-certificate"),
                format!(
                    "`require-certificate` of {} needs optional certificates",
                    rule_text(listener, position)
                ),
                "set `client-ca` and client-certificate-optional = true on the listener",
            );
        }
        let is_exempt = |rule: &RuleSpec| rule.public || rule.request.forward_auth.is_some();
        if http.request.forward_auth_login.as_ref().is_some_and(|target| target.starts_with('/'))
            && !http.rules.iter().any(is_exempt)
        {
            let message = format!(
                "`forward-auth-login` of {} leads to a page that needs a login itself",
                item()
            );
            self.add(
                Location::Listener(index, "forward-auth-login"),
                message,
                "add a rule with public = true for that path",
            );
        }
        if listener.protocol == ListenerProtocol::Tls && !http.certificates.is_empty() {
            let names = listener.groups();
            for group in spec.groups.iter().filter(|g| g.backend_tls && names.contains(&&*g.name)) {
                let message = format!(
                    "{} sends decrypted data, but group \"{}\" has `backend-tls`",
                    item(),
                    group.name
                );
                let hint = "omit `certificates` to pass TLS through, or omit `backend-tls`";
                self.add(Location::Listener(index, "certificates"), message, hint);
            }
        }
    }

    /// Checks the variables and the authentication group of a listener or of one of its rules.
    fn check_references(
        &mut self,
        http: &HttpOptions,
        settings: &impl Keys,
        item: impl Fn() -> String,
        location: impl Fn(&'static str) -> Location,
    ) {
        for key in TEMPLATE_KEYS {
            if let Err(error) =
                texts(settings, key).iter().try_for_each(|t| check_variables(http, t))
            {
                self.add(
                    location(key),
                    format!("`{key}` of {} {}", item(), error.message),
                    error.hint,
                );
            }
        }
        for name in texts(settings, "forward-auth") {
            if self.spec.groups.iter().all(|group| group.name != name) {
                let name = name.escape_debug();
                let message = format!(
                    "`forward-auth` of {} names group \"{name}\", which does not exist",
                    item()
                );
                self.add(
                    location("forward-auth"),
                    message,
                    "add a [[group]] with the authentication servers",
                );
            }
        }
    }
}
