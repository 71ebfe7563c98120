//! What happens when too much comes: bytes in flight, and the log's budget.

use std::time::Duration;

use pyramid_protocol::pb::v1::read_response::Item;
use pyramid_protocol::pb::v1::{self as pb, Effect, Reason, Refusal};
use pyramid_storage::object_store::FaultRates;
use pyramid_writer::config::Config;
use pyramid_writer::log::admission::Limits;
use tokio::time::{sleep, timeout};

use crate::machine::Machine;
use crate::rights::{A, rights};
use crate::session::Session;
use crate::writer::{DEADLINE, Writer, append, read, refusal, subscription};

/// A budget of less than one file of the log.
const SMALL_BUDGET: [&str; 4] = ["--wal-bytes-max", "3000000", "--segment-bytes", "16777216"];

/// Sends appends without waiting for answers, in one session after another, until one is refused
/// with this text. Nothing else may be refused, but what comes behind it in its session.
async fn refused_in_flight(writer: &mut Writer, value: &str, text: &str) -> Refusal {
    let search = async {
        loop {
            let mut session = writer.session().await;
            for _ in 0..50 {
                session.send(append("a", &[value])).await;
            }
            for number in 1..=50 {
                match session.answer().await {
                    Ok(_) => {}
                    Err(refusal) if refusal.message.contains(text) => {
                        for _ in number..50 {
                            let later = session.answer().await.unwrap_err();
                            assert_eq!(later.reason(), Reason::SessionBroken, "{later:?}");
                        }
                        return refusal;
                    }
                    Err(refusal) => panic!("{refusal:?}"),
                }
            }
        }
    };
    timeout(DEADLINE, search).await.expect("one is refused")
}

fn check_slow_down(refusal: &Refusal) {
    assert_eq!(
        (refusal.reason(), refusal.effect(), refusal.retry),
        (Reason::ResourceExhausted, Effect::NoEffect, true)
    );
    assert!(refusal.retry_after_ms > 0, "{refusal:?}");
}

/// Starts a Writer that takes so many bytes in flight, in all and of one stream.
async fn limited(machine: &Machine, flags: &[&str], process: usize, stream: usize) -> Writer {
    let limits = Limits { process_bytes_max: process, stream_bytes_max: stream };
    let config = Config { admission: limits, ..machine.folder.config(flags) };
    let (mut writer, _) = machine.found_for_many(config).await;
    writer.put_stream("a").await;
    writer
}

#[tokio::test(start_paused = true)]
async fn too_much_in_flight_is_refused_and_later_taken() {
    for (process, stream, text) in
        [(3_000, 100_000, "the Writer has"), (100_000, 3_000, "the stream has")]
    {
        let machine = Machine::new();
        let mut writer = limited(&machine, &[], process, stream).await;
        let refusal = refused_in_flight(&mut writer, &"x".repeat(1_000), text).await;
        check_slow_down(&refusal);
        let next = writer.info("a").await.next_offset;
        // Alone, and larger than the budget.
        let appended = writer.append("a", &[&"x".repeat(200_000)]).await;
        assert!(appended.first_offset.unwrap() >= next);
        writer.stop().await;
    }
}

/// A pusher reads each of its streams with a call of its own.
#[tokio::test(start_paused = true)]
async fn thousands_of_reads_of_one_account_leave_room_for_its_appends() {
    const PODS: usize = 3;
    const READS: usize = 1_000;
    let machine = Machine::new();
    let (mut writer, tenants) = machine.found_for_many(machine.folder.config(&[])).await;
    let streams: Vec<_> = (0..10).map(|number| format!("s{number}")).collect();
    for stream in &streams {
        writer.put_rights(stream, rights(&[A], &[A], &[])).await;
    }
    let mut pods: Vec<_> = (0..PODS).map(|_| tenants.tenant(A)).collect();
    let mut reads = Vec::new();
    for pod in &mut pods {
        for stream in streams.iter().cycle().take(READS) {
            let request = pb::ReadRequest { follow: true, ..read(stream, 0) };
            let mut items = pod.calls.read(request).await.unwrap().into_inner();
            let first = items.message().await.unwrap().unwrap().item.unwrap();
            assert!(matches!(first, Item::Start(_)), "{first:?} after {} reads", reads.len());
            reads.push(items);
        }
    }
    for pod in &mut pods {
        let mut session = Session::open(&mut pod.calls).await;
        session.append(append("s0", &["x"])).await.unwrap();
    }
    drop(reads);
    writer.stop().await;
}

async fn wal_percent(writer: &mut Writer) -> u64 {
    let info = writer.admin.get_info(pb::GetInfoRequest {}).await.unwrap().into_inner();
    info.wal_bytes * 100 / info.wal_bytes_max
}

#[tokio::test(start_paused = true)]
async fn a_log_that_fills_up_slows_producers_down_before_it_refuses_them() {
    let machine = Machine::new();
    let flags = ["--wal-bytes-max", "4000000", "--segment-bytes", "16777216"];
    // Two appends fit into the whole budget, one into the part of it that is left.
    let mut writer = limited(&machine, &flags, 12_000, 100_000).await;
    // What is shipped would leave the log.
    machine.store.fail_at_random(FaultRates { fail_before: 1_000, ..FaultRates::default() }, 1);
    while wal_percent(&mut writer).await < 78 {
        writer.append("a", &[&"x".repeat(100_000)]).await;
    }
    let refusal = refused_in_flight(&mut writer, &"x".repeat(5_000), "fills up").await;
    check_slow_down(&refusal);
    assert!(wal_percent(&mut writer).await < 90);
    assert!(writer.append("a", &["one at a time goes on"]).await.first_offset.is_some());
    writer.stop().await;
}

fn check_full(refusal: &Refusal) {
    assert_eq!(
        (refusal.reason(), refusal.effect(), refusal.retry),
        (Reason::WalFull, Effect::NoEffect, true)
    );
    assert!(refusal.retry_after_ms > 0, "{refusal:?}");
    assert!(refusal.message.contains("--wal-bytes-max"), "it says what to do: {refusal:?}");
}

#[tokio::test(start_paused = true)]
async fn a_budget_of_less_than_a_file_of_the_log_is_free_again_once_all_is_shipped() {
    let machine = Machine::new();
    let mut writer = machine.found(&SMALL_BUDGET).await;
    writer.put_stream("a").await;
    let large = "x".repeat(250_000);
    // Three times the budget.
    for _ in 0..36 {
        let taken = async {
            while let Err(refusal) = writer.session().await.append(append("a", &[&large])).await {
                assert!(refusal.retry, "{refusal:?}");
                sleep(Duration::from_millis(refusal.retry_after_ms.into())).await;
            }
        };
        timeout(DEADLINE, taken).await.expect("the log is free again and again");
    }
    writer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_full_log_refuses_what_grows_and_goes_on_with_what_frees() {
    let machine = Machine::new();
    let store = &machine.store;
    let mut writer = machine.found(&SMALL_BUDGET).await;
    store.fail_at_random(FaultRates { fail_before: 1_000, ..FaultRates::default() }, 1);
    writer.put_stream("a").await;
    writer.put_stream("b").await;
    writer.put_subscription(subscription("s", 1, &["a"])).await.unwrap();
    writer.append("b", &["x"]).await;
    let large = "x".repeat(250_000);
    let mut expected = Vec::new();
    let full = loop {
        assert!(expected.len() < 12, "the budget of 3 MB holds 12 of 250 kB at most");
        match writer.session().await.append(append("a", &[&large])).await {
            Ok(appended) => expected.push((appended.first_offset.unwrap(), large.clone())),
            Err(refusal) => break refusal,
        }
    };
    check_full(&full);
    assert!(wal_percent(&mut writer).await >= 90);
    check_full(&writer.init_producer("a", "p", None).await.unwrap_err());
    check_full(&writer.put_subscription(subscription("t", 1, &["a"])).await.unwrap_err());
    let cluster_id = super::writer::CLUSTER.to_vec().into();
    let object = Some(pb::ObjectRef { uid: "u".into(), generation: 1, ..Default::default() });
    let stream = pb::PutStream { object, name: "c".into(), ..Default::default() };
    let request = pb::PutStreamsRequest { cluster_id, streams: vec![stream] };
    match writer.admin.put_streams(request).await.unwrap().into_inner().results.remove(0).result {
        Some(pb::put_stream_result::Result::Refused(refusal)) => check_full(&refusal),
        other => panic!("{other:?}"),
    }
    let request = pb::GetStreamRequest { stream: "c".into(), min_next_offset: None };
    let missing = refusal(writer.calls.get_stream(request).await.unwrap_err());
    assert_eq!(missing.reason(), Reason::NotFound);

    assert_eq!(writer.values("a", 0).await, expected);
    assert_eq!(writer.trim("b", 1).await, Ok(1));
    assert_eq!(writer.seal_only("a").await, expected.len() as u64);
    writer.delete_stream("b").await;
    assert!(store.faults_met() > 0, "the store fails");
    writer.stop().await;

    // A restart does not make it worse; a larger budget, or a store that works, mends it.
    let mut writer = machine.start(&SMALL_BUDGET).await;
    check_full(&writer.session().await.append(append("a", &["x"])).await.unwrap_err());
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
    store.mend();
    let mut writer = machine.start(&SMALL_BUDGET).await;
    let taken = async {
        while let Err(refusal) = writer.session().await.append(append("a", &["x"])).await {
            check_full(&refusal);
            sleep(Duration::from_millis(refusal.retry_after_ms.into())).await;
        }
    };
    timeout(DEADLINE, taken).await.expect("the log is free once all is shipped");
    writer.seal("a").await;
    expected.push((expected.len() as u64, "x".to_owned()));
    assert_eq!(writer.values("a", 0).await, expected);
    writer.stop().await;
}
