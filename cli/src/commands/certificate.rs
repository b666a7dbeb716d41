//! Implements `holdfast certificate`, which lists, adds, replaces and removes certificates and CAs. The director
//! validates the files.

use std::fs::File;
use std::io::IsTerminal;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use holdfast_admin::{
    Blob, CertificateAddRequest, CertificateChanged, CertificateList, CertificateReplaceRequest,
    CertificateSource, ErrorCode, MAX_CERTIFICATE_FILE_BYTES, Secret, StoredCertificate,
};
use holdfast_schema::cluster::{AccountBinding, DnsSettings};
use hyper::Method;
use serde::Serialize;

use super::editing::Force;
use super::{Context, repeatable};
use crate::failure::Failure;
use crate::operations::certificate_files::{
    DEFAULT_DIRECTORY, Unreadable, revocation_list_to_pem, to_pem,
};
use crate::passphrase;
use crate::table::Table;
use crate::values;

/// The number of names that the table shows for one certificate.
const SHOWN_NAMES: usize = 3;

/// Commands for certificates.
#[derive(Subcommand, Debug)]
pub enum CertificateCommand {
    /// List the certificates and CAs, with their expiry and their problems; private keys are never shown
    List,
    /// Store a certificate and its key, store a CA, or obtain a certificate with ACME
    Add {
        #[command(flatten)]
        args: CertificateArgs,
        /// If another certificate has this name, replace it
        #[arg(long)]
        replace: bool,
    },
    /// Replace a certificate; the old one stays in use until the new one is issued and accepted. Needs --force if the
    /// new certificate lacks a name that is in use
    Replace {
        #[command(flatten)]
        args: CertificateArgs,
        #[command(flatten)]
        force: Force,
    },
    /// Remove a certificate that the configuration does not use
    Remove {
        /// The certificate
        #[arg(value_parser = values::name)]
        name: String,
    },
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("source").required(true).args(["chain", "ca", "acme"])))]
pub struct CertificateArgs {
    /// The name by which the configuration refers to the certificate
    #[arg(value_parser = values::name)]
    name: String,
    /// A PEM or DER file with CA certificates, for `client-ca` or `backend-ca`
    #[arg(long, value_name = "FILE", conflicts_with_all = KEY_OPTIONS)]
    ca: Option<PathBuf>,
    /// A PEM or DER file with a revocation list of these CAs; may be repeated
    #[arg(long, value_name = "FILE", conflicts_with_all = ["chain", "acme"])]
    crl: Vec<PathBuf>,
    /// The certificate is for `backend-certificate` or a health check, and needs no host names
    #[arg(long, conflicts_with_all = ["ca", "acme"])]
    client: bool,
    #[command(flatten)]
    source: SourceArgs,
}

impl CertificateArgs {
    async fn read(self) -> Result<CertificateSource, Failure> {
        let mut source = source(self.source, self.ca).await?;
        match &mut source {
            CertificateSource::Uploaded { client, .. } => *client = self.client,
            CertificateSource::Ca { revocation_lists, .. } => {
                for file in &self.crl {
                    let list = revocation_list_to_pem(read(file)?);
                    revocation_lists.get_or_insert(Blob(Vec::new())).0.extend(list.0);
                }
            }
            CertificateSource::Acme { .. } => {}
        }
        Ok(source)
    }
}

/// The options that only a certificate with a private key has.
pub const KEY_OPTIONS: [&str; 12] = [
    "key",
    "profile",
    "agree_terms",
    "contact",
    "directory",
    "directory_ca",
    "eab_id",
    "eab_key",
    "dns_key",
    "dns_program",
    "dns_server",
    "dns_wait",
];

impl SourceArgs {
    /// Whether the options describe a new certificate.
    pub fn is_given(&self) -> bool {
        !self.chain.is_empty() || !self.acme.is_empty()
    }
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("dns").args(["dns_key", "dns_program"]).conflicts_with("chain")))]
pub struct SourceArgs {
    /// A PEM, DER or PFX file with the server's certificate and its intermediates, in any order; may be repeated
    #[arg(long, value_name = "FILE")]
    pub chain: Vec<PathBuf>,
    /// A PEM or DER file with the private key; not needed if the key is in the chain's file
    #[arg(long, value_name = "FILE", conflicts_with = "acme")]
    key: Option<PathBuf>,
    /// Read the passphrase of the key or the PFX file from this file instead of prompting for it
    #[arg(long, value_name = "FILE", conflicts_with = "acme")]
    passphrase_file: Option<PathBuf>,
    /// Obtain and renew a certificate for these host names, separated by commas; needs an `http` listener on port 80,
    /// --dns-key or --dns-program
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub acme: Vec<String>,
    /// Agree to the terms of service of the ACME CA
    #[arg(long, conflicts_with = "chain")]
    agree_terms: bool,
    /// The email address at which the ACME CA can reach you
    #[arg(long, value_name = "ADDRESS", conflicts_with = "chain")]
    contact: Option<String>,
    /// The ACME CA's profile for the certificate, such as `shortlived`
    #[arg(long, value_name = "NAME", conflicts_with = "chain")]
    profile: Option<String>,
    /// The directory of the ACME CA
    #[arg(long, value_name = "URL", default_value = DEFAULT_DIRECTORY, conflicts_with = "chain")]
    directory: String,
    /// A PEM file with the CA that has signed the directory's own certificate, if the directors' systems do not trust it
    #[arg(long, value_name = "FILE", conflicts_with = "chain")]
    directory_ca: Option<PathBuf>,
    /// The key identifier of an external account binding, which commercial ACME CAs require
    #[arg(
        long,
        value_name = "ID",
        requires = "eab_key",
        conflicts_with = "chain",
        allow_hyphen_values = true
    )]
    eab_id: Option<String>,
    /// A file with the HMAC key of that binding, in base64url
    #[arg(long, value_name = "FILE", requires = "eab_id", conflicts_with = "chain")]
    eab_key: Option<PathBuf>,
    /// Validate the names through DNS, with updates that this TSIG key signs; the file is the output of tsig-keygen
    #[arg(long, value_name = "FILE", requires = "dns_server")]
    dns_key: Option<PathBuf>,
    /// Validate the names through DNS, with this program from the directors' folder of check programs
    #[arg(long, value_name = "NAME", value_parser = values::name)]
    dns_program: Option<String>,
    /// The name server that receives the updates, and that is queried before the directors' resolvers
    #[arg(long, value_name = "ADDRESS[:PORT]", value_parser = values::endpoint, requires = "dns", conflicts_with = "chain")]
    dns_server: Option<SocketAddr>,
    /// Wait this long for the DNS records to spread, instead of querying the zone's name servers
    #[arg(long, value_name = "DURATION", value_parser = values::time, requires = "dns", conflicts_with = "chain")]
    dns_wait: Option<u32>,
}

impl SourceArgs {
    fn uses_dns(&self) -> bool {
        self.dns_key.is_some() || self.dns_program.is_some()
    }
}

pub async fn run(context: &Context, command: CertificateCommand) -> Result<(), Failure> {
    let client = &context.client;
    match command {
        CertificateCommand::List => {
            let response = client.get::<CertificateList>("/v1/certificates").await?;
            context.output.result(&response.json, || table(&response.value.certificates))
        }
        CertificateCommand::Add { args, replace } => {
            let request =
                CertificateAddRequest { name: args.name.clone(), source: args.read().await? };
            match send(context, Method::POST, "/v1/certificates", &request).await {
                Err(failure) if replace && failure.code() == ErrorCode::Precondition.name() => {
                    let path = format!("/v1/certificates/{}", request.name);
                    let request = CertificateReplaceRequest { source: request.source, force: None };
                    send(context, Method::PUT, &path, &request).await
                }
                result => result,
            }
        }
        CertificateCommand::Replace { args, force } => {
            let path = format!("/v1/certificates/{}", args.name);
            let request =
                CertificateReplaceRequest { source: args.read().await?, force: force.force };
            send(context, Method::PUT, &path, &request).await
        }
        CertificateCommand::Remove { name } => {
            let path = format!("/v1/certificates/{name}");
            repeatable::remove(context.output, send(context, Method::DELETE, &path, &())).await
        }
    }
}

/// Requests a change, and prints its result.
async fn send(
    context: &Context,
    method: Method,
    path: &str,
    request: &impl Serialize,
) -> Result<(), Failure> {
    let response = context.client.send::<CertificateChanged>(method, path, request).await?;
    context.output.change(!response.value.unchanged, response.json, || response.value.message)
}

/// Reads the files that the options name.
pub async fn source(args: SourceArgs, ca: Option<PathBuf>) -> Result<CertificateSource, Failure> {
    let optional = |path: Option<PathBuf>| path.as_deref().map(read).transpose();
    let dns = args.uses_dns().then_some(DnsSettings {
        server: args.dns_server,
        key: optional(args.dns_key)?,
        program: args.dns_program,
        wait_ms: args.dns_wait,
    });
    let mut secret = args.passphrase_file.as_deref().map(passphrase::read_file).transpose()?;
    let mut pem = async |path: &Path| {
        let (Blob(bytes), shown) = (read(path)?, path.display());
        let mut result = to_pem(&bytes, secret.as_ref().map_or("", |secret| &secret.0));
        if result == Err(Unreadable::Passphrase)
            && secret.is_none()
            && std::io::stdin().is_terminal()
        {
            result = to_pem(
                &bytes,
                &secret.insert(passphrase::prompt(&format!("Passphrase of {shown}: ")).await?).0,
            );
        }
        result.map_err(|cause| {
            Failure::error(
                format!("{shown}: {cause}"),
                if cause == Unreadable::Passphrase {
                    "--passphrase-file must name a file with the right one"
                } else {
                    ""
                },
            )
        })
    };
    let eab_key = args.eab_key.as_deref().map(crate::files::read).transpose()?;
    Ok(match (&args.chain[..], ca) {
        (files @ [_, ..], _) => {
            let mut chain = Vec::new();
            for file in files {
                chain.extend(pem(file).await?.0);
            }
            // A pipe can be read only once.
            let key = match args.key.filter(|key| !files.contains(key)) {
                Some(file) => Some(pem(&file).await?),
                None => None,
            };
            CertificateSource::Uploaded { chain: Blob(chain), key, client: false }
        }
        ([], Some(ca)) => {
            CertificateSource::Ca { certificates: pem(&ca).await?, revocation_lists: None }
        }
        ([], None) => CertificateSource::Acme {
            hosts: args.acme,
            agree_terms: args.agree_terms,
            directory: args.directory,
            directory_ca: optional(args.directory_ca)?,
            contact: args.contact,
            binding: args
                .eab_id
                .zip(eab_key)
                .map(|(id, key)| AccountBinding { id, key: Secret(key) }),
            dns,
            profile: args.profile,
        },
    })
}

fn read(path: &Path) -> Result<Blob, Failure> {
    let mut bytes = Vec::new();
    let limit = MAX_CERTIFICATE_FILE_BYTES as u64 + 1;
    File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)).map_err(
        |error| {
            Failure::error(
                format!("cannot read {}: {error}", path.display()),
                "check the path and its permissions",
            )
        },
    )?;
    if bytes.len() > MAX_CERTIFICATE_FILE_BYTES {
        let message =
            format!("{} is larger than {} KiB", path.display(), MAX_CERTIFICATE_FILE_BYTES >> 10);
        return Err(Failure::error(message, "check that it is the right file"));
    }
    Ok(Blob(bytes))
}

fn table(certificates: &[StoredCertificate]) -> String {
    if certificates.is_empty() {
        return "there are no certificates; `holdfast certificate add` stores one".to_owned();
    }
    let mut table = Table::new(&["NAME", "TYPE", "STATE", "EXPIRES", "KEY", "NAMES", "USED BY"]);
    for certificate in certificates {
        let mut names: Vec<String> = certificate.names.iter().take(SHOWN_NAMES).cloned().collect();
        if certificate.names.len() > SHOWN_NAMES {
            names.push(format!("{} more", certificate.names.len() - SHOWN_NAMES));
        }
        table.row([
            certificate.name.clone(),
            certificate.kind.clone(),
            certificate.state.clone(),
            certificate.expires.clone().unwrap_or_default(),
            certificate.key_type.clone().unwrap_or_default(),
            names.join(", "),
            certificate.used_by.join(", "),
        ]);
    }
    let problems = certificates.iter().flat_map(|certificate| &certificate.problems);
    table.print() + &problems.map(|problem| format!("\nwarning: {problem}")).collect::<String>()
}
