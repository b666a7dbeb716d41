//! Reads and writes the Secret with the member list.

use std::collections::BTreeMap;
use std::io::Read;

use http::Method;
use k8s_openapi::ByteString;
use serde::Deserialize;
use serde_json::{Value, json};

use super::api_server::{ApiServer, Error};
use crate::core::members::MemberList;

/// The keys of the list, and of the secret with which directors join.
const LIST: &str = "list";
const SECRET: &str = "secret";

/// One version of the Secret.
pub struct Stored {
    pub list: MemberList,
    path: String,
    object: Value,
    data: BTreeMap<String, ByteString>,
}

impl Stored {
    pub async fn read(api: &ApiServer, name: &str) -> Result<Stored, Error> {
        let path = format!("/api/v1/namespaces/{}/secrets/{name}", api.default_namespace());
        let object = api.get(&path).await.map_err(|error| match error.status {
            Some(404) => Error {
                message: format!("the Secret {name} is missing; `helm upgrade` restores it"),
                ..error
            },
            _ => error,
        })?;
        let data: BTreeMap<String, ByteString> =
            Option::deserialize(&object["data"]).map_err(Error::other)?.unwrap_or_default();
        let list = data.get(LIST).map(|json| serde_json::from_slice(&json.0)).transpose();
        let list =
            list.map_err(|error| Error::other(format!("the Secret {name} is damaged: {error}")))?;
        Ok(Stored { list: list.unwrap_or_default(), path, object, data })
    }

    /// Writes the list if it has changed, and creates a missing secret. Fails with status 409 if the Secret has changed since
    /// it was read.
    pub async fn write(&mut self, api: &ApiServer) -> Result<(), Error> {
        let mut files = self.list.files();
        files.insert(LIST.to_owned(), json!(self.list).to_string());
        let mut data = BTreeMap::from_iter(
            files.into_iter().map(|(name, text)| (name, ByteString(text.into()))),
        );
        let secret = self.data.get(SECRET).cloned().map_or_else(new_secret, Ok);
        data.insert(SECRET.to_owned(), secret.map_err(Error::other)?);
        if data != self.data {
            self.object["data"] = json!(data);
            self.object = api.send(Method::PUT, &self.path, Some(&self.object)).await?;
            self.data = data;
        }
        Ok(())
    }
}

fn new_secret() -> std::io::Result<ByteString> {
    let mut bytes = [0; 32];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(ByteString(bytes.map(|byte| format!("{byte:02x}")).concat().into()))
}
