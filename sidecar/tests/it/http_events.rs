//! Tests server-sent events as a standard client sees them.

use std::time::Duration;

use pyramid_client::fake_writer::FakeWriter;
use pyramid_protocol::Records;
use pyramid_protocol::pb::v1 as pb;
use pyramid_pusher::config::Timing;
use pyramid_runtime::net::BoxIo;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::{Instant, sleep, timeout};

use crate::fake_application::FakeApplication;
use crate::local_limits::send;
use crate::{TestPusher, config, start_all, writer_with_stream};

/// The default timeout of httpx.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A client that fails on silence and on any status but 200, and otherwise reconnects.
struct EventSource<'a> {
    pusher: &'a TestPusher,
    query: &'static str,
    response: Option<BufReader<BoxIo>>,
    last_id: Option<String>,
    /// The value of each record, and the name of each other event.
    received: Vec<String>,
}

/// Returns the status and the rest of the response. With HTTP/1.0, the body is not chunked.
async fn get(pusher: &TestPusher, query: &str, headers: &str) -> (String, BufReader<BoxIo>) {
    let request = format!(
        "GET /v1/streams/a/records?{query} HTTP/1.0\r\nHost: localhost\r\nPyramid-Version: 1\r\n\
         Accept: text/event-stream\r\n{headers}\r\n"
    );
    let mut response = BufReader::new(send(pusher, &request).await);
    let status = read_line(&mut response).await.unwrap()[9..12].to_owned();
    while !read_line(&mut response).await.unwrap().is_empty() {}
    (status, response)
}

async fn read_line(response: &mut BufReader<BoxIo>) -> Option<String> {
    let mut line = String::new();
    let read = timeout(READ_TIMEOUT, response.read_line(&mut line)).await;
    (read.expect("the response is silent").unwrap() > 0).then(|| line.trim_end().to_owned())
}

impl<'a> EventSource<'a> {
    fn new(pusher: &'a TestPusher, query: &'static str) -> Self {
        Self {
            pusher,
            query,
            response: None,
            last_id: None,
            received: Vec::new(),
        }
    }

    /// Receives events for at least this long.
    async fn listen(&mut self, seconds: u64) {
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            if self.response.is_none() {
                let id = self
                    .last_id
                    .as_ref()
                    .map(|id| format!("Last-Event-ID: {id}\r\n"));
                let (status, response) =
                    get(self.pusher, self.query, &id.unwrap_or_default()).await;
                assert_eq!(status, "200");
                self.response = Some(response);
            }
            self.receive().await;
        }
    }

    /// Receives one event or comment.
    async fn receive(&mut self) {
        let mut name = None;
        let mut id = None;
        let mut data = None;
        loop {
            let Some(line) = read_line(self.response.as_mut().unwrap()).await else {
                self.response = None;
                sleep(Duration::from_secs(1)).await;
                return;
            };
            match line.split_once(": ") {
                Some(("event", text)) => name = Some(text.to_owned()),
                Some(("id", text)) => id = Some(text.to_owned()),
                Some(("data", text)) => data = Some(serde_json::from_str::<Value>(text).unwrap()),
                Some(_) => {}
                None => break,
            }
        }
        // The client for Node.js ignores an event without data, and also its id.
        let Some(data) = data else { return };
        self.last_id = id.or(self.last_id.take());
        self.received
            .push(name.unwrap_or_else(|| data["value"].as_str().unwrap().to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn break_before_the_first_record_loses_nothing() {
    let (writer, _application, pusher) = start_all().await;
    let mut source = EventSource::new(&pusher, "last=0");
    source.listen(10).await;
    source.response = None;
    writer.append("a", &["during the break"]);
    source.listen(10).await;
    assert_eq!(source.received, ["start", "start", "during the break"]);
}

/// Appends one batch to stream `a`, from pairs of a key and a value.
fn append_with_keys(writer: &FakeWriter, records: &[(&str, &str)]) {
    let record = |(key, value): &(&str, &str)| pb::Record {
        key: key.as_bytes().to_vec().into(),
        value: value.as_bytes().to_vec().into(),
        headers: Vec::new(),
        erased: false,
    };
    let records = Records::encode(&records.iter().map(record).collect::<Vec<_>>()).unwrap();
    writer.change(|state| state.streams.get_mut("a").unwrap().append(&records));
}

#[tokio::test(start_paused = true)]
async fn id_advances_past_records_of_other_keys() {
    let (writer, _application, pusher) = start_all().await;
    let mut source = EventSource::new(&pusher, "key=ann&last=0");
    source.listen(10).await;
    append_with_keys(
        &writer,
        &[("anna", "1"), ("ann", "2"), ("", "3"), ("bob", "4")],
    );
    source.listen(10).await;
    assert_eq!(source.received, ["start", "2", "progress"]);
    assert_eq!(
        source.last_id.as_ref().unwrap().rsplit(':').next(),
        Some("44")
    );
    source.response = None;
    append_with_keys(&writer, &[("bob", "5"), ("ann", "6")]);
    source.listen(10).await;
    assert_eq!(source.received, ["start", "2", "progress", "start", "6"]);
}

#[tokio::test(start_paused = true)]
async fn erased_record_is_read_but_matches_no_key() {
    let (writer, application, pusher) = start_all().await;
    application.change(|state| state.expects_erasures = true);
    append_with_keys(&writer, &[("ann", "1"), ("ann", "2"), ("", "3")]);
    writer.erase("a", |offset| offset == 40);
    for (query, expected) in [
        ("offset=40", vec!["", "2", "3"]),
        ("offset=40&key=ann", vec!["2"]),
        ("offset=40&key=", vec!["3"]),
    ] {
        let mut source = EventSource::new(&pusher, query);
        source.listen(10).await;
        source
            .received
            .retain(|it| it != "start" && it != "progress");
        assert_eq!(source.received, expected, "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_stream_gives_one_progress_event_per_second() {
    let (writer, _application, pusher) = start_all().await;
    let mut source = EventSource::new(&pusher, "key=ann&last=0");
    source.listen(1).await;
    let appends = async {
        for _ in 0..100 {
            append_with_keys(&writer, &[("bob", "")]);
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::join!(source.listen(15), appends);
    let count = source
        .received
        .iter()
        .filter(|it| *it == "progress")
        .count();
    assert!((5..=11).contains(&count), "{:?}", source.received);
}

/// The reads end at a limit or at the end of the stream, and the client reconnects each time.
#[tokio::test(start_paused = true)]
async fn limited_read_of_a_key_loses_nothing() {
    let (writer, _application, pusher) = start_all().await;
    append_with_keys(
        &writer,
        &[("ann", "1"), ("bob", ""), ("ann", "2"), ("bob", "")],
    );
    // A record of `ann` has 8 bytes.
    for query in [
        "key=ann&follow=false&max_records=1",
        "key=ann&follow=false&max_bytes=9",
    ] {
        let mut source = EventSource::new(&pusher, query);
        source.listen(10).await;
        source.received.retain(|it| it != "start");
        assert_eq!(source.received, ["1", "2", "progress"], "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn filter_that_cannot_be_applied_is_refused() {
    let (_writer, _application, pusher) = start_all().await;
    for query in ["key=ann&last=1", "key=ann&key=bob", "key_encoded=YQ"] {
        assert_eq!(get(&pusher, query, "").await.0, "400", "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn empty_last_event_id_counts_as_absent() {
    let (_writer, _application, pusher) = start_all().await;
    let mut source = EventSource::new(&pusher, "last=0");
    source.last_id = Some(String::new());
    source.listen(10).await;
    assert_eq!(source.received, ["start"]);
}

/// Starts a pusher with the default interval between position checks. With that of the other tests,
/// an idle hour would have 18,000 checks.
async fn start_with_rare_checks() -> (FakeWriter, FakeApplication, TestPusher) {
    let writer = writer_with_stream().await;
    let application = FakeApplication::start().await;
    let mut config = config(&writer, &[("s", &application)]);
    config.timing.idle_check = Timing::DEFAULT.idle_check;
    let pusher = TestPusher::start_with(&writer, config).await;
    (writer, application, pusher)
}

#[tokio::test(start_paused = true)]
async fn response_stays_open_for_an_idle_hour() {
    let (writer, _application, pusher) = start_with_rare_checks().await;
    let mut source = EventSource::new(&pusher, "last=0");
    source.listen(3_600).await;
    writer.append("a", &["late"]);
    source.listen(10).await;
    assert_eq!(source.received, ["start", "late"]);
}

#[tokio::test(start_paused = true)]
async fn long_outage_of_the_writer_loses_nothing() {
    let (writer, _application, pusher) = start_with_rare_checks().await;
    let mut before = EventSource::new(&pusher, "last=0");
    before.listen(10).await;
    let id = writer.inspect(|state| state.streams["a"].id);
    let values = writer.values("a");
    let address = writer.stop().await;
    let mut during = EventSource::new(&pusher, "offset=40");
    tokio::join!(before.listen(600), during.listen(600));
    let writer = FakeWriter::start_at(address, &["a"]).await;
    writer.change(|state| state.streams.get_mut("a").unwrap().id = id);
    writer.append("a", &values);
    writer.append("a", &["after the outage"]);
    tokio::join!(before.listen(120), during.listen(120));
    for mut source in [before, during] {
        assert!(source.received.iter().any(|it| it == "error"));
        source.received.retain(|it| it != "start" && it != "error");
        assert_eq!(source.received, ["after the outage"]);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_final_refusal_has_an_error_status() {
    let (writer, _application, pusher) = start_all().await;
    let mut open = Vec::new();
    for _ in 0..512 {
        open.push(get(&pusher, "last=0", "").await);
    }
    let (status, mut response) = get(&pusher, "last=0", "").await;
    let lines = [
        read_line(&mut response).await,
        read_line(&mut response).await,
    ];
    assert_eq!(status, "200");
    assert_eq!(lines.map(Option::unwrap), ["event: error", "retry: 1000"]);

    drop(open);
    sleep(READ_TIMEOUT).await;
    writer.delete("a");
    assert_eq!(get(&pusher, "last=0", "").await.0, "404");
}

#[tokio::test(start_paused = true)]
async fn position_as_an_offset_is_refused_with_advice() {
    let (_writer, _application, pusher) = start_all().await;
    let (status, mut response) = get(&pusher, "offset=7:0:1", "").await;
    let problem = read_line(&mut response).await.unwrap();
    assert_eq!(status, "400");
    assert!(
        problem.contains("to start at a position, use from"),
        "{problem}"
    );
}
