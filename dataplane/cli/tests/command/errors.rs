//! Tests of error messages and exit codes.

use crate::harness::{CLOSED_ADDRESS, CommandOutput, DevProcess, command, path_str, run};

#[test]
fn unreachable_writer_suggests_pyramid_dev() {
    let dir = tempfile::tempdir().unwrap();
    let expected = format!(
        "error: cannot connect to {CLOSED_ADDRESS}: Connection refused (os error 111); start a \
         local Writer with `pyramid dev`"
    );
    for arguments in [
        &["stream", "ls"][..],
        &["stream", "append", "orders", "tea"],
        &["stream", "read", "orders"],
    ] {
        let mut command = command();
        command
            .args(arguments)
            .args(["--writer", CLOSED_ADDRESS])
            .current_dir(dir.path());
        assert_eq!(
            run(&mut command).expect_failure(1),
            format!("{expected}\n"),
            "{arguments:?}"
        );
    }
    for arguments in [
        &["stream", "create", "orders"][..],
        &["stream", "permissions", "orders"],
    ] {
        let mut command = command();
        command
            .args(arguments)
            .args(["--admin", CLOSED_ADDRESS])
            .current_dir(dir.path());
        let error = run(&mut command).expect_failure(1);
        assert!(
            error.starts_with(&format!("{expected}, or pass --admin")),
            "{error}"
        );
    }
}

#[test]
fn stopped_dev_never_falls_back_to_another_writer() {
    let other = DevProcess::start();
    other.run(["stream", "create", "orders"]).ok();
    let mut killed = DevProcess::start();
    killed.signal(nix::sys::signal::Signal::SIGKILL);
    // Simulate another Writer taking over the ports of the killed one.
    let stale = killed.data_dir().join("dev.json");
    std::fs::copy(other.data_dir().join("dev.json"), stale).unwrap();
    let empty = tempfile::tempdir().unwrap();
    for directory in [
        &killed.data_dir(),
        empty.path(),
        &empty.path().join("missing"),
    ] {
        let name = directory.display();
        let expected = format!(
            "error: `pyramid dev` is not running in {name}; start it there with its usual \
             flags, or pass --writer; pass --namespace or --context to use a cluster\n"
        );
        let mut remove = command();
        remove.args(["stream", "rm", "orders", "--yes"]);
        let by_variable = run(remove.env("PYRAMID_DATA_DIR", directory)).expect_failure(1);
        remove.env_remove("PYRAMID_DATA_DIR").arg("--data-dir");
        assert_eq!(
            [by_variable, run(remove.arg(directory)).expect_failure(1)],
            [&*expected, &*expected]
        );
    }
    let default = killed.dir.path().join(".pyramid");
    std::fs::rename(killed.data_dir(), default).unwrap();
    let mut remove = command();
    remove
        .args(["stream", "rm", "orders", "--yes"])
        .current_dir(killed.dir.path());
    let error = run(&mut remove).expect_failure(1);
    assert!(
        error.starts_with("error: `pyramid dev` is not running in .pyramid;"),
        "{error}"
    );
    let file = empty.path().join("file");
    std::fs::write(&file, "").unwrap();
    let error = run(command().args(["stream", "ls", "--data-dir"]).arg(&file)).expect_failure(1);
    assert!(error.ends_with("is not a directory\n"), "{error}");
    // `--writer` alone does not determine the Admin address.
    let writer = other.startup_info["writer"].as_str().unwrap();
    let remove = ["stream", "rm", "orders", "--yes", "--writer", writer];
    let error = run(command().args(remove)).expect_failure(1);
    assert!(error.contains("pass --admin"), "{error}");
    other.run(["stream", "info", "orders"]).ok();
}

#[test]
fn writer_only_commands_fail_on_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let kubeconfig = dir.path().join("kubeconfig");
    std::fs::write(&kubeconfig, "current-context: here\n").unwrap();
    for (arguments, expected) in [
        (&["keys", "create", "kek.new"][..], "`kubectl patch secret`"),
        (&["bench", "append"][..], "which a benchmark would overload"),
    ] {
        let mut command = command();
        command
            .args(arguments)
            .env("KUBECONFIG", &kubeconfig)
            .current_dir(dir.path());
        let error = run(&mut command).expect_failure(1);
        assert!(
            error.starts_with("error: not supported on a Kubernetes cluster: ")
                && error.contains(expected),
            "{error}"
        );
    }
}

#[test]
fn stale_kubeconfig_is_named_with_the_alternatives() {
    let dir = tempfile::tempdir().unwrap();
    let kubeconfig = dir.path().join("kubeconfig");
    let content = format!(
        "current-context: old\ncontexts: [{{name: old, context: {{cluster: gone}}}}]\n\
         clusters: [{{name: gone, cluster: {{server: 'http://{CLOSED_ADDRESS}'}}}}]\n"
    );
    std::fs::write(&kubeconfig, content).unwrap();
    let cause =
        format!("error: cannot reach the API server http://{CLOSED_ADDRESS} (context old): ");
    let advice = "Connection refused (os error 111); choose another cluster with --context, or \
                  pass --data-dir to use `pyramid dev`\n";
    for arguments in [
        &["stream", "ls"][..],
        &["stream", "create", "orders"],
        &["stream", "append", "orders", "tea"],
        &["stream", "read", "orders"],
        &["stream", "rm", "orders", "--yes"],
    ] {
        let mut command = command();
        command
            .args(arguments)
            .env("KUBECONFIG", &kubeconfig)
            .current_dir(dir.path());
        let error = run(command.env("XDG_CACHE_HOME", dir.path())).expect_failure(1);
        assert!(
            error.starts_with(&cause) && error.ends_with(advice),
            "{arguments:?}: {error}"
        );
    }
}

#[test]
fn missing_stream_suggests_stream_create() {
    let dev = DevProcess::start();
    let create = dev.offer("stream create orders");
    let hint =
        format!("; create the stream with {create}, or grant access with `pyramid stream grant`\n");
    for arguments in [
        &["info", "orders"][..],
        &["append", "orders", "tea"],
        &["append", "orders", "tea", "--producer", "p"],
        &["read", "orders"],
        &["tail", "orders", "-f"],
        &["seal", "orders"],
        &["trim", "orders", "1"],
    ] {
        let error = run(dev.command(["stream"]).args(arguments)).expect_failure(1);
        assert!(
            error.starts_with("error: stream \"orders\" does not exist"),
            "{arguments:?}: {error}"
        );
        assert!(error.ends_with(&hint), "{arguments:?}: {error}");
    }
    // The Admin service sees every stream, so it can be more specific.
    let list = dev.offer("stream ls");
    let expected = format!(
        "error: stream orders not found; create it with {create}, or list streams with {list}\n"
    );
    for arguments in [&["rm", "orders", "--yes"][..], &["permissions", "orders"]] {
        let mut command = dev.command(["stream"]);
        assert_eq!(
            run(command.args(arguments)).expect_failure(1),
            expected,
            "{arguments:?}"
        );
    }
}

#[test]
fn invalid_stream_name_is_a_usage_error() {
    let long = "n".repeat(513);
    for name in ["", "a\nb", &long] {
        let error = run(command().args(["stream", "create", name])).expect_failure(2);
        assert!(error.contains("stream name"), "{error}");
    }
    let dev = DevProcess::start();
    dev.run(["stream", "create", &long[1..]]).ok();
    let error = dev.run(["stream", "create", &long[1..]]).expect_failure(1);
    assert!(error.contains("already exists"), "{error}");
    dev.run(["stream", "create", &long[1..], "--if-not-exists"])
        .ok();
}

#[test]
fn create_continues_after_a_failure() {
    let dev = DevProcess::start();
    dev.run(["stream", "create", "b"]).ok();
    let outcome = dev.run(["stream", "create", "a", "b", "c"]);
    let expected = CommandOutput {
        code: Some(1),
        stdout: "created stream a\ncreated stream c\n".to_owned(),
        stderr: "error: stream b already exists; choose another name, or pass --if-not-exists to \
             keep the existing stream\n"
            .to_owned(),
    };
    assert_eq!(outcome, expected);
    let output = dev
        .run(["stream", "create", "a", "d", "--if-not-exists"])
        .ok();
    assert_eq!(output, "stream a already exists\ncreated stream d\n");
}

#[test]
fn stdin_lines_before_an_invalid_one_are_written() {
    let dev = DevProcess::start().with_orders(&[]);
    let large = [b"1\n2\n".as_slice(), &vec![b'9'; (1 << 20) + 1], b"\n3\n"].concat();
    let error = dev
        .run_with_input(["stream", "append", "orders"], &large)
        .expect_failure(1);
    let expected = "error: stopped after appending 2 records to orders (up to line 2, next offset \
                    2): standard input: line 3 is too long; a record holds at most 1048572 \
                    bytes\n";
    assert_eq!(error, expected);
    let json = ["stream", "append", "orders", "--format=jsonl"];
    let error = dev.run_with_input(json, b"\n{}\n{\n").expect_failure(1);
    let expected = "error: stopped after appending 1 record to orders (up to line 2, next offset \
                    3): standard input: line 3 is not JSON: EOF while parsing an object, at \
                    column 1\n";
    assert_eq!(error, expected);
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "1\n2\n{}\n");
}

#[test]
fn file_with_an_invalid_line_writes_nothing() {
    let dev = DevProcess::start().with_orders(&[]);
    let path = dev.dir.path().join("orders.jsonl");
    std::fs::write(&path, "{}\n".repeat(5000) + "tea\n").unwrap();
    let file = path_str(&path);
    for producer in [&[][..], &["--producer", "p"]] {
        let mut append = dev.command([
            "stream",
            "append",
            "orders",
            "--format=jsonl",
            "--file",
            file,
        ]);
        let error = run(append.args(producer)).expect_failure(1);
        let expected = format!("no records were appended from {file}: line 5001 is not JSON");
        assert!(error.contains(&expected), "{error}");
    }
    assert_eq!(dev.run(["stream", "read", "orders"]).ok(), "");
}

#[test]
fn invalid_offsets_are_explained() {
    let dev = DevProcess::start().with_orders(&[]);
    let error = dev
        .run(["stream", "read", "orders", "--from", "1"])
        .expect_failure(1);
    assert!(
        error.contains("beyond the end of stream orders, whose next offset is 0"),
        "{error}"
    );
    for arguments in [
        &["read", "orders", "--from", "-1"][..],
        &["read", "orders", "--from", "15m"],
        &["trim", "orders", "-1"],
    ] {
        let error = run(command().arg("stream").args(arguments)).expect_failure(2);
        assert!(error.contains("expected a non-negative integer"), "{error}");
        assert!(error.contains("--since and --until for times"), "{error}");
    }
}

#[test]
fn largest_record_is_accepted() {
    let dev = DevProcess::start().with_orders(&[]);
    // The tag and the length prefix take four bytes.
    let mut line = vec![b'x'; (1 << 20) - 4];
    dev.run_with_input(["stream", "append", "orders"], &line)
        .ok();
    line.push(b'x');
    dev.run_with_input(["stream", "append", "orders"], &line)
        .expect_failure(1);
    assert_eq!(
        dev.run(["stream", "read", "orders"]).ok().len(),
        (1 << 20) - 4 + 1
    );
}

#[test]
fn invalid_arguments_are_usage_errors() {
    for arguments in [
        &["stream"][..],
        &["stream", "append", "orders", "tea", "--file", "f"],
        &["stream", "append", "a", "--format=binary", "--key-field=id"],
        &["stream", "append", "a", "--format=jsonl", "--import"],
        &["stream", "append", "orders", "tea", "--header", "no-value"],
        &["stream", "append", "orders", "tea", "--header", "=no-name"],
        &["stream", "read", "orders", "--from", "1", "--last", "1"],
        &["stream", "read", "orders", "--since", "yesterday"],
        &["stream", "read", "orders", "--since", "15"],
        &["stream", "read", "orders", "--limit", "0"],
        &["stream", "read", "orders", "--from", "2", "--to", "1"],
        &[
            "stream", "read", "orders", "--since", "5m", "--until", "15m",
        ],
        &["stream", "read", "orders", "--header", "=no-name"],
        &["stream", "ls", "--output", "xml"],
    ] {
        run(command().args(arguments)).expect_failure(2);
    }
}

#[test]
fn short_namespace_flag_is_not_a_record_count() {
    for line in [
        "stream tail orders -n 5",
        "stream tail -n5 orders",
        "stream read orders -n 5",
    ] {
        let error = run(command().args(line.split(' '))).expect_failure(2);
        let expected = "error: -n is the namespace, as in kubectl; use --last 5 for the last ";
        assert!(error.starts_with(expected), "{line}: {error}");
    }
    for line in [
        "stream tail orders -n shop",
        "stream tail orders --namespace 5",
        "stream ls -n 5",
    ] {
        let error = run(command().args(line.split(' '))).expect_failure(1);
        assert!(
            error.starts_with("error: no kubeconfig found"),
            "{line}: {error}"
        );
    }
}
