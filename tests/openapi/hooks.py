"""Helps schemathesis generate requests that pass the daemon's first checks."""

import schemathesis
from hypothesis import strategies

# These addresses are reserved for documentation, or belong to the lab.
ADDRESSES = ["192.0.2.1", "203.0.113.101", "10.73.1.2", "2001:db8::1"]
SOCKETS = ["192.0.2.1:0", "203.0.113.100:9000", "10.73.1.2:8081", "[2001:db8::1]:65535"]
FORMATS = {
    "ip": ADDRESSES,
    "ip-port": SOCKETS,
    "ip-endpoint": ADDRESSES + SOCKETS,
    "ip-prefix": ["192.0.2.0/24", "192.0.2.1", "2001:db8::/112"],
}

for name, values in FORMATS.items():
    schemathesis.openapi.format(name, strategies.sampled_from(values))


@schemathesis.hook
def before_call(_context, case, **_arguments):
    """Sends changes of backends to an existing group, and gives an item the name in its path."""
    parameters = case.path_parameters or {}
    if "/backends" in case.path and case.method != "GET":
        parameters["group"] = "site"
    spec = case.body.get("spec") if isinstance(case.body, dict) else None
    if parameters and isinstance(spec, dict) and isinstance(spec.get("name"), str):
        spec["name"] = parameters.get("name", parameters.get("group"))
