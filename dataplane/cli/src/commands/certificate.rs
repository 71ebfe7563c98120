//! `pyramid certificate`: issues certificates from the CA of a `pyramid dev` data directory, and
//! creates such a directory for Writers that run elsewhere.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::Subcommand;
use pyramid_protocol::SpiffeId;
use pyramid_runtime::SystemClock;
use pyramid_tls::Tls;
use pyramid_tls::authority::{LeafUsage, Request};
use serde_json::json;

use crate::certificates::{self, DevCertificates, IdentityArg, days};
use crate::dev_dir::{DATA_DIR, DevDir};
use crate::git_ignore;
use crate::output::{Output, format_time};

/// The default certificate lifetime.
const DEFAULT_VALIDITY_DAYS: u32 = 90;
/// The maximum certificate lifetime, ten years.
const VALIDITY_DAYS_MAX: i64 = 3652;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Issue a key and a certificate for an additional identity.
    Issue(IssueArgs),
    /// Create a CA, client certificates and a key file for a Writer outside Kubernetes.
    Init(InitArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid certificate init --ca-dir pki
  pyramid certificate issue --ca-dir pki --replica a.example.org --out-dir a-tls

Copy the key file pki/kek and one replica certificate to each machine, and pass them to
`pyramid-writer` as --kek-file and --tls. Run other commands with --tls pki/tls.

The directory contains the private key of the CA, so keep it secret. Back up the key file: chunks
cannot be decrypted without it. Client certificates are valid for 90 days. Running the command
again renews those that are older than 45 days, and keeps the CA and the key file.")]
pub(crate) struct InitArgs {
    /// Directory for the CA, the certificates and the key file. Created if it does not exist.
    #[arg(long, value_name = "DIR")]
    ca_dir: PathBuf,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid certificate issue --identity reports --out-dir reports
  pyramid stream grant orders --read reports
  pyramid stream read orders --tls reports

The output directory contains tls.key, tls.crt and ca.crt, and can be passed to --tls. The
private key is not stored anywhere else. A certificate alone grants no permissions; use `pyramid
stream grant` to add them.")]
pub(crate) struct IssueArgs {
    /// Identity to issue the certificate for: a name, or `spiffe://TRUST-DOMAIN/PATH` in the trust
    /// domain of the CA.
    #[arg(long, value_name = "IDENTITY", required_unless_present = "replica")]
    identity: Option<IdentityArg>,

    /// Issue the certificate of a Writer replica with this DNS name or IP address. Repeat the flag
    /// for every name and address that clients and other replicas use for it.
    #[arg(long, value_name = "HOST", conflicts_with = "identity")]
    replica: Vec<String>,

    /// Output directory. An existing certificate for the same identity is renewed.
    #[arg(long, value_name = "DIR")]
    out_dir: PathBuf,

    /// Validity period in days.
    #[arg(long, value_name = "DAYS", default_value_t = DEFAULT_VALIDITY_DAYS,
        value_parser = clap::value_parser!(u32).range(1..=VALIDITY_DAYS_MAX))]
    days: u32,

    /// Directory of `pyramid certificate init`, or the data directory of `pyramid dev`, which does
    /// not have to be running.
    #[arg(long, default_value = DATA_DIR, value_name = "DIR")]
    ca_dir: PathBuf,
}

pub(crate) async fn run(command: Command, output: &mut Output) -> anyhow::Result<()> {
    match command {
        Command::Issue(args) => issue(args, output),
        Command::Init(InitArgs { ca_dir }) => init(&ca_dir, output).await,
    }
}

/// Creates the files that are missing, and renews the certificates that are due.
async fn init(ca_dir: &Path, output: &mut Output) -> anyhow::Result<()> {
    let dir = DevDir::open(ca_dir).await?;
    let certificates = DevCertificates::open(&dir.path, &[], Arc::new(SystemClock))?;
    let tls = certificates::tls(&dir.path);
    let trust_domain = certificates.trust_domain();
    let text = format!(
        "the CA of trust domain {trust_domain} and the client certificates are in {}, and the key \
         file is {}",
        tls.display(),
        dir.kek_file.display()
    );
    let json = json!({ "trust_domain": trust_domain, "tls": tls, "kek_file": dir.kek_file });
    output.print(&text, &json)
}

/// Issues the certificate. Fails if the CA is missing or if the identity is outside its trust
/// domain.
fn issue(args: IssueArgs, output: &mut Output) -> anyhow::Result<()> {
    let IssueArgs {
        identity,
        replica: hosts,
        out_dir: out,
        days: lifetime_days,
        ca_dir,
    } = args;
    let authority = certificates::load_ca(&ca_dir)?;
    let identity = match identity {
        Some(identity) => identity.resolve(Some(authority.trust_domain()))?,
        None => certificates::writer(authority.trust_domain())?,
    };
    ensure_tls_directory(&out)?;
    ensure_same_identity(&out, &identity)?;
    ensure_no_foreign_links(&out)?;
    let mut dns_names = Vec::new();
    let mut ip_addresses = Vec::new();
    for name in hosts {
        match name.parse::<IpAddr>() {
            Ok(address) => ip_addresses.push(address),
            Err(_) => dns_names.push(name),
        }
    }
    let is_server = !dns_names.is_empty() || !ip_addresses.is_empty();
    let request = Request {
        identity: identity.clone(),
        usage: if is_server {
            LeafUsage::ServerAndClient
        } else {
            LeafUsage::Client
        },
        dns_names,
        ip_addresses,
        lifetime: days(lifetime_days),
    };
    let not_after_ms = certificates::issue(&authority, &out, &request, &SystemClock)?;
    let text = format!(
        "issued a certificate for {identity} in {}, valid until {}",
        out.display(),
        format_time(not_after_ms)
    );
    let json = json!({
        "identity": identity.as_str(),
        "directory": out.display().to_string(),
        "expiry_time_ms": not_after_ms,
    });
    output.print(&text, &json)
}

/// Refuses to overwrite the certificate of another identity, including those of `pyramid dev`.
fn ensure_same_identity(out: &Path, identity: &SpiffeId) -> anyhow::Result<()> {
    // A directory that cannot be loaded may be overwritten.
    if let Ok(tls) = Tls::open(out, Arc::new(SystemClock))
        && tls.identity() != identity
    {
        bail!(
            "--out-dir {} already contains a certificate for {}; choose a new directory for {identity}",
            out.display(),
            tls.identity()
        );
    }
    Ok(())
}

/// Refuses to replace a symbolic link to another location, which would keep the old certificate.
/// The three files change together, so they cannot be written through their links.
fn ensure_no_foreign_links(out: &Path) -> anyhow::Result<()> {
    for name in ["tls.key", "tls.crt", "ca.crt"] {
        let path = out.join(name);
        if let Ok(target) = fs::read_link(&path)
            && target != Path::new("..data").join(name)
        {
            bail!(
                "{} is a link to {}, which would not be updated; link the whole directory instead, \
                 or remove the link",
                path.display(),
                target.display()
            );
        }
    }
    Ok(())
}

/// Refuses to write into a directory that contains unrelated files.
fn ensure_tls_directory(out: &PathBuf) -> anyhow::Result<()> {
    if !out.exists() || out.join("tls.crt").exists() {
        return Ok(());
    }
    let at = || format!("--out-dir {}", out.display());
    let mut entries = fs::read_dir(out).with_context(at)?;
    if entries.any(|entry| !entry.is_ok_and(|it| it.file_name() == git_ignore::FILE_NAME)) {
        bail!(
            "{} is not empty and has no tls.crt; choose a new directory",
            at()
        );
    }
    Ok(())
}
