//! Implements `pyramid stream permissions`, `grant` and `revoke`.
//!
//! Permissions are part of a stream's configuration. An update reads the configuration, modifies it
//! and writes it back with the next generation, and retries if another client changed it first.

use anyhow::{Context, bail};
use pyramid_protocol::pb::v1::{self as pb, Reason};
use pyramid_protocol::{Grantee, SpiffeId, StreamName};
use serde_json::json;

use crate::admin::{AdminConnection, add_identities, update_request};
use crate::backend::BackendArgs;
use crate::certificates::IdentityArg;
use crate::connection::explain_missing;
use crate::output::{Output, print_notice};

/// The maximum number of attempts when updates conflict.
const ATTEMPTS_MAX: usize = 16;

/// The flags that list identities by permission.
#[derive(Clone, Debug, Default, clap::Args)]
#[group(skip)]
pub(super) struct PermissionArgs {
    /// Identity with permission to append. Can be repeated.
    #[arg(long, value_name = "IDENTITY")]
    append: Vec<IdentityArg>,

    /// Identity with permission to read. Can be repeated.
    #[arg(long, value_name = "IDENTITY")]
    read: Vec<IdentityArg>,

    /// Identity with permission to seal, trim, and change producers and cursors. Can be repeated.
    #[arg(long, value_name = "IDENTITY")]
    manage: Vec<IdentityArg>,

    /// Identity with permission to erase records, which cannot be undone. Can be repeated.
    #[arg(long, value_name = "IDENTITY")]
    erase: Vec<IdentityArg>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream grant orders --read reports
  pyramid stream grant orders --append spiffe://example.org/ns/shop/sa/web \\
                              --append spiffe://example.org/ns/shop/sa/till

An identity is the SPIFFE ID in a client certificate: spiffe://TRUST-DOMAIN/PATH. With `pyramid
dev`, you can use the short name from `pyramid certificate issue` instead. A grant takes effect
on the next request, without reconnecting.

An identity that ends in `/ns/NAMESPACE/sa/*` stands for all service accounts of that namespace.")]
pub(super) struct GrantArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    #[command(flatten)]
    permissions: PermissionArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream revoke orders --read reports
  pyramid stream revoke orders --append reports --read reports --manage reports

Appends and reads that are in progress are terminated within a minute. A reader can still decrypt
the chunks whose keys it has already received.")]
pub(super) struct RevokeArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,

    #[command(flatten)]
    permissions: PermissionArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream permissions orders
  pyramid stream permissions orders --output json | jq -r '.readers[]'")]
pub(super) struct PermissionsArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    name: StreamName,
}

impl PermissionArgs {
    /// Resolves the arguments to full SPIFFE IDs or wildcards.
    pub(super) fn resolve(&self, admin: &AdminConnection) -> anyhow::Result<pb::StreamPermissions> {
        let resolve_all = |names: &[IdentityArg]| -> anyhow::Result<Vec<String>> {
            let ids = names.iter().map(|name| match name.wildcard() {
                Some(wildcard) => Ok(wildcard.to_owned()),
                None => Ok(admin.resolve_identity(name)?.as_str().to_owned()),
            });
            ids.collect()
        };
        Ok(pb::StreamPermissions {
            appenders: resolve_all(&self.append)?,
            readers: resolve_all(&self.read)?,
            managers: resolve_all(&self.manage)?,
            erasers: resolve_all(&self.erase)?,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        [&self.append, &self.read, &self.manage, &self.erase]
            .iter()
            .all(|it| it.is_empty())
    }

    fn check(&self) -> anyhow::Result<()> {
        if self.is_empty() {
            bail!("specify at least one identity with --append, --read, --manage or --erase");
        }
        Ok(())
    }
}

/// Adds identities to a permission list, or removes them from it.
type PermissionChange = fn(&mut Vec<String>, &[String]);

fn remove(list: &mut Vec<String>, revoked: &[String]) {
    list.retain(|identity| !revoked.contains(identity));
}

pub(super) async fn grant(
    args: GrantArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let GrantArgs { name, permissions } = args;
    change_permissions(&name, &permissions, add_identities, backend, output).await
}

pub(super) async fn revoke(
    args: RevokeArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let RevokeArgs { name, permissions } = args;
    change_permissions(&name, &permissions, remove, backend, output).await
}

pub(super) async fn show(
    args: PermissionsArgs,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let PermissionsArgs { name } = args;
    let mut admin = backend.admin().await?;
    let config = get_config(&mut admin, &name).await?;
    print_permissions(&name, &config.permissions.unwrap_or_default(), output)
}

async fn change_permissions(
    name: &StreamName,
    listed: &PermissionArgs,
    change: PermissionChange,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    listed.check()?;
    let mut admin = backend.admin().await?;
    let listed = listed.resolve(&admin)?;
    let mut before = pb::StreamPermissions::default();
    let (_, after) = update_stream(&mut admin, name, |_, permissions| {
        before.clone_from(permissions);
        change(&mut permissions.appenders, &listed.appenders);
        change(&mut permissions.readers, &listed.readers);
        change(&mut permissions.managers, &listed.managers);
        change(&mut permissions.erasers, &listed.erasers);
    })
    .await?;
    print_permissions(name, &after, output)?;
    check_revoked(
        "append",
        &before.appenders,
        &after.appenders,
        &listed.appenders,
    )?;
    check_revoked("read", &before.readers, &after.readers, &listed.readers)?;
    check_revoked(
        "manage",
        &before.managers,
        &after.managers,
        &listed.managers,
    )?;
    check_revoked("erase", &before.erasers, &after.erasers, &listed.erasers)
}

/// Fails if one of the `changed` identities is not in `after`, but a wildcard still covers it.
/// One that had no grant gets only a warning, so that a script can repeat a revocation.
fn check_revoked(
    permission: &str,
    before: &[String],
    after: &[String],
    changed: &[String],
) -> anyhow::Result<()> {
    for revoked in changed.iter().filter(|it| !after.contains(it)) {
        if let Ok(identity) = revoked.parse::<SpiffeId>()
            && let Some(wildcard) = after.iter().find(|it| Grantee::covers(it, &identity))
        {
            bail!(
                "{identity} can still {permission}, because of a wildcard; grant the permission to \
                 the identities that need it, and then revoke `--{permission} '{wildcard}'`"
            );
        }
        if !before.contains(revoked) {
            print_notice(&format!(
                "warning: {revoked} had no {permission} permission to revoke; check the name"
            ));
        }
    }
    Ok(())
}

/// Updates a stream's configuration with compare-and-swap, and returns the new values.
pub(super) async fn update_stream(
    admin: &mut AdminConnection,
    name: &StreamName,
    mut change: impl FnMut(&mut pb::StreamSettings, &mut pb::StreamPermissions),
) -> anyhow::Result<(pb::StreamSettings, pb::StreamPermissions)> {
    for _ in 0..ATTEMPTS_MAX {
        let pb::GetStreamConfigResponse {
            stream,
            object,
            permissions,
        } = get_config(admin, name).await?;
        let stream = stream.context("the Writer returned no stream configuration")?;
        let object = object.context("the Writer returned no object reference for the stream")?;
        let before = (
            stream.settings.unwrap_or_default(),
            permissions.unwrap_or_default(),
        );
        let mut after = before.clone();
        change(&mut after.0, &mut after.1);
        if after == before {
            return Ok(after);
        }
        let put = update_request(name, Some(after.0), object, after.1.clone());
        match admin.put_stream(put).await? {
            Ok(_) => return Ok(after),
            Err(refusal) if refusal.reason() == Reason::AlreadyExists => {}
            Err(refusal) => bail!("update stream {name}: {}", refusal.message),
        }
    }
    bail!("update of stream {name} keeps conflicting with other updates; try again")
}

async fn get_config(
    admin: &mut AdminConnection,
    name: &StreamName,
) -> anyhow::Result<pb::GetStreamConfigResponse> {
    admin
        .stream_config(name)
        .await?
        .ok_or_else(|| explain_missing(name))
}

fn print_permissions(
    name: &StreamName,
    permissions: &pb::StreamPermissions,
    output: &mut Output,
) -> anyhow::Result<()> {
    let pb::StreamPermissions {
        appenders,
        readers,
        managers,
        erasers,
    } = permissions;
    let mut lines = vec![format!("stream {name}")];
    for (permission, list) in [
        ("append", appenders),
        ("read", readers),
        ("manage", managers),
        ("erase", erasers),
    ] {
        let first = list.first().map_or("<none>", String::as_str);
        lines.push(format!("  {permission:<8}{first}"));
        lines.extend(
            list.iter()
                .skip(1)
                .map(|identity| format!("{:10}{identity}", "")),
        );
    }
    let json = json!({
        "stream": name.as_str(),
        "appenders": appenders,
        "readers": readers,
        "managers": managers,
        "erasers": erasers,
    });
    output.print_all(lines, [json])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::grant_ordinary;

    fn ids(names: &[&str]) -> Vec<String> {
        names
            .iter()
            .map(|name| format!("spiffe://td/{name}"))
            .collect()
    }

    #[test]
    fn add_deduplicates_and_remove_ignores_unknown() {
        let mut list = ids(&["a"]);
        add_identities(&mut list, &ids(&["b", "a", "b"]));
        assert_eq!(list, ids(&["a", "b"]));
        remove(&mut list, &ids(&["a", "c"]));
        assert_eq!(list, ids(&["b"]));
    }

    #[test]
    fn ordinary_permissions_are_added_once_without_erase() {
        let mut permissions = pb::StreamPermissions {
            readers: ids(&["a"]),
            ..pb::StreamPermissions::default()
        };
        grant_ordinary(&mut permissions, &"spiffe://td/a".parse().unwrap());
        let appenders = ids(&["a"]);
        let readers = ids(&["a"]);
        let managers = ids(&["a"]);
        assert_eq!(
            permissions,
            pb::StreamPermissions {
                appenders,
                readers,
                managers,
                erasers: Vec::new(),
            }
        );
    }

    #[test]
    fn update_request_expects_the_current_generation() {
        let object = |generation| pb::ObjectRef {
            uid: "u".to_owned(),
            generation,
            ..Default::default()
        };
        let put = update_request(
            &"a".parse().unwrap(),
            None,
            object(4),
            pb::StreamPermissions::default(),
        );
        assert_eq!(
            (put.object, put.expected),
            (Some(object(5)), Some(object(4)))
        );
    }
}
