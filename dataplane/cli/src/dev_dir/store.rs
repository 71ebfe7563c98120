//! Selects the object store of `pyramid dev`: a local directory by default, or `--object-store`.
//!
//! The choice is recorded in the `object-store` file. Starting with a different store would make
//! existing chunks unreadable, so it is rejected before anything is served.
//!
//! The first line of the file names the store and its prefix. The others are the further flags of the
//! last start as `flag=value`, with which `pyramid verify` and `pyramid recover` reach the store.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use pyramid_storage::ObjectStore;
use pyramid_storage::object_store::Error;
use pyramid_storage::probe::{Probe, ProbeError, ProbeTrigger, check_access};
use pyramid_writer::config::ObjectArgs;
use pyramid_writer::replica::check_prefix_is_unused;
use tokio::time::timeout;

use super::DevDir;
use crate::output::print_notice;
use crate::{dev_dir, git_ignore};

/// How long startup waits for the object store to respond before continuing without it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

const STORE_FILE: &str = "object-store";
/// The recorded name of the default store. It is relative, so that the data directory can be moved.
const DEFAULT_STORE: &str = "file:objects";
/// Separates the URL from the prefix in the name of a store.
const PREFIX_SEPARATOR: &str = " below ";

/// Returns whether the name refers to the default store, with or without a prefix.
fn is_default(previous: &str) -> bool {
    previous
        .strip_prefix(DEFAULT_STORE)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(PREFIX_SEPARATOR))
}

/// Reads the lines of the `object-store` file. A missing file has none.
fn read_store_file(data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let path = data_dir.join(STORE_FILE);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(text.lines().map(|line| line.trim().to_owned()).collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| format!("read {}", path.display())),
    }
}

/// Makes the path of a `file:` URL absolute, because the next start may use another working
/// directory.
fn absolute_url(url: &str) -> anyhow::Result<String> {
    match url.strip_prefix("file:").filter(|path| !path.is_empty()) {
        Some(path) => {
            let path = std::path::absolute(path).context("--object-store")?;
            Ok(format!("file:{}", path.display()))
        }
        None => Ok(url.to_owned()),
    }
}

/// Returns the name under which the store from the flags is recorded.
fn name(object_store: Option<&str>, prefix: &str) -> anyhow::Result<String> {
    let url = object_store.map_or_else(|| Ok(DEFAULT_STORE.to_owned()), absolute_url)?;
    Ok(if prefix.is_empty() {
        url
    } else {
        format!("{url}{PREFIX_SEPARATOR}{prefix}")
    })
}

/// Records the store from the flags in the data directory.
pub(crate) fn record(
    data_dir: &Path,
    object_store: Option<&str>,
    objects: &ObjectArgs,
) -> anyhow::Result<()> {
    write(
        data_dir,
        &name(object_store, &objects.store_prefix)?,
        objects,
    )
}

fn write(data_dir: &Path, name: &str, objects: &ObjectArgs) -> anyhow::Result<()> {
    let absolute = |path: &PathBuf| std::path::absolute(path).map(|it| it.display().to_string());
    let flags = [
        ("--store-endpoint", objects.store_endpoint.clone()),
        ("--store-region", objects.store_region.clone()),
        (
            "--store-ca",
            objects.store_ca.as_ref().map(absolute).transpose()?,
        ),
        (
            "--store-credentials",
            objects
                .store_credentials
                .as_ref()
                .map(absolute)
                .transpose()?,
        ),
    ];
    let flags = flags
        .into_iter()
        .filter_map(|(flag, value)| Some(format!("{flag}={}\n", value?)));
    let text = format!("{name}\n{}", flags.collect::<String>());
    let path = data_dir.join(STORE_FILE);
    dev_dir::write(&path, text.as_bytes()).with_context(|| format!("write {}", path.display()))
}

/// Completes the flags of a command with those that the data directory has recorded. An explicit
/// `--object-store` is used as given, and the default store is returned as `None`.
pub(crate) fn merge_recorded_flags(
    data_dir: &Path,
    object_store: Option<String>,
    given: ObjectArgs,
) -> anyhow::Result<(Option<String>, ObjectArgs)> {
    if object_store.is_some() {
        return Ok((object_store, given));
    }
    let lines = read_store_file(data_dir)?;
    let name = lines.first().map_or(DEFAULT_STORE, String::as_str);
    let (url, prefix) = name.rsplit_once(PREFIX_SEPARATOR).unwrap_or((name, ""));
    let value = |flag: &str| {
        lines
            .iter()
            .find_map(|line| line.strip_prefix(flag)?.strip_prefix('='))
            .map(str::to_owned)
    };
    let ObjectArgs {
        store_prefix,
        store_endpoint,
        store_region,
        store_ca,
        store_credentials,
    } = given;
    let objects = ObjectArgs {
        store_prefix: if store_prefix.is_empty() {
            prefix.to_owned()
        } else {
            store_prefix
        },
        store_endpoint: store_endpoint.or_else(|| value("--store-endpoint")),
        store_region: store_region.or_else(|| value("--store-region")),
        store_ca: store_ca.or_else(|| value("--store-ca").map(PathBuf::from)),
        store_credentials: store_credentials
            .or_else(|| value("--store-credentials").map(PathBuf::from)),
    };
    Ok(((url != DEFAULT_STORE).then(|| url.to_owned()), objects))
}

/// The flags that select the object store.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// Object store for chunks: `s3://BUCKET`, `gs://BUCKET`, `az://ACCOUNT/CONTAINER` or
    /// `file:DIR`. Default: the objects directory inside
    /// the data directory.
    #[arg(long, env = "PYRAMID_OBJECT_STORE", value_name = "URL")]
    object_store: Option<String>,

    #[command(flatten)]
    pub(crate) objects: ObjectArgs,
}

/// The selected object store.
#[derive(Clone, Debug)]
pub(crate) struct SelectedStore {
    /// The URL in the form that the Writer expects.
    pub(crate) url: String,
    pub(crate) objects: ObjectArgs,
    /// The path, if the store is a local directory.
    pub(crate) directory: Option<PathBuf>,
    /// Whether chunk URLs use plain HTTP.
    pub(crate) is_plain_http: bool,
    /// The name that is recorded in the data directory.
    recorded_name: String,
}

impl SelectedStore {
    /// Selects the store and fails if it differs from the recorded one.
    pub(crate) fn choose(args: Args, dir: &DevDir) -> anyhow::Result<Self> {
        let Args {
            object_store,
            objects,
        } = args;
        let recorded = name(object_store.as_deref(), &objects.store_prefix)?;
        let url = object_store.unwrap_or_else(|| format!("file:{}", dir.objects.display()));
        let url = absolute_url(&url)?;
        let directory = url.strip_prefix("file:").map(PathBuf::from);
        let is_plain_http = objects
            .store_endpoint
            .as_ref()
            .is_some_and(|endpoint| endpoint.starts_with("http://"));
        let store = Self {
            url,
            objects,
            directory,
            is_plain_http,
            recorded_name: recorded,
        };
        store.ensure_unchanged(&dir.path)?;
        Ok(store)
    }

    /// Keeps a local store outside the data directory out of Git.
    pub(crate) fn ignore_in_git(&self, dir: &DevDir) {
        let Some(directory) = self.directory.as_ref().filter(|it| **it != dir.objects) else {
            return;
        };
        let prefix = git_ignore::literal_pattern(self.objects.store_prefix.trim_matches('/'));
        let cluster_id = "[0-9a-f]".repeat(32);
        let clusters = format!("{}/{cluster_id}/", prefix.trim_end_matches('/'));
        let own_patterns = ["/.pyramid-store/", clusters.as_str()];
        // The Writer creates the directory too, and reports why it cannot.
        drop(git_ignore::create_directory(
            directory,
            0o777,
            &own_patterns,
        ));
    }

    fn ensure_unchanged(&self, data_dir: &Path) -> anyhow::Result<()> {
        let Some(previous) = read_store_file(data_dir)?.into_iter().next() else {
            return Ok(());
        };
        if previous == self.recorded_name {
            return Ok(());
        }
        let flag = if previous == DEFAULT_STORE {
            "omit --object-store"
        } else if is_default(&previous) {
            "omit --object-store and pass --store-prefix"
        } else {
            "pass --object-store"
        };
        bail!(
            "cannot use object store {}: data directory {} stores its chunks in {previous}; {flag} \
             as before, choose another --data-dir, or delete {} if you have moved the objects",
            self.recorded_name,
            data_dir.display(),
            data_dir.join(STORE_FILE).display()
        );
    }

    /// Records the store. Call this only after it has been validated.
    pub(crate) fn record(&self, data_dir: &Path) -> anyhow::Result<()> {
        write(data_dir, &self.recorded_name, &self.objects)
    }

    /// Checks that the store accepts requests. An unreachable store is only a warning, because the
    /// WAL holds appends until it returns. A refusal is an error, because it needs manual action.
    ///
    /// The first start also needs to see that the prefix is unused. The Writer would refuse too, but
    /// only after the store has been recorded. `probe`, if given, also tests the store's properties.
    pub(crate) async fn check(
        &self,
        store: &Arc<dyn ObjectStore>,
        probe: Option<Probe>,
        label: &str,
        is_first_start: bool,
    ) -> anyhow::Result<()> {
        let outage = self.find_outage(&**store, probe).await;
        let outage = outage.with_context(|| format!("--object-store {label}"))?;
        if is_first_start {
            let checked = check_prefix_is_unused(store, &self.objects.store_prefix).await;
            checked.map_err(|refusal| anyhow!("--object-store {label}: {}", refusal.message))?;
        } else if let Some(reason) = outage {
            print_notice(&format!(
                "--object-store {label} is unreachable: {reason}; retrying, and accepting appends \
                 until the log is full"
            ));
        }
        Ok(())
    }

    /// Returns why the store is unreachable, if it is.
    async fn find_outage(
        &self,
        store: &dyn ObjectStore,
        probe: Option<Probe>,
    ) -> Result<Option<String>, ProbeError> {
        if self.directory.is_some() {
            return Ok(None);
        }
        let checking = async {
            match probe {
                Some(probe) => probe.run(ProbeTrigger::FirstStart).await,
                None => check_access(store, &self.objects.store_prefix)
                    .await
                    .map(drop),
            }
        };
        match timeout(PROBE_TIMEOUT, Box::pin(checking)).await {
            Ok(Ok(())) => Ok(None),
            Ok(Err(ProbeError::Store(Error::Unavailable { reason, .. }))) => Ok(Some(reason)),
            Ok(Err(error)) => Err(error),
            Err(_elapsed) => Ok(Some(format!(
                "the server sent no response within {} s",
                PROBE_TIMEOUT.as_secs()
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dev_dir::IDENTITY_FILE;

    fn choose(dir: &DevDir, url: Option<&str>, prefix: &str) -> anyhow::Result<SelectedStore> {
        let objects = ObjectArgs {
            store_prefix: prefix.to_owned(),
            ..ObjectArgs::default()
        };
        SelectedStore::choose(
            Args {
                object_store: url.map(str::to_owned),
                objects,
            },
            dir,
        )
    }

    #[tokio::test]
    async fn changing_the_object_store_is_rejected() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DevDir::open(temporary.path()).await.unwrap();
        for (url, prefix) in [
            (Some("s3://orders"), "a"),
            (None, ""),
            (Some("s3://orders"), ""),
        ] {
            // No store has been recorded yet.
            choose(&dir, url, prefix).unwrap();
        }
        choose(&dir, Some("s3://orders"), "")
            .unwrap()
            .record(&dir.path)
            .unwrap();
        choose(&dir, Some("s3://orders"), "").unwrap();
        for (url, prefix) in [
            (Some("s3://other"), ""),
            (Some("s3://orders"), "a"),
            (None, ""),
        ] {
            let error = choose(&dir, url, prefix).unwrap_err().to_string();
            assert!(
                error.contains("stores its chunks in s3://orders"),
                "{error}"
            );
            assert!(error.contains("pass --object-store as before"), "{error}");
        }
        // The error advises this for objects that were moved.
        fs::write(dir.path.join(IDENTITY_FILE), "").unwrap();
        fs::remove_file(dir.path.join(STORE_FILE)).unwrap();
        choose(&dir, Some("s3://other"), "").unwrap();
    }

    #[tokio::test]
    async fn directory_store_is_recorded_with_an_absolute_path() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DevDir::open(temporary.path()).await.unwrap();
        let store = choose(&dir, Some("file:chunks"), "").unwrap();
        store.record(&dir.path).unwrap();
        let here = std::env::current_dir().unwrap().join("chunks");
        let expected = Some(format!("file:{}", here.display()));
        let (recorded, _) = merge_recorded_flags(&dir.path, None, ObjectArgs::default()).unwrap();
        assert_eq!((Some(store.url), recorded), (expected.clone(), expected));
        choose(&dir, Some("file:chunks"), "").unwrap();
        choose(&dir, Some("file:other"), "").unwrap_err();
        // This refers to the default store, not to `objects` in the working directory.
        fs::write(temporary.path().join(STORE_FILE), "file:objects below eu\n").unwrap();
        choose(&dir, None, "eu").unwrap();
        let error = choose(&dir, Some("file:objects"), "eu")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("and pass --store-prefix as before"),
            "{error}"
        );
    }

    #[test]
    fn recorded_flags_complete_the_given_ones() {
        let dir = tempfile::tempdir().unwrap();
        let all = |name: &str| ObjectArgs {
            store_prefix: name.to_owned(),
            store_endpoint: Some(format!("https://{name}.example")),
            store_region: Some(name.to_owned()),
            store_ca: Some(dir.path().join(name).join("ca.pem")),
            store_credentials: Some(dir.path().join(name)),
        };
        let check = |url: Option<&str>, given, expected: (Option<&str>, ObjectArgs)| {
            let completed =
                merge_recorded_flags(dir.path(), url.map(str::to_owned), given).unwrap();
            assert_eq!(format!("{completed:?}"), format!("{expected:?}"));
        };
        let none = ObjectArgs::default;
        check(None, none(), (None, none()));
        record(dir.path(), Some("s3://orders"), &all("eu")).unwrap();
        check(None, none(), (Some("s3://orders"), all("eu")));
        check(None, all("us"), (Some("s3://orders"), all("us")));
        check(Some("s3://backup"), none(), (Some("s3://backup"), none()));
        let only_prefix = ObjectArgs {
            store_prefix: "eu".to_owned(),
            ..none()
        };
        record(dir.path(), None, &only_prefix).unwrap();
        check(None, none(), (None, only_prefix));
    }
}
