//! Feeds libFuzzer's input to the decoder that `PYRAMID_FUZZ` names.
//!
//! Each crate defines its targets in `fuzz.rs`, and `run.sh` runs this program once per target.

#![no_main]

use std::process::exit;
use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;

type FuzzTarget = fn(&[u8]);

static TARGET: LazyLock<FuzzTarget> = LazyLock::new(|| {
    let name = std::env::var_os("PYRAMID_FUZZ").unwrap_or_default();
    let found = all_targets().find(|(target, _)| *target == name);
    found.map_or_else(
        || {
            let names: Vec<&str> = all_targets().map(|(name, _)| name).collect();
            log_line(&format!("PYRAMID_FUZZ must be one of: {}", names.join(" ")));
            exit(2)
        },
        |(_, target)| target,
    )
});

fn all_targets() -> impl Iterator<Item = (&'static str, FuzzTarget)> {
    pyramid_protocol::fuzz::TARGETS
        .into_iter()
        .chain(pyramid_tls::fuzz::TARGETS)
        .chain(pyramid_storage::fuzz::TARGETS)
        .chain(pyramid_state::fuzz::TARGETS)
        .chain(pyramid_wal::fuzz::TARGETS)
        .chain(pyramid_writer::fuzz::TARGETS)
        .chain(pyramid_pusher::fuzz::TARGETS)
        .chain(pyramid_kafka::fuzz::TARGETS)
        .chain(pyramid_operator::fuzz::TARGETS)
}

fn log_line(text: &str) {
    use std::io::Write;

    // A failure to write to standard error cannot be reported.
    drop(writeln!(std::io::stderr(), "{text}"));
}

fuzz_target!(
    init: {
        LazyLock::force(&TARGET);
    },
    |bytes: &[u8]| TARGET(bytes)
);
