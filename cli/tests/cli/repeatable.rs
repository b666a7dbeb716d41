//! Tests that `add` and `remove` can be repeated, and report whether they changed anything.

use holdfast_admin::ErrorCode;
use serde_json::json;

use crate::fake::{FakeDirector, error, example, ok, with_config};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn changed(fake: &FakeDirector, line: &str) -> bool {
    fake.json(&words(line)).value()["changed"].as_bool().unwrap()
}

#[test]
fn only_the_first_add_or_remove_changes_anything() {
    let fake = with_config(example(), 0);
    let additions = [
        "group add api",
        "backend add api a 10.0.0.1:80",
        "backend add api b app.test:80",
        "discovery add api c --type dns --host other.test --port 80",
        "listener add api --vip 203.0.113.1 --port 1 --group api",
        "owner add shop --vip-pool 203.0.113.32/29 --backend-subnets 10.0.0.0/8",
    ];
    for line in additions {
        assert!(changed(&fake, line), "{line}");
    }
    assert!(changed(&fake, "backend drain api a"));
    for line in additions {
        assert!(!changed(&fake, line), "{line}");
    }
    for line in [
        "group add api --health none",
        "backend add api a 10.0.0.2:80",
        "backend add api b app.test:81",
        "listener add api --vip 203.0.113.1 --port 2 --group api",
        "owner add shop --vip-pool 203.0.113.32/30 --backend-subnets 10.0.0.0/8",
    ] {
        assert!(fake.run(&words(line)).failed(1).contains("with other settings"), "{line}");
    }
    assert!(fake.run(&words("backend remove api b")).failed(1).contains("discovery remove api b"));
    let removals = [
        "owner remove shop",
        "listener remove api",
        "discovery remove api b",
        "backend remove api a",
        "group remove api",
    ];
    for expected in [true, false] {
        for line in removals {
            assert_eq!(changed(&fake, line), expected, "{line}");
        }
    }
    assert!(!changed(&fake, "site remove api"));
}

#[test]
fn removal_of_a_mistyped_name_suggests_the_right_one() {
    let result = with_config(example(), 0).run(&words("listener remove wbe"));
    assert_eq!(result.out, "nothing to change: there is no listener \"wbe\"\n");
    assert_eq!((result.code, result.err.as_str()), (0, "note: did you mean \"web\"?\n"));
}

#[test]
fn removal_accepts_only_the_refusal_not_found() {
    let missing = FakeDirector::always(|| error(ErrorCode::NotFound, "there is none", ""));
    let leaderless = FakeDirector::always(|| error(ErrorCode::Unavailable, "no leader", ""));
    for line in ["token remove a", "certificate remove a", "proxy remove a", "service remove a/b"] {
        assert!(!changed(&missing, line), "{line}");
        leaderless.run(&words(line)).failed(5);
    }
}

#[test]
fn existing_token_must_have_the_requested_rights() {
    let fake = FakeDirector::start(|request| match request.method.as_str() {
        "GET" => ok(&json!({
            "tokens": [{ "token": "ci", "role": "editor", "groups": [], "expires_in_s": 86_400 }]
        })),
        _ => error(ErrorCode::Precondition, "token ci already exists", ""),
    });
    assert!(!changed(&fake, "token add ci --role editor"));
    assert_eq!(fake.run(&words("token add ci --role editor")).out, "");
    for options in ["admin", "editor --expires never", "editor --expires 1h"] {
        fake.run(&words(&format!("token add ci --role {options}"))).failed(6);
    }
}

#[test]
fn service_option_never_replaces_the_whole_configuration() {
    let fake = with_config(example(), 0);
    let arguments = words("apply - --service web");
    crate::fake::run_with_input(&fake.socket(), &arguments, "kind = 'cluster'").failed(2);
    assert!(fake.requests().is_empty());
}
