//! `make check` hides the user's settings from a test binary, and skips the binary only if none of its
//! inputs has changed.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

#[test]
fn settings_of_the_user_do_not_reach_a_test() {
    let output = Command::new("bash")
        .arg(crate::root().join("e2e/tools/run-if-changed.sh"))
        .arg("printenv")
        .env_clear()
        .envs([
            ("CI", "true"),
            ("HOME", "/ann"),
            ("PATH", "/usr/bin:/bin"),
            ("PROPTEST_RNG_SEED", "7"),
            ("AWS_PROFILE", "work"),
            ("http_proxy", "http://proxy:3128"),
            ("PYRAMID_OUTBOX_URL", "postgresql://localhost/shop"),
        ])
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    // Some versions of bash always export these two.
    let is_from_bash = |line: &&str| line.starts_with("_=") || line.starts_with("SHLVL=");
    let mut variables: Vec<&str> = text.lines().filter(|it| !is_from_bash(it)).collect();
    variables.sort_unstable();
    assert_eq!(
        variables,
        [
            "CARGO_HOME=/ann/.cargo",
            "CI=true",
            "HOME=/nonexistent",
            "PATH=/usr/bin:/bin",
            "PROPTEST_RNG_SEED=7",
            "RUSTUP_HOME=/ann/.rustup",
        ]
    );
}

#[test]
fn passed_test_reruns_after_each_kind_of_change() {
    let dir = tempfile::tempdir().unwrap();
    let at = |path: &str| dir.path().join(path);
    fs::create_dir_all(at("target/deps")).unwrap();
    fs::create_dir_all(at("e2e/tools")).unwrap();
    fs::copy(
        crate::root().join("e2e/tools/run-if-changed.sh"),
        at("e2e/tools/run-if-changed.sh"),
    )
    .unwrap();
    // A newly written file can fail with ETXTBSY while another test forks, so link a shell instead.
    for program in ["it-1", "repo-1"] {
        symlink("/bin/sh", at("target/deps").join(program)).unwrap();
    }

    let run_as = |program: &str, script: &str, variable: Option<(&str, &str)>| {
        let mut command = Command::new("bash");
        command
            .arg(at("e2e/tools/run-if-changed.sh"))
            .arg(at("target/deps").join(program))
            .args(["-c", script]);
        command
            .env("CARGO_PKG_NAME", "started")
            .env_remove("CI")
            .env_remove("PYRAMID_WORKLOADS")
            .envs(variable);
        command.env("PATH", format!("{}:{}", at("bin").display(), env!("PATH")));
        let output = command.output().unwrap();
        (output.status.code(), output.stdout == b"ran\n")
    };
    let run = |script, variable| run_as("it-1", script, variable);
    let script = "echo ran; exit ${PYRAMID_WORKLOADS:-0}";
    assert_eq!(
        run(script, Some(("PYRAMID_WORKLOADS", "3"))),
        (Some(3), true)
    );
    let changes: [&dyn Fn(); 7] = [
        &|| {},
        &|| fs::write(at("golden"), "1").unwrap(),
        &|| fs::write(at("golden"), "12").unwrap(),
        &|| fs::remove_file(at("golden")).unwrap(),
        &|| fs::write(at("e2e/sample.md"), "").unwrap(),
        &|| symlink("sample.md", at("e2e/link")).unwrap(),
        &|| fs::write(at("target/started"), "").unwrap(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        change();
        assert_eq!(run(script, None), (Some(0), true), "change {number}");
        assert_eq!(run(script, None), (Some(0), false), "change {number}");
    }
    assert_eq!(run(script, Some(("CI", "true"))), (Some(0), true));
    assert_eq!(run_as("repo-1", script, None), (Some(0), true));
    for file in ["source.rs", "README.md"] {
        fs::write(at(file), "").unwrap();
        let ran = ["it-1", "repo-1"].map(|program| run_as(program, script, None));
        assert_eq!(ran, [(Some(0), false), (Some(0), true)], "{file}");
    }
    assert_eq!(run("echo ran", None), (Some(0), true));

    // A program that contains the path of a page depends on that page.
    let reader = "#!/bin/sh\n# ../docs/reference/metrics.md\nexec /bin/sh \"$@\"\n";
    fs::write(at("target/reader"), reader).unwrap();
    let install = [at("target/reader"), at("target/deps/it-2")];
    assert!(
        Command::new("install")
            .args(install)
            .status()
            .unwrap()
            .success()
    );
    fs::create_dir_all(at("docs/reference")).unwrap();
    let ran = [("metrics", "1"), ("other", "1"), ("metrics", "2")].map(|(page, text)| {
        fs::write(at(&format!("docs/reference/{page}.md")), text).unwrap();
        run_as("it-2", script, None)
    });
    assert_eq!(ran, [true, false, true].map(|ran| (Some(0), ran)));

    // Without a fingerprint, the test always runs.
    fs::create_dir(at("bin")).unwrap();
    symlink("/usr/bin/false", at("bin/find")).unwrap();
    assert_eq!(
        [run("echo ran", None), run("echo ran", None)],
        [(Some(0), true); 2]
    );
}
