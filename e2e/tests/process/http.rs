//! Runs the Python tests in `e2e/tests/http`, each file in a private network.

use std::io::{Write as _, stderr};
use std::process::Stdio;

use pyramid_e2e::network;
use pyramid_e2e::process::{TestDir, program};
use tokio::process::Command;

use crate::languages::{Postgresql, example};

/// Runs a file or a class of tests, with this value of `DATABASE_URL`.
async fn run_python(module: &str, database_url: &str) {
    run_python_with(module, &[("DATABASE_URL", database_url)]).await;
}

/// Runs a file or a class of tests, with these environment variables.
pub(crate) async fn run_python_with(module: &str, variables: &[(&str, &str)]) {
    let programs = program("pyramid").unwrap().with_file_name("");
    let python = example("python/bin/python").unwrap();
    let script = format!(
        "unset ${{!PYRAMID_@}} {{http,HTTP,all,ALL}}_{{proxy,PROXY}}\n\
         PATH={}:$PATH {python} -B -m unittest {module}",
        programs.display()
    );
    // All processes of the tests end with their namespace.
    let mut shell = Command::new("unshare");
    shell.args([
        "--pid",
        "--kill-child",
        "--mount-proc",
        "bash",
        "-c",
        &script,
    ]);
    shell
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http"))
        .envs(variables.iter().copied());
    let output = shell
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .unwrap();
    // This shows measurements, which `network::isolate` would discard on standard output.
    stderr().write_all(&output.stdout).unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn api_follows_its_openapi_file() {
    if network::isolate().await.unwrap() {
        run_python("test_api", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pusher_stays_within_a_cgroup_of_128_mib() {
    if network::isolate().await.unwrap() {
        run_python("test_memory", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_handlers_fail_the_conformance_test() {
    if network::isolate().await.unwrap() {
        run_python("test_handlers", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn local_page_works_as_documented() {
    if network::isolate().await.unwrap() {
        run_python("test_local", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tutorial_works_as_documented() {
    if network::isolate().await.unwrap() {
        let dir = TestDir::new().unwrap();
        let server = Postgresql::start(&dir).await.unwrap();
        run_python("test_tutorial", &server.url).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs that `make install-test` installs"]
async fn installed_cli_runs_the_tutorial() {
    if network::isolate().await.unwrap() {
        let programs = program("pyramid").unwrap().with_file_name("");
        for way in ["git", "archive"] {
            let dir = TestDir::new().unwrap();
            let server = Postgresql::start(&dir).await.unwrap();
            let installed = format!("{}/../installed/{way}/bin", programs.display());
            let variables = [
                ("DATABASE_URL", &*server.url),
                ("INSTALLED_CLI", &installed),
            ];
            run_python_with("test_tutorial", &variables).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_receivers_get_every_record() {
    if network::isolate().await.unwrap() {
        example("receiver-go").unwrap();
        run_python("test_receivers", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_reads_and_reloads_manifests() {
    if network::isolate().await.unwrap() {
        run_python("test_manifests", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn example_proxy_forwards_only_appends_with_a_token() {
    if network::isolate().await.unwrap() {
        run_python("test_proxy", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn console_works_in_a_browser() {
    if network::isolate().await.unwrap() {
        run_python("test_console.Pages", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn console_finds_and_pages_through_records() {
    if network::isolate().await.unwrap() {
        run_python("test_console_records", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn console_survives_a_restart() {
    if network::isolate().await.unwrap() {
        run_python("test_console_restart", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn console_shows_hostile_records_as_text() {
    if network::isolate().await.unwrap() {
        run_python("test_console.Security", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn offered_commands_work_as_copied() {
    if network::isolate().await.unwrap() {
        run_python("test_offers", "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn readme_works_as_documented() {
    if network::isolate().await.unwrap() {
        let dir = TestDir::new().unwrap();
        let server = Postgresql::start(&dir).await.unwrap();
        run_python("test_readme", &server.url).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn published_rows_reach_a_consumer_once() {
    if network::isolate().await.unwrap() {
        let dir = TestDir::new().unwrap();
        let server = Postgresql::start(&dir).await.unwrap();
        run_python("test_publish", &server.url).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recipes_are_exact_across_kills() {
    if network::isolate().await.unwrap() {
        let dir = TestDir::new().unwrap();
        let server = Postgresql::start(&dir).await.unwrap();
        run_python("test_recipes", &server.url).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_index_and_database_copy_work_as_documented() {
    if network::isolate().await.unwrap() {
        let dir = TestDir::new().unwrap();
        let server = Postgresql::start(&dir).await.unwrap();
        run_python("test_history", &server.url).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recipes_are_exact_across_splits() {
    if network::isolate().await.unwrap() {
        let dir = TestDir::new().unwrap();
        let server = Postgresql::start(&dir).await.unwrap();
        run_python("test_shards", &server.url).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bank_is_exact_across_kills_and_failovers() {
    if network::isolate().await.unwrap() {
        let dir = TestDir::new().unwrap();
        let server = Postgresql::start(&dir).await.unwrap();
        run_python("test_bank", &server.url).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cursor_recipes_survive_trims_and_recoveries() {
    if network::isolate().await.unwrap() {
        run_python("test_cursors", "").await;
    }
}
