//! Reads a join token from the command line or from standard input.

use std::io::{BufRead, IsTerminal, Read, Write};

use holdfast_schema::join_token::{ANY_NAME, TokenFields};

use crate::failure::Failure;

/// The most that is read from standard input. A token is much shorter.
const MAX_INPUT_BYTES: u64 = 4_096;

/// Parses the value of `--join`, in which `-` means standard input. A terminal is prompted for one line.
pub fn from_argument(argument: &str) -> Result<TokenFields, Failure> {
    if argument != "-" {
        return parse(argument);
    }
    let mut bytes = Vec::new();
    let mut input = std::io::stdin().lock().take(MAX_INPUT_BYTES);
    let read = if input.get_ref().is_terminal() {
        // Ignore write errors, because there is nowhere to report them if standard error is closed.
        let _ = write!(std::io::stderr().lock(), "Join token: ");
        input.read_until(b'\n', &mut bytes)
    } else {
        input.read_to_end(&mut bytes)
    };
    read.map_err(|e| Failure::error(format!("standard input: {e}"), ""))?;
    parse(&crate::files::text(bytes, "standard input")?)
}

/// Parses a token. Ignores a byte order mark, and the white space that terminals and editors insert.
pub fn parse(text: &str) -> Result<TokenFields, Failure> {
    let text = crate::files::text(text.into(), "the join token")?;
    let text: String = text.split_whitespace().collect();
    let hint = "`holdfast setup --invite` on a director prints the command and a new token";
    let token = text.parse::<TokenFields>().map_err(|e| Failure::usage(e.to_string(), hint))?;
    match holdfast_schema::config::check_name(&token.name) {
        Ok(()) => Ok(token),
        Err(_) if token.name == ANY_NAME => Ok(token),
        Err(cause) => Err(Failure::usage(format!("the name in the join token {cause}"), hint)),
    }
}

/// The ID of the token's cluster, as `holdfast status` shows it.
pub fn cluster_id(token: &TokenFields) -> String {
    format!("{:032x}", u128::from_be_bytes(token.cluster))
}
