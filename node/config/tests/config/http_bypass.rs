//! Tests the detection of rules that bypass a later rule's restrictions.

use holdfast_config::parse_rule;
use holdfast_schema::config::bypassed_rules;

#[test]
fn only_an_open_overlapping_rule_is_a_bypass() {
    let later = "host = '*.a.test', path-prefix = '/admin', basic-auth = 'staff'";
    for (earlier, bypasses) in [
        ("header = 'X-Canary', group = 'g'", true),
        ("host = 'www.a.test', group = 'g'", true),
        ("path-prefix = '/admin/v2', group = 'g'", true),
        ("path-start = '/ad', group = 'g'", true),
        ("host = 'b.test', group = 'g'", false),
        ("path-prefix = '/administration', group = 'g'", false),
        ("path = '/admin/health', group = 'g'", false),
        ("header = 'X-Canary', basic-auth = 'staff'", false),
        ("host = 'old.a.test', status = 410", false),
    ] {
        let rules = [earlier, later].map(|text| parse_rule(text).unwrap());
        assert_eq!(bypassed_rules(&rules) == [(0, 1)], bypasses, "{earlier}");
    }
}
