//! Kills every program repeatedly under load.

use anyhow::Context;
use pyramid_e2e::history::Fault;
use rand::seq::SliceRandom;

use crate::run::{SuiteConfig, TestRun, count_from_env, min_activity};

/// The default number of rounds. Each round kills every program once.
const ROUNDS: u32 = 8;
const ROUNDS_VARIABLE: &str = "PYRAMID_KILL_ROUNDS";

/// The rounds in which the application restarts without its database.
const DATABASE_LOSS_ROUNDS: [u32; 2] = [2, 5];

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_records_survive_sigkill() {
    let rounds = count_from_env(ROUNDS_VARIABLE, ROUNDS);
    let suite = SuiteConfig::new("kill suite", min_activity(rounds, Fault::KILLS));
    let report = suite
        .run_and_check(async |run: &mut TestRun| kill_all(run, rounds).await)
        .await;
    assert!(
        report.counts.pushed > 0,
        "nothing was pushed to the audit: {report}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn http_consumer_is_exactly_once_across_sigkill() {
    // The third round loses the database.
    let rounds = count_from_env(ROUNDS_VARIABLE, 3);
    let mut suite = SuiteConfig::new("kill suite over HTTP", min_activity(rounds, Fault::KILLS));
    suite.options.pushes_over_http = true;
    suite
        .run_and_check(async |run: &mut TestRun| kill_all(run, rounds).await)
        .await;
}

async fn kill_all(run: &mut TestRun, rounds: u32) -> anyhow::Result<()> {
    let mut round = 0;
    while run.needs_round(round, rounds)? {
        let mut faults = Fault::KILLS;
        faults.shuffle(&mut run.rng);
        let loses = DATABASE_LOSS_ROUNDS.contains(&round);
        for fault in faults {
            run.wait_for_load().await?;
            kill(run, fault, loses)
                .await
                .with_context(|| format!("{fault:?} in round {round}"))?;
        }
        run.check_tasks()?;
        round += 1;
    }
    Ok(())
}

/// Kills a program and restarts it. Both pushers are killed together, and the application can lose
/// its database while it is down.
async fn kill(run: &mut TestRun, fault: Fault, loses_database: bool) -> anyhow::Result<()> {
    if fault == Fault::KillWriter {
        return run.kill_writer(fault).await;
    }
    let running = &mut run.env.running;
    let victims = if fault == Fault::KillPusher {
        vec![running.pusher.take(), running.audit_pusher.take()]
    } else {
        vec![running.application.take()]
    };
    let mut faults = Vec::new();
    for process in victims {
        let id = run.recorder.fault_start(fault);
        process
            .context("the process is not running")?
            .kill()
            .await?;
        run.recorder.fault_confirmed(id, fault);
        faults.push(id);
    }
    if fault == Fault::KillPusher {
        run.env.start_pusher().await?;
        run.env.start_audit_pusher().await?;
    } else {
        run.record_effects(false)?;
        if loses_database {
            run.env.lose_database()?;
        }
        run.env.start_application().await?;
    }
    for id in faults {
        run.recorder.fault_end(id, fault);
    }
    Ok(())
}
