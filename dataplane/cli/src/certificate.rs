//! `pyramid certificate issue`: issues a certificate from the CA of a `pyramid dev` instance.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::Subcommand;
use pyramid_protocol::{SpiffeId, SystemClock};
use pyramid_tls::Tls;
use pyramid_tls::authority::{LeafUsage, Request};
use serde_json::json;

use crate::dev_dir::DATA_DIR;
use crate::dev_dir::certificates::{self, IdentityArg, days};
use crate::output::{Output, format_time};

/// The default certificate lifetime.
const DAYS: u32 = 90;
/// The maximum certificate lifetime, ten years.
const DAYS_MAX: i64 = 3652;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Issue a key and a certificate for an additional identity.
    Issue(IssueArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid certificate issue --identity reports --out reports
  pyramid stream grant orders --read reports
  pyramid stream read orders --tls reports

The output directory contains tls.key, tls.crt and ca.crt, and can be passed to --tls. The
private key is not stored anywhere else. A certificate alone grants no permissions; use `pyramid
stream grant` to add them.")]
pub(crate) struct IssueArgs {
    /// Identity to issue the certificate for: a name, or `spiffe://TRUST-DOMAIN/PATH` in the trust
    /// domain of the data directory.
    #[arg(long, value_name = "IDENTITY")]
    identity: IdentityArg,

    /// Output directory. An existing certificate for the same identity is renewed.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,

    /// Validity period in days.
    #[arg(long, value_name = "DAYS", default_value_t = DAYS,
        value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
    days: u32,

    /// DNS name or IP address to include in a server certificate. Can be repeated.
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,

    /// Data directory that contains the CA. `pyramid dev` does not have to be running.
    #[arg(long, env = "PYRAMID_DATA_DIR", default_value = DATA_DIR, value_name = "DIR")]
    data_dir: PathBuf,
}

/// Issues the certificate. Fails if the CA is missing or if the identity is outside its trust
/// domain.
pub(crate) fn run(command: Command, output: &mut Output) -> anyhow::Result<()> {
    let Command::Issue(args) = command;
    let IssueArgs { identity, out, days: life_days, host, data_dir } = args;
    let authority = certificates::load_ca(&data_dir)?;
    let identity = identity.resolve(Some(authority.trust_domain()))?;
    ensure_tls_directory(&out)?;
    ensure_same_identity(&out, &identity)?;
    let (mut dns_names, mut ip_addresses) = (Vec::new(), Vec::new());
    for name in host {
        match name.parse::<IpAddr>() {
            Ok(address) => ip_addresses.push(address),
            Err(_) => dns_names.push(name),
        }
    }
    let is_server = !dns_names.is_empty() || !ip_addresses.is_empty();
    let request = Request {
        identity: identity.clone(),
        usage: if is_server { LeafUsage::ServerAndClient } else { LeafUsage::Client },
        dns_names,
        ip_addresses,
        life: days(life_days),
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
        "not_after_ms": not_after_ms,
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
            "--out {} already contains a certificate for {}; choose a new directory for {identity}",
            out.display(),
            tls.identity()
        );
    }
    Ok(())
}

/// Refuses to write into a directory that contains unrelated files.
fn ensure_tls_directory(out: &PathBuf) -> anyhow::Result<()> {
    if !out.exists() || out.join("tls.crt").exists() {
        return Ok(());
    }
    let at = || format!("--out {}", out.display());
    if fs::read_dir(out).with_context(at)?.next().is_some() {
        bail!("{} is not empty and has no tls.crt; choose a new directory", at());
    }
    Ok(())
}
