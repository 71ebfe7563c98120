//! A standalone API server with its etcd, on loopback. It stores objects, but no controller,
//! scheduler or kubelet acts on them.
//!
//! Both processes run under a small shell that waits for its standard input to close. The shell has
//! its own session and does not receive Ctrl-C. The processes and their directory are therefore
//! removed however the parent exits, and all tests of a binary can share one server.

use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{KeyPair, SigningKey as _};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;

use crate::cluster::certificates::ClusterCa;
use crate::cluster::control_plane::{
    ACCOUNT_ISSUER, EtcdPorts, api_server_flags, etcd_args, flags,
};
use crate::cluster::tools::api_server_programs;
use crate::cluster::unit::{ProcessIdentity, shell_quote};
use crate::process::{DEADLINE, free_port, log_tail, wait_until};

/// The Service address range. Nothing is reachable at these addresses.
const SERVICE_CIDR: &str = "10.96.0.0/16";

/// The length in bytes of each of the two integers in an ECDSA signature.
const SIGNATURE_INTEGER_LEN: usize = 32;

/// An API server that runs until it is dropped or this process exits.
#[derive(Debug)]
pub struct ApiServer {
    dir: PathBuf,
    address: SocketAddr,
    /// The key that signs service account tokens.
    account_key: KeyPair,
    /// Closing this pipe makes the shell clean up.
    _input: ChildStdin,
}

impl ApiServer {
    /// Returns the server that all tests of this binary share. It is listening but may still be
    /// initializing, so callers should poll `/readyz` first.
    ///
    /// # Errors
    /// Fails if a binary is missing or exits during startup. The error includes the logs.
    pub async fn shared() -> anyhow::Result<&'static Self> {
        static SHARED_SERVER: OnceCell<ApiServer> = OnceCell::const_new();
        SHARED_SERVER.get_or_try_init(|| Self::start(&[])).await
    }

    /// Starts a separate server with additional flags.
    ///
    /// # Errors
    /// Fails like [`Self::shared`].
    pub async fn start(extra_flags: &[String]) -> anyhow::Result<Self> {
        let programs = api_server_programs()?;
        let dir = tempfile::Builder::new()
            .prefix("pyramid-api-")
            .tempdir()?
            .keep();
        let pki = dir.join("pki");
        let ca = ClusterCa::new(&pki)?;
        ca.issue(
            "apiserver",
            "kube-apiserver",
            "",
            &[],
            &[Ipv4Addr::LOCALHOST.into()],
        )?;
        ca.issue("admin", "admin", "system:masters", &[], &[])?;
        let account_key = ca.create_account_key()?;
        let address = (Ipv4Addr::LOCALHOST, free_port()?).into();
        ca.kubeconfig(&dir.join("kubeconfig"), "admin", address)?;
        let mut shell = Command::new("setsid")
            .args([
                "sh",
                "-c",
                &script(&dir, &programs, address.port(), extra_flags)?,
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("start setsid")?;
        let input = shell.stdin.take().context("standard input is not piped")?;
        let output = shell
            .stdout
            .take()
            .context("standard output is not piped")?;
        let server = Self {
            dir,
            address,
            account_key,
            _input: input,
        };
        server.wait_until_listening(output).await?;
        Ok(server)
    }

    /// Waits until the server listens. The shell prints both process ids on its first line.
    async fn wait_until_listening(&self, output: ChildStdout) -> anyhow::Result<()> {
        let mut ids = String::new();
        BufReader::new(output).read_line(&mut ids)?;
        let processes = ids
            .split_whitespace()
            .map(|id| Ok(ProcessIdentity::from_pid(id.parse()?)));
        let processes: Vec<Option<ProcessIdentity>> = processes.collect::<anyhow::Result<_>>()?;
        ensure!(
            processes.len() == 2,
            "expected two process ids from the shell, got {ids:?}"
        );
        let listening = wait_until("the API server listens", DEADLINE, async || {
            let run = processes
                .iter()
                .all(|process| process.is_some_and(ProcessIdentity::is_running));
            ensure!(run, "the API server or etcd has exited");
            Ok(TcpStream::connect(self.address).await.is_ok())
        });
        let listening = listening.await;
        listening.with_context(|| format!("{}{}", self.log_tail("etcd"), self.log_tail("api")))
    }

    /// Returns the path of the administrator's kubeconfig.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.join("kubeconfig")
    }

    /// Signs a token with these claims and the server's issuer. Tests use this to forge tokens that
    /// the server would never issue.
    pub fn sign_token(&self, claims: &Value) -> anyhow::Result<String> {
        let mut claims = claims
            .as_object()
            .context("claims are not a JSON object")?
            .clone();
        claims.insert("iss".to_owned(), ACCOUNT_ISSUER.into());
        let header = json!({"alg": "ES256", "typ": "JWT"});
        let encoded = |value: String| URL_SAFE_NO_PAD.encode(value);
        let signed = format!(
            "{}.{}",
            encoded(header.to_string()),
            encoded(Value::Object(claims).to_string())
        );
        let signature = signature_integers(&self.account_key.sign(signed.as_bytes())?)?;
        Ok(format!(
            "{signed}.{}",
            URL_SAFE_NO_PAD.encode(signature.concat())
        ))
    }

    /// Returns the end of the named process's log.
    fn log_tail(&self, name: &str) -> String {
        format!(
            "--- {name}\n{}",
            log_tail(&self.dir.join(format!("{name}.log")))
        )
    }
}

/// Builds the script that starts both processes, prints their ids and kills them on end of input.
fn script(
    dir: &Path,
    programs: &[PathBuf; 2],
    port: u16,
    extra_flags: &[String],
) -> anyhow::Result<String> {
    let ports = EtcdPorts {
        client: free_port()?,
        peer: free_port()?,
    };
    let mut api = api_server_flags(&dir.join("pki"), ports, port);
    api.extend(flags(&[
        ("bind-address", Ipv4Addr::LOCALHOST.to_string()),
        ("service-cluster-ip-range", SERVICE_CIDR.into()),
        // The default reconciler would publish a loopback endpoint, which is not allowed.
        ("endpoint-reconciler-type", "none".into()),
        ("authorization-mode", "RBAC".into()),
    ]));
    api.extend_from_slice(extra_flags);
    let mut script = String::new();
    let all = [("etcd", etcd_args(&dir.join("etcd"), ports)), ("api", api)];
    for ((name, arguments), program) in all.into_iter().zip(programs) {
        let log = shell_quote(&dir.join(format!("{name}.log")).display().to_string());
        script += &shell_quote(&program.display().to_string());
        for argument in &arguments {
            script.push(' ');
            script.push_str(&shell_quote(argument));
        }
        script += &format!(" >{log} 2>&1 </dev/null &\n{name}=$!\n");
    }
    let dir = shell_quote(&dir.display().to_string());
    script += &format!(
        "echo $etcd $api\nexec >/dev/null\nread -r _\nkill -9 $etcd $api\nwait\nrm -rf {dir}\n"
    );
    Ok(script)
}

/// Converts a DER-encoded ECDSA signature into the two fixed-length integers that a JWT uses.
fn signature_integers(der: &[u8]) -> anyhow::Result<[[u8; SIGNATURE_INTEGER_LEN]; 2]> {
    let [0x30, _len, numbers @ ..] = der else {
        bail!("signature is not a DER sequence")
    };
    let (first, rest) = parse_der_integer(numbers)?;
    let (second, rest) = parse_der_integer(rest)?;
    ensure!(rest.is_empty(), "signature has trailing bytes");
    Ok([first, second])
}

fn parse_der_integer(der: &[u8]) -> anyhow::Result<([u8; SIGNATURE_INTEGER_LEN], &[u8])> {
    let [0x02, len, rest @ ..] = der else {
        bail!("expected a DER integer")
    };
    let (digits, rest) = rest
        .split_at_checked(usize::from(*len))
        .context("truncated DER integer")?;
    // DER may add a sign byte, and it omits leading zeros.
    let zeros = digits.iter().take_while(|digit| **digit == 0).count();
    let digits = digits.get(zeros..).unwrap_or_default();
    let mut padded = [0; SIGNATURE_INTEGER_LEN];
    let place = SIGNATURE_INTEGER_LEN
        .checked_sub(digits.len())
        .and_then(|start| padded.get_mut(start..));
    place
        .context("integer is longer than 32 bytes")?
        .copy_from_slice(digits);
    Ok((padded, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn der_signature_is_converted_to_padded_integers() {
        let padded = |end: &[u8]| {
            let mut number = [0; SIGNATURE_INTEGER_LEN];
            number[SIGNATURE_INTEGER_LEN - end.len()..].copy_from_slice(end);
            number
        };
        let der = [0x30, 7, 0x02, 2, 0, 0x80, 0x02, 1, 5];
        assert_eq!(
            signature_integers(&der).unwrap(),
            [padded(&[0x80]), padded(&[5])]
        );
        for cut in 0..der.len() {
            assert!(signature_integers(&der[..cut]).is_err(), "{cut}");
        }
        let long = [&[0x30, 39, 0x02, 33][..], &[1; 33], &[0x02, 1, 5]].concat();
        assert!(signature_integers(&long).is_err());
    }
}
