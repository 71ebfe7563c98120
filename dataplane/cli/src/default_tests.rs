//! Checks that a setting has the same default as a flag, as a CRD field and as a chart value.

use clap::Command;
use pyramid_crds::definition;
use pyramid_runtime::{duration, size};
use serde_json::Value;

const CHART_VALUES: &str = include_str!("../../../helm/pyramid/values.yaml");

fn command<A: clap::Args>() -> Command {
    A::augment_args(Command::new("test"))
}

/// Converts a duration to seconds and a size to bytes.
fn normalize(text: &str) -> String {
    let seconds = duration::parse(text).map(|it| it.as_secs());
    let number = seconds.or_else(|| size::parse(text));
    number.map_or_else(|| text.to_owned(), |it| it.to_string())
}

fn flag_default(command: &Command, flag: &str) -> String {
    let mut args = command.get_arguments();
    let Some(arg) = args.find(|it| it.get_long() == Some(flag)) else {
        panic!("no flag --{flag}");
    };
    normalize(arg.get_default_values()[0].to_str().unwrap())
}

/// Returns the default of a chart value, or of a field in the spec of a resource.
fn kubernetes_default(path: &str) -> String {
    let (source, keys) = path.split_once('.').unwrap();
    let keys = keys.split('.');
    let plain = |value: &Value| normalize(value.to_string().trim_matches('"'));
    if source == "chart" {
        let values: Value = serde_saphyr::from_str(CHART_VALUES).unwrap();
        return plain(keys.fold(&values, |it, key| &it[key]));
    }
    let crds = definition::all();
    let crd = crds.iter().find(|it| it.plural == source).unwrap();
    let schema = &crd.object["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    let spec = &schema["properties"]["spec"];
    let field = keys.fold(spec, |it, key| &it["properties"][key]);
    if let Some(default) = field.get("default") {
        return plain(default);
    }
    // The operator passes no flag for such a field, so its description must name the flag's default.
    let description = field["description"].as_str().unwrap().replace('\n', " ");
    let (_, rest) = description.split_once("Defaults to ").unwrap();
    normalize(rest.split_once('.').unwrap().0)
}

#[test]
fn flags_have_the_defaults_of_the_crds_and_the_chart() {
    let check = |command: &Command, pairs: &[(&str, &str)]| {
        for (flag, path) in pairs {
            let expected = kubernetes_default(path);
            assert_eq!(flag_default(command, flag), expected, "--{flag}, {path}");
        }
    };
    let storage = [
        ("chunk-bytes", "writers.chunks.maxBytes"),
        ("chunk-age", "writers.chunks.maxAgeSeconds"),
        (
            "archive-interval",
            "writers.objectStore.archiveIntervalSeconds",
        ),
        (
            "recovery-window",
            "writers.objectStore.recoveryWindowSeconds",
        ),
        ("chunk-url-lifetime", "chart.writer.chunkURLLifetimeSeconds"),
    ];
    check(&command::<pyramid_writer::config::Args>(), &storage);
    check(&command::<crate::commands::dev::Args>(), &storage);

    let pusher = [("push-timeout", "subscriptions.delivery.pushTimeoutSeconds")];
    check(&command::<pyramid_pusher::config::Args>(), &pusher);

    let apply = [
        ("mode", "subscriptions.delivery.mode"),
        ("start-from", "subscriptions.startFrom.position"),
        ("park-max-in-a-row", "subscriptions.onReject.maxInARow"),
    ];
    let sub = command::<crate::commands::sub::Args>();
    check(sub.find_subcommand("apply").unwrap(), &apply);
}
