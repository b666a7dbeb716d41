//! Tests how commands select their cluster, and the errors of tokens and contexts.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use holdfast_schema::access_token::AccessToken;

fn token(addresses: &[String]) -> String {
    let (name, addresses) = ("ci".to_owned(), addresses.to_vec());
    AccessToken { name, secret: [1; 32], authority: [2; 32], addresses }.encode()
}

/// Runs `holdfast` with the environment variable `variable`. Asserts that it exits with `code` and prints `text`.
fn expect(home: &Path, variable: (&str, &str), line: &str, code: i32, text: &str) {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.env_clear().env("HOME", home).envs([variable]).args(line.split(' '));
    let output = command.output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && printed.contains(text), "{line}: {printed}");
}

#[test]
fn unusable_token_fails_only_commands_that_need_a_director() {
    let home = tempfile::tempdir().unwrap();
    let whole = token(&[]);
    for (token, cause) in [
        ("", "$HOLDFAST_TOKEN: the token is empty"),
        ("hfj1-AQ", "does not begin with `hfa1-`"),
        (&whole[..60], "incomplete or damaged"),
        (&whole, "contains no address"),
    ] {
        expect(home.path(), ("HOLDFAST_TOKEN", token), "status", 2, cause);
        expect(home.path(), ("HOLDFAST_TOKEN", token), "version", 0, "holdfast");
    }
}

#[test]
fn flags_and_variables_take_precedence_over_the_selected_context() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap().to_string();
    std::thread::spawn(move || server.incoming().for_each(drop));
    let (home, token) = (tempfile::tempdir().unwrap(), token(std::slice::from_ref(&address)));
    let folder = home.path().join(".config/holdfast/contexts");
    std::fs::create_dir_all(&folder).unwrap();
    for (name, mode) in [("prod", 0o600), ("test", 0o600), ("open", 0o644)] {
        std::fs::write(folder.join(name), format!("{token}\r\n")).unwrap();
        std::fs::set_permissions(folder.join(name), PermissionsExt::from_mode(mode)).unwrap();
    }
    let (socket, none) = (home.path().join("absent.sock").display().to_string(), ("LANG", "C"));
    let expect =
        |variable, line: &str, code, text: &str| expect(home.path(), variable, line, code, text);

    expect(none, "context use prod", 0, "commands now use context prod");
    expect(none, "context list", 0, "prod*");
    expect(none, "status", 3, &format!("no director of context prod can be reached: {address}: "));
    expect(none, "status", 3, "HOLDFAST_ADDRESS=");
    let other = address.replace("127.0.0.1", "localhost");
    expect(("HOLDFAST_ADDRESS", &other), "status", 3, &format!("can be reached: {other}: "));
    expect(("HOLDFAST_ADDRESS", "lb1"), "status", 2, "$HOLDFAST_ADDRESS: an address must have");
    expect(("HOLDFAST_SOCKET", &socket), "status", 3, "there is no socket");
    expect(("HOLDFAST_CONTEXT", "test"), "status", 3, "of context test");
    expect(("HOLDFAST_TOKEN", &token), "status", 3, "of $HOLDFAST_TOKEN");
    expect(("HOLDFAST_TOKEN", &token), "--context test status", 3, "of context test");
    expect(
        ("HOLDFAST_TOKEN", &token),
        &format!("--socket {socket} status"),
        3,
        "there is no socket",
    );
    expect(none, "--context ../contexts/prod status", 1, "there is no context");
    expect(none, "--context open status", 4, "chmod 600");
    expect(none, "--context test setup", 2, "omit --context");
    expect(none, "context remove prod", 0, "removed context prod");
    expect(none, "context remove prod", 0, "nothing to change");
    assert!(!folder.join(".selected").exists());
}
