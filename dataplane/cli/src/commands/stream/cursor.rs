//! Implements `pyramid stream cursor list`, `set`, `remove` and `allow-new`.

use std::collections::HashMap;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use pyramid_client::Client;
use pyramid_protocol::StreamName;
use pyramid_protocol::cursor::{validate_name, validate_value, without_shard};
use pyramid_protocol::outbox::{PAUSE_CURSOR, is_outbox_cursor, is_watermark};
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::pb::v1::change_cursors_request::Change;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::admin::AdminConnection;
use crate::backend::{Backend, BackendArgs};
use crate::certificates::IdentityArg;
use crate::connection::{AccessMethod, WriterTarget, explain, explain_missing, get_stream};
use crate::files::InputFile;
use crate::output::{Output, confirm, format_table, format_time, pluralize, print_notice};
use crate::recovery_report::LOST_CURSORS_ADVICE;

#[derive(Debug, Subcommand)]
#[command(after_help = "\
A cursor is a named value that a stream stores together with the records of an append, such as the
position of a relay in its input. `pyramid stream append --cursor` moves one.

Outside Kubernetes, a change needs the operator's certificate. On Kubernetes, it needs a service
account in the Stream's `managers`, which is empty by default. An appender may change the cursors of
its namespace's outboxes, whose names start with `outbox-`.")]
pub(super) enum Command {
    /// List the cursors of a stream.
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Create a cursor, or change its value or its owner.
    Set(SetArgs),
    /// Remove a cursor and those of its shards, so that its producer starts again.
    #[command(visible_alias = "rm")]
    Remove(RemoveArgs),
    /// Let a stream that has lost its cursors create new ones.
    AllowNew(AllowArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream cursor list orders
  pyramid stream cursor list orders --output json | jq .value")]
pub(super) struct ListArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    stream: StreamName,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream cursor set orders import 1200  # Create a cursor
  pyramid stream cursor set orders import 900 --yes  # Have its producer append again from 900
  pyramid stream cursor set orders import --owner spiffe://example.org/ns/shop/sa/import
  pyramid stream cursor list orders --output json > cursors.jsonl
  pyramid stream cursor set orders --file cursors.jsonl  # Set many, after editing the file

The producer continues from the new value, so it repeats or leaves out the input in between. Stop it
first. Replacing a value needs a confirmation. A cursor without an owner belongs to the next
identity that moves it.")]
pub(super) struct SetArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    stream: StreamName,

    /// The name of the cursor.
    #[arg(value_name = "NAME", required_unless_present = "file")]
    name: Option<String>,

    /// The value. Default: the stored one.
    #[arg(value_name = "VALUE", required_unless_present_any = ["owner", "file"])]
    value: Option<String>,

    /// The only identity that may use the cursor, or '' for none. Default: the stored owner.
    #[arg(long, value_name = "SPIFFE_ID")]
    owner: Option<String>,

    /// Set every cursor in this file, which has the format of `pyramid stream cursor ls --output
    /// json`. `-` is standard input. After a failure, repeat the command.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "value"])]
    file: Option<InputFile>,

    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream cursor remove orders import

The records stay. A producer that still runs finds no cursor, and appends all of its input again.
The cursors of shards, such as NAME#5/32, are removed with NAME.")]
pub(super) struct RemoveArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    stream: StreamName,

    /// The name of the cursor.
    #[arg(value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    name: String,

    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pyramid stream cursor allow-new orders

After a rebuild from chunks, a stream has no cursors and creates none, because its
producers would append all of their input again. First restore each cursor that was in use with
`pyramid stream cursor set`.")]
pub(super) struct AllowArgs {
    /// The name of the stream.
    #[arg(value_name = "STREAM")]
    stream: StreamName,

    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(
    command: Command,
    backend: BackendArgs,
    output: &mut Output,
) -> anyhow::Result<()> {
    let backend = backend.resolve()?;
    match command {
        Command::List(args) => list(args, backend, output).await,
        Command::Set(args) => set(args, backend, output).await,
        Command::Remove(args) => remove(args, backend, output).await,
        Command::AllowNew(args) => allow_new(args, backend, output).await,
    }
}

async fn list(args: ListArgs, backend: Backend, output: &mut Output) -> anyhow::Result<()> {
    let mut stream = match backend {
        // A reader has no access to the Admin service, and an administrator may have no permission.
        Backend::Writer(target) => match CursorClient::writer(&target, args.stream.clone()).await {
            Ok(stream) => stream,
            Err(error) => CursorClient::admin(&target, args.stream)
                .await
                .map_err(|_| error)?,
        },
        cluster @ Backend::Cluster(_) => CursorClient::open(cluster, args.stream).await?,
    };
    let cursors = stream.list().await?;
    if stream.has_lost_cursors {
        print_notice(&format!(
            "{} has lost its cursors, so {LOST_CURSORS_ADVICE}",
            stream.name
        ));
    }
    let row = |cursor: &pb::Cursor| {
        let owner = if cursor.owner.is_empty() {
            "-"
        } else {
            cursor.owner.as_str()
        };
        vec![
            cursor.name.clone(),
            cursor.value.clone(),
            owner.into(),
            format_time(cursor.time_ms),
        ]
    };
    let rows: Vec<Vec<String>> = cursors.iter().map(row).collect();
    let table = format_table(3, &["NAME", "VALUE", "OWNER", "CHANGED"], &rows);
    output.print_all(table, cursors.iter().map(to_json))
}

pub(crate) fn to_json(cursor: &pb::Cursor) -> Value {
    let pb::Cursor {
        name,
        value,
        owner,
        time_ms,
    } = cursor;
    json!({ "name": name, "value": value, "owner": owner, "time_ms": time_ms })
}

async fn set(args: SetArgs, backend: Backend, output: &mut Output) -> anyhow::Result<()> {
    let SetArgs {
        stream,
        name,
        value,
        owner,
        file,
        yes,
    } = args;
    let changes = match file {
        Some(file) => file.parse_text(|text| parse_cursors(&text))?,
        None => vec![pb::SetCursor {
            name: name.unwrap_or_default(),
            value,
            owner: None,
        }],
    };
    let mut stream = CursorClient::open(backend, stream).await?;
    let owner = owner.map(|owner| stream.resolve_owner(owner)).transpose()?;
    let stored = stream.list().await?;
    let replaced = check_changes(&stored, &changes)?;
    if let Some(first) = replaced.first().filter(|_| !yes) {
        let more = if replaced.len() > 1 {
            ", and more values"
        } else {
            ""
        };
        confirm(&format!(
            "Change {first}{more}? Its producer repeats or leaves out input."
        ))
        .await?;
    }
    let mut changed = 0;
    for change in changes {
        let action = format!("set cursor {} of {}", change.name, stream.name);
        let change = pb::SetCursor {
            owner: owner.clone().or(change.owner),
            ..change
        };
        stream.change(Change::Set(change)).await.context(action)?;
        changed += 1;
    }
    let text = format!("set {} of {}", pluralize(changed, "cursor"), stream.name);
    output.print(
        &text,
        &json!({ "stream": stream.name.as_str(), "changed_cursor_count": changed }),
    )
}

/// Sets the cursors of an export. A cursor with another value may have been moved by its producer
/// since an earlier import, so it is replaced only on request.
pub(super) async fn import(
    target: &WriterTarget,
    name: StreamName,
    cursors: &[pb::SetCursor],
    may_replace: bool,
) -> anyhow::Result<()> {
    if cursors.is_empty() {
        return Ok(());
    }
    let (mut stream, stored) = open_for_import(target, name, cursors, may_replace).await?;
    // Setting an equal value could undo a move that its producer makes at the same time.
    let is_stored = |new: &pb::SetCursor| {
        stored
            .iter()
            .any(|it| it.name == new.name && Some(&it.value) == new.value.as_ref())
    };
    for cursor in cursors.iter().filter(|it| !is_stored(it)) {
        stream.change(Change::Set(cursor.clone())).await?;
    }
    Ok(())
}

/// Fails if [`import`] would have no access to the cursors, or would refuse to replace one.
pub(super) async fn check_import(
    target: &WriterTarget,
    name: StreamName,
    cursors: &[pb::SetCursor],
    may_replace: bool,
) -> anyhow::Result<()> {
    if !cursors.is_empty() {
        open_for_import(target, name, cursors, may_replace).await?;
    }
    Ok(())
}

/// Returns a client and the cursors that it has listed, unless they conflict with `cursors`.
async fn open_for_import(
    target: &WriterTarget,
    name: StreamName,
    cursors: &[pb::SetCursor],
    may_replace: bool,
) -> anyhow::Result<(CursorClient, Vec<pb::Cursor>)> {
    let mut stream = match target.access() {
        AccessMethod::Direct => CursorClient::admin(target, name).await?,
        AccessMethod::Pusher => bail!(
            "a pusher cannot set cursors; run the command outside the Pod, with its --service-account"
        ),
        AccessMethod::ServiceAccount => CursorClient::writer(target, name).await?,
    };
    let stored = stream.list().await?;
    if let Some(first) = check_changes(&stored, cursors)?.first() {
        ensure!(
            may_replace,
            "the export would change {first}; if the export is newer, pass --replace-cursors"
        );
    }
    Ok((stream, stored))
}

/// Checks the changes before any is made, and describes those that replace a value.
fn check_changes(stored: &[pb::Cursor], changes: &[pb::SetCursor]) -> anyhow::Result<Vec<String>> {
    let stored: HashMap<_, _> = stored.iter().map(|it| (&it.name, &it.value)).collect();
    let mut replaced = Vec::new();
    for pb::SetCursor { name, value, .. } in changes {
        validate_name(name)
            .and_then(|()| value.as_deref().map_or(Ok(()), validate_value))
            .map_err(|refusal| anyhow!("{}; nothing was changed", refusal.message))?;
        let old = stored.get(name).copied();
        ensure!(
            old.is_some() || value.is_some(),
            "cursor {name:?} is new, so it needs a value"
        );
        if let Some((old, new)) = old.zip(value.as_ref()).filter(|(old, new)| old != new) {
            replaced.push(format!("{name} from {old} to {new}"));
        }
    }
    Ok(replaced)
}

/// Reads the output of [`to_json`].
fn parse_cursors(text: &str) -> anyhow::Result<Vec<pb::SetCursor>> {
    #[derive(Deserialize)]
    struct CursorLine {
        name: String,
        value: String,
        owner: Option<String>,
    }
    let mut changes = Vec::new();
    for line in serde_json::Deserializer::from_str(text).into_iter::<CursorLine>() {
        let CursorLine { name, value, owner } =
            line.context("expected the output of `pyramid stream cursor ls --output json`")?;
        changes.push(pb::SetCursor {
            name,
            value: Some(value),
            owner,
        });
    }
    // A filter that matched nothing would let the producers start again.
    ensure!(!changes.is_empty(), "it has no cursors");
    Ok(changes)
}

async fn remove(args: RemoveArgs, backend: Backend, output: &mut Output) -> anyhow::Result<()> {
    let RemoveArgs { stream, name, yes } = args;
    let mut stream = CursorClient::open(backend, stream).await?;
    let stored = stream.list().await?;
    ensure!(
        stored
            .iter()
            .any(|it| it.name == name || without_shard(&it.name) == name),
        "{} has no cursor {name:?}; nothing was removed",
        stream.name
    );
    if !yes {
        let effect = if name == PAUSE_CURSOR {
            "its outboxes send again"
        } else if is_watermark(&name) {
            "a replay of its subscription publishes the same rows again"
        } else if is_outbox_cursor(&name) {
            "its outbox stops if that database still exists"
        } else if without_shard(&name) == name {
            "its producer appends everything again"
        } else {
            "its relay halts until you set it again"
        };
        confirm(&format!(
            "Remove cursor {name} of {}, so that {effect}?",
            stream.name
        ))
        .await?;
    }
    let old = stored.iter().find(|it| it.name == name);
    let old = old.map(|it| format!("; its value was {:?}", it.value));
    let removed = stream.change(Change::Remove(name)).await?;
    let text = format!(
        "removed {} from {}{}",
        pluralize(removed, "cursor"),
        stream.name,
        old.unwrap_or_default()
    );
    output.print(
        &text,
        &json!({ "stream": stream.name.as_str(), "removed_cursor_count": removed }),
    )
}

async fn allow_new(args: AllowArgs, backend: Backend, output: &mut Output) -> anyhow::Result<()> {
    let mut stream = CursorClient::open(backend, args.stream).await?;
    if stream.has_lost_cursors {
        if !args.yes {
            let question = format!(
                "Allow new cursors in {}? A producer whose cursor you have not set appends \
                 everything again.",
                stream.name
            );
            confirm(&question).await?;
        }
        stream.change(Change::AllowNew(true)).await?;
    }
    let json = json!({ "stream": stream.name.as_str(), "has_lost_cursors": false });
    output.print(&format!("{} allows new cursors", stream.name), &json)
}

/// Lists and changes the cursors of one stream that exists.
pub(crate) struct CursorClient {
    /// The name of the stream on its Writer.
    name: StreamName,
    has_lost_cursors: bool,
    service: CursorService,
}

enum CursorService {
    Admin(Box<AdminConnection>),
    Writer(Client, AccessMethod),
}

impl CursorClient {
    /// Connects to the service that can change cursors.
    async fn open(backend: Backend, name: StreamName) -> anyhow::Result<Self> {
        match backend {
            Backend::Writer(target) => Self::admin(&target, name).await,
            // On a cluster, only the operator may call the Admin service.
            Backend::Cluster(cluster) => {
                let (target, full_name) = cluster.open().await?.resolve_stream(&name).await?;
                Self::writer(&target, full_name).await
            }
        }
    }

    pub(crate) async fn admin(target: &WriterTarget, name: StreamName) -> anyhow::Result<Self> {
        let mut admin = target.admin().await?;
        let found = admin
            .stream_config(&name)
            .await?
            .and_then(|found| found.stream);
        let has_lost_cursors = found
            .ok_or_else(|| explain_missing(&name))?
            .has_lost_cursors;
        Ok(Self {
            name,
            has_lost_cursors,
            service: CursorService::Admin(Box::new(admin)),
        })
    }

    pub(crate) async fn writer(target: &WriterTarget, name: StreamName) -> anyhow::Result<Self> {
        let access = target.access();
        let client = target.client().await?;
        let has_lost_cursors = get_stream(&client, &name, access).await?.has_lost_cursors;
        Ok(Self {
            name,
            has_lost_cursors,
            service: CursorService::Writer(client, access),
        })
    }

    /// Expands a short name of `pyramid dev`. An empty owner stays empty.
    fn resolve_owner(&self, owner: String) -> anyhow::Result<String> {
        if owner.is_empty() {
            return Ok(owner);
        }
        let owner: IdentityArg = owner.parse()?;
        let identity = match &self.service {
            CursorService::Admin(admin) => admin.resolve_identity(&owner)?,
            CursorService::Writer(..) => owner.resolve(None)?,
        };
        Ok(identity.as_str().to_owned())
    }

    async fn list(&mut self) -> anyhow::Result<Vec<pb::Cursor>> {
        match &mut self.service {
            CursorService::Admin(admin) => admin.list_cursors(&self.name).await,
            CursorService::Writer(client, access) => {
                let cursors = client.list_cursors(self.name.as_str()).await;
                cursors.map_err(|error| explain(&self.name, *access, error))
            }
        }
    }

    /// Returns the number of cursors that were set or removed.
    pub(crate) async fn change(&mut self, change: Change) -> anyhow::Result<u64> {
        let request = pb::ChangeCursorsRequest {
            stream: self.name.to_string(),
            change: Some(change),
        };
        match &mut self.service {
            CursorService::Admin(admin) => admin.change_cursors(request).await,
            CursorService::Writer(client, access) => {
                let response = client.change_cursors(request).await;
                Ok(response
                    .map_err(|error| explain(&self.name, *access, error))?
                    .changed)
            }
        }
    }
}
