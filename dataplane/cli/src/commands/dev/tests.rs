//! Tests the flags of `pyramid dev`, and the settings that follow from them.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args as _, Command, CommandFactory};

use super::*;

/// Returns each flag of a command with its environment variable, or an empty string.
fn flags(command: &Command) -> BTreeMap<String, String> {
    let flags = command.get_arguments().filter_map(|flag| {
        let variable = flag.get_env().unwrap_or_default();
        Some((flag.get_long()?.to_owned(), variable.to_str()?.to_owned()))
    });
    flags.collect()
}

fn pusher_command() -> Command {
    pyramid_pusher::config::Args::augment_args(Command::new("pusher"))
}

#[test]
fn flags_agree_with_those_of_the_writer_and_the_pusher() {
    let servers = [
        flags(&pyramid_writer::config::Args::command()),
        flags(&pusher_command()),
    ];
    let mut only_dev = Vec::new();
    for (flag, variable) in flags(&Args::augment_args(Command::new("dev"))) {
        if !servers
            .iter()
            .any(|server| server.get(&flag) == Some(&variable))
        {
            only_dev.push(flag);
        }
    }
    let expected = "allow-host archived-only as-replica at-least-once batch expose file \
                    headers-dir namespace park-after park-max-in-a-row park-to replicas \
                    subscribe target";
    assert_eq!(only_dev.join(" "), expected);
}

#[test]
fn variables_are_named_after_their_flags() {
    let mut commands = vec![
        crate::Args::command(),
        pyramid_writer::config::Args::command(),
        pusher_command(),
        pyramid_pusher::pod::config::Args::augment_args(Command::new("run")),
    ];
    let mut exceptions = BTreeSet::new();
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().cloned());
        for (flag, variable) in flags(&command) {
            let name = variable.strip_prefix("PYRAMID_");
            if name.is_some_and(|name| name.to_lowercase().replace('_', "-") != flag) {
                exceptions.insert(variable);
            }
        }
    }
    assert!(exceptions.is_empty(), "{exceptions:?}");
}

#[test]
fn replicas_share_the_memory_and_the_volume() {
    let divided = |memory_mib: u64, max_wal_bytes| {
        let limits = LimitArgs {
            archive_interval: Duration::from_secs(2),
            chunk_bytes: 1,
            chunk_age: Duration::from_millis(1),
            max_wal_bytes,
            segment_bytes: 1,
            max_memory_bytes: Some(memory_mib << 20),
            quota: Vec::new(),
            other_memory_bytes: 0,
        };
        let volume = Volume {
            total_bytes: 30_000,
            free_bytes: 0,
        };
        let limits = divide_limits(&limits, Some(volume), 3).ok()?;
        limits.max_memory_bytes.zip(limits.max_wal_bytes)
    };
    assert_eq!(divided(640, None), Some((192 << 20, 6000)));
    assert_eq!(divided(964, Some(7)), Some((300 << 20, 7)));
    assert_eq!(divided(639, None), None);
}

#[test]
fn wildcard_address_becomes_loopback() {
    let cases = [
        ("0.0.0.0:1", "127.0.0.1:1"),
        ("[::]:1", "127.0.0.1:1"),
        ("[::1]:1", "[::1]:1"),
        ("10.0.0.1:1", "10.0.0.1:1"),
    ];
    for (address, expected) in cases {
        assert_eq!(
            connectable_address(address.parse().unwrap()).to_string(),
            expected
        );
    }
}
