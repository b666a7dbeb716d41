//! Validates the checks that follow the first one in a list of health checks.

use super::health_rules::{PATTERN_KEYS, pattern_error};
use super::keys::FURTHER_CHECK;
use super::validate::{Location, Validator};
use super::values::{ValueError, problem};
use super::{HealthCheck, HealthSpec, Keys, Setting, Settings, Value, limits};

impl Validator<'_> {
    /// Checks each `also` only on the group or backend that sets it, because a backend inherits the key as a whole.
    pub(super) fn check_further_checks(&mut self) {
        for (index, group) in self.spec.groups.iter().enumerate() {
            let name = &group.name;
            let item = || format!("group \"{name}\"");
            self.check_each(&group.health.also, item, Location::Group(index, "health"));
            for (position, backend) in group.backends.iter().enumerate() {
                if let Some(also) = backend.health.get("also").and_then(Vec::from_value) {
                    let item = || format!("backend \"{name}/{}\"", backend.name);
                    self.check_each(&also, item, Location::Backend(index, position, "health"));
                }
            }
        }
    }

    fn check_each(&mut self, also: &[HealthCheck], item: impl Fn() -> String, location: Location) {
        for (number, check) in (2..=limits::HEALTH_CHECKS).zip(also) {
            let item = format!("check {number} of {}", item());
            if let Some((key, error)) = key_error(check) {
                self.add(
                    location,
                    format!("health `{key}` of {item} {}", error.message),
                    error.hint,
                );
                continue;
            }
            let alone = HealthSpec::default().with_only(check.clone());
            self.check_health(&alone, &item, false, |_| location);
            self.check_health_values(check, &item, |_| location);
        }
    }
}

/// The first key that has no effect or an invalid pattern.
fn key_error(check: &HealthCheck) -> Option<(&'static str, ValueError)> {
    let defaults = HealthCheck::default();
    let mut given = FURTHER_CHECK.keys().filter(|key| !check.same(&defaults, key.name));
    given.find_map(|key| Some((key.name, check.objection(key)?))).or_else(|| {
        PATTERN_KEYS.into_iter().find_map(|key| Some((key, pattern_error(key, &check.get(key)?)?)))
    })
}

/// Checks the number of checks, their keys and the types of their values.
pub(super) fn check_list(also: &[Value]) -> Result<(), ValueError> {
    if also.len() >= limits::HEALTH_CHECKS {
        let message =
            format!("makes {} checks; the limit is {}", also.len() + 1, limits::HEALTH_CHECKS);
        return Err(problem(message, "use a check of type `program` for more"));
    }
    for (number, check) in (2..).zip(also) {
        let invalid = || {
            let message = format!("has no `type`, or an unknown key, in check {number}");
            problem(message, "write a check as { type = \"tcp\", port = 80 }")
        };
        let fields = match check {
            Value::Table(fields) if fields.contains_key("type") => fields,
            _ => return Err(invalid()),
        };
        for (name, value) in fields {
            FURTHER_CHECK.key(name).ok_or_else(invalid)?.check(value).map_err(|error| {
                problem(
                    format!("is invalid: `{name}` of check {number} {}", error.message),
                    error.hint,
                )
            })?;
        }
    }
    Ok(())
}
