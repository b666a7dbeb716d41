//! Implements `holdfast token`, which manages the tokens for remote administration.

use std::path::PathBuf;

use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use holdfast_admin::{ErrorCode, Identity, Role, Secret, TokenAdded, TokenList, TokenRequest};
use holdfast_schema::access_token::check_address;
use holdfast_schema::config::parse_millis;
use hyper::Method;
use serde_json::json;

use super::{Context, repeatable};
use crate::contexts::parse_token;
use crate::failure::Failure;
use crate::table::Table;
use crate::{files, values};

const DAY_S: u64 = 86_400;

#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// List the tokens with their roles
    List,
    /// Create a token and print it
    ///
    /// The token is shown only once, because the cluster stores only its hash. See docs/how-to/remote-access.md.
    Add {
        /// The token's name, which appears in the log and in the history
        #[arg(value_parser = values::name)]
        name: String,
        /// The token's role
        #[arg(long, value_parser = role())]
        role: Role,
        /// A group in which a deployer may drain backends and change weights; repeat it for each group
        #[arg(long = "group", value_name = "GROUP", value_delimiter = ',', value_parser = values::name,
              required_if_eq("role", "deployer"))]
        groups: Vec<String>,
        /// The owner whose services a token with the role `owner` may change
        #[arg(long, value_parser = values::name, required_if_eq("role", "owner"))]
        owner: Option<String>,
        /// The token's lifetime, such as `12h` or `365d`, or `never`
        #[arg(long, default_value = "90d", value_name = "DURATION", value_parser = lifetime)]
        expires: Lifetime,
        /// The address at which clients reach a director, if it is not its `admin-address`; repeat it for each director
        #[arg(long = "address", value_name = "HOST:PORT", value_parser = address)]
        addresses: Vec<String>,
        /// Take the secret from this file, which holds an earlier token of this name or at least 32 random characters;
        /// the same file gives the same token after a restore
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
    },
    /// Revoke a token
    Remove {
        /// The token's name
        #[arg(value_parser = values::name)]
        name: String,
    },
}

/// A token's lifetime in seconds, if it expires.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Lifetime(Option<u64>);

fn role() -> impl TypedValueParser<Value = Role> {
    PossibleValuesParser::new(Role::ALL.map(Role::name)).try_map(|name| {
        Role::ALL.into_iter().find(|role| role.name() == name).ok_or("no such role")
    })
}

/// Parses a token's lifetime. `parse_millis` is limited to 49 days, so a longer lifetime must be given in whole days.
fn lifetime(text: &str) -> Result<Lifetime, String> {
    let days = text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok());
    let millis =
        days.map(|days| u64::from(days) * DAY_S * 1_000).or(parse_millis(text).ok().map(u64::from));
    match millis {
        _ if text == "never" => Ok(Lifetime(None)),
        Some(millis) if millis % 1_000 == 0 && (1..=3_650 * DAY_S).contains(&(millis / 1_000)) => {
            Ok(Lifetime(Some(millis / 1_000)))
        }
        _ => {
            Err("write whole seconds from 1s to 3650d, such as `12h` or `90d`, or `never`"
                .to_owned())
        }
    }
}

/// Parses the address of a director.
pub fn address(text: &str) -> Result<String, String> {
    check_address(text).map(|()| text.to_owned())
}

pub async fn run(context: &Context, command: TokenCommand) -> Result<(), Failure> {
    match command {
        TokenCommand::List => {
            let list = context.client.get::<TokenList>("/v1/tokens").await?;
            context.output.result(&list.json, || match &list.value.tokens[..] {
                [] => "there are no tokens; `holdfast token add NAME --role ROLE` creates one"
                    .to_owned(),
                tokens => table(tokens),
            })
        }
        TokenCommand::Add { name, role, groups, owner, expires, addresses, secret_file } => {
            let groups = groups.into_iter().collect();
            let secret = secret_file.as_deref().map(files::read).transpose()?.map(Secret);
            add(
                context,
                TokenRequest {
                    name,
                    role,
                    groups,
                    owner,
                    expires_in_s: expires.0,
                    addresses,
                    secret,
                },
            )
            .await
        }
        TokenCommand::Remove { name } => {
            repeatable::delete(context, &format!("/v1/tokens/{name}"), None).await
        }
    }
}

async fn add(context: &Context, request: TokenRequest) -> Result<(), Failure> {
    let output = context.output;
    let added = match context.client.send::<TokenAdded>(Method::POST, "/v1/tokens", &request).await
    {
        Err(refusal)
            if refusal.code() == ErrorCode::Precondition.name() && request.secret.is_none() =>
        {
            return accept_existing(context, &request, refusal).await;
        }
        response => response?,
    };
    let TokenAdded { name, token, addresses, missing, unchanged } = added.value;
    let earlier = request.secret.as_ref().and_then(|secret| parse_token(&secret.0).ok());
    let authority = parse_token(&token)?.authority;
    output.change(!unchanged, added.json, || token)?;
    if earlier.is_some_and(|earlier| earlier.authority != authority) {
        output.note(
            "warning: the file's token names another CA, so replace it with the printed token",
        );
    }
    if output.is_json() {
        return Ok(());
    }
    if request.secret.is_none() {
        output.note(&format!(
            "Token {name} is shown only once. Save it with `holdfast context add NAME`, or put it into $HOLDFAST_TOKEN."
        ));
    }
    if addresses.is_empty() {
        output.note(
            "warning: no director has `admin-address` in its node file, so the token works only for logins to a \
             console that runs on a director",
        );
    } else if !missing.is_empty() {
        let missing = missing.join(", ");
        output.note(&format!(
            "note: the token lacks these directors, which have no `admin-address` or did not respond: {missing}"
        ));
    }
    Ok(())
}

/// Succeeds if the existing token has the requested rights. Standard output receives no text, because a program would
/// take it for the token.
async fn accept_existing(
    context: &Context,
    request: &TokenRequest,
    refusal: Failure,
) -> Result<(), Failure> {
    let list: TokenList = context.client.get_parsed("/v1/tokens").await?;
    if !list.tokens.iter().any(|token| request.is_met_by(token)) {
        return Err(refusal);
    }
    let name = &request.name;
    let message =
        format!("nothing to change: token {name} already exists, and cannot be shown again");
    if context.output.is_json() {
        return context.output.change(
            false,
            json!({ "name": name, "message": message }),
            String::new,
        );
    }
    context.output.note(&message);
    Ok(())
}

/// Formats the rights of tokens as a table.
pub fn table(tokens: &[Identity]) -> String {
    let mut table = Table::new(&["TOKEN", "ROLE", "GROUPS", "EXPIRES"]);
    for Identity { token, role, groups, owner, expires_in_s } in tokens {
        let groups = groups.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let expires = match *expires_in_s {
            None => "never".to_owned(),
            Some(0) => "expired".to_owned(),
            Some(seconds @ ..120) => format!("in {seconds}s"),
            Some(seconds @ ..7_200) => format!("in {}m", (seconds + 30) / 60),
            Some(seconds @ ..172_800) => format!("in {}h", (seconds + 1_800) / 3_600),
            Some(seconds) => format!("in {}d", (seconds + DAY_S / 2) / DAY_S),
        };
        let role = owner.as_ref().map_or(role.to_string(), |owner| format!("{role} {owner}"));
        table.row([token.clone().unwrap_or_default(), role, groups, expires]);
    }
    table.print()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetime_may_exceed_other_durations() {
        for (text, seconds) in
            [("365d", Some(365 * DAY_S)), ("1h30m", Some(5_400)), ("never", None)]
        {
            assert_eq!(lifetime(text), Ok(Lifetime(seconds)));
        }
        for bad in ["0", "0d", "3651d", "1500ms", "90", "1y", ""] {
            assert!(lifetime(bad).is_err(), "{bad}");
        }
    }
}
