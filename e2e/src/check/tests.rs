//! Hand-made histories: for each rule some that break it and the nearest that do not.
//!
//! C2, C3, C5.
//!
//! C1 and C4.
//!
//! What a run must have done, and the verdict.
//!
//! A recovery may lose what was not shipped, and nothing else.

mod delivery;
mod ordering;
mod random;

use std::collections::BTreeMap;

use super::{Least, Report, Rule, check};
use crate::check::{Loss, Malformed};
use crate::history::{Call, Event, Fault, Line, Outcome, Phase, Piece, Producer, ReadPath};

const STREAM: &str = "orders";

/// A history in the making. Each method that takes no time of its own is an operation that ends
/// before the next one begins.
#[derive(Clone, Default)]
struct Story {
    lines: Vec<Line>,
    next_op: u64,
}

impl Story {
    fn line(&mut self, process: &str, event: Event) {
        let t_ns = self.lines.len() as u64;
        self.lines.push(Line { t_ns, process: process.to_owned(), event });
    }

    fn begin(&mut self, process: &str, call: Call) -> u64 {
        let op = self.next_op;
        self.next_op += 1;
        self.line(process, Event::Invoke { op, call });
        op
    }

    fn end(&mut self, op: u64, result: Outcome) {
        self.line("anybody", Event::Ok { op, result });
    }

    fn done(mut self, process: &str, call: Call, result: Outcome) -> Self {
        let op = self.begin(process, call);
        self.end(op, result);
        self
    }

    /// Acknowledged at this offset.
    fn append(self, records: &[u64], first: u64) -> Self {
        self.done("producer", append(records), appended(records, first))
    }

    /// Refused for certain.
    fn refused(mut self, records: &[u64]) -> Self {
        let op = self.begin("producer", append(records));
        self.line("producer", Event::Fail { op, reason: "FENCED".into(), next: None });
        self
    }

    /// Nobody knows.
    fn unanswered(mut self, records: &[u64]) -> Self {
        let op = self.begin("producer", append(records));
        self.line("producer", Event::Unknown { op, reason: "cut off".into() });
        self
    }

    /// A read in the middle of the run.
    fn read(self, from: u64, records: &[u64]) -> Self {
        let pieces = vec![Piece { first: from, records: records.to_vec() }];
        self.done("reader", read(from, false), Outcome::Read { pieces, caught_up: None })
    }

    /// A read of everything at the end.
    fn complete(self, records: &[u64]) -> Self {
        self.complete_by(ReadPath::Writer, records)
    }

    /// Each way of reading is a session of its own.
    fn complete_by(self, path: ReadPath, records: &[u64]) -> Self {
        let session = 1 + path as u64;
        let call = Call::Read { stream: STREAM.into(), session, from: 0, path, complete: true };
        let pieces = vec![Piece { first: 0, records: records.to_vec() }];
        let caught_up = Some(records.len() as u64);
        self.done("judge", call, Outcome::Read { pieces, caught_up })
    }

    fn report(&self) -> Report {
        let faults = BTreeMap::new();
        let least = Least { acknowledged_records: 0, sealed_chunks: 0, faults };
        check(&self.lines, &least).unwrap()
    }

    /// How often each rule is violated.
    fn violated(&self) -> BTreeMap<Rule, u64> {
        self.report().violated
    }
}

fn append(records: &[u64]) -> Call {
    append_with(records, None)
}

fn append_with(records: &[u64], producer: Option<Producer>) -> Call {
    let records = records.to_vec();
    Call::Append { stream: STREAM.into(), session: 0, records, expected: None, producer }
}

fn appended(records: &[u64], first: u64) -> Outcome {
    let next = Some(first + records.len() as u64);
    Outcome::Appended { first: Some(first), next, duplicate: false }
}

fn read(from: u64, complete: bool) -> Call {
    let path = ReadPath::Writer;
    Call::Read { stream: STREAM.into(), session: 0, from, path, complete }
}

/// One violation of this rule and none of another.
fn only(rule: Rule) -> BTreeMap<Rule, u64> {
    BTreeMap::from([(rule, 1)])
}

fn none() -> BTreeMap<Rule, u64> {
    BTreeMap::new()
}

/// Two acknowledged appends of two records.
fn two_appends() -> Story {
    Story::default().append(&[10, 11], 0).append(&[12, 13], 2)
}

#[test]
fn acknowledged_appends_at_their_offsets_pass() {
    let report = two_appends().complete(&[10, 11, 12, 13]).report();
    assert_eq!(report.violated, none());
    assert_eq!((report.counts.acknowledged, report.counts.logged), (4, 4));
    assert_eq!((report.counts.lost, report.counts.duplicated, report.counts.reordered), (0, 0, 0));
}

#[test]
fn a_lost_suffix_is_found() {
    let report = two_appends().complete(&[10, 11]).report();
    assert_eq!(report.violated, BTreeMap::from([(Rule::Acknowledged, 2)]));
    assert_eq!(report.counts.lost, 2);
}

#[test]
fn a_lost_first_append_is_found() {
    let report = two_appends().complete(&[12, 13]).report();
    // The two that are lost, and the two that moved into their place.
    assert_eq!(report.violated, BTreeMap::from([(Rule::Acknowledged, 4)]));
    assert_eq!((report.counts.lost, report.counts.reordered), (2, 2));
}

#[test]
fn one_lost_record_of_an_append_is_found() {
    let report = two_appends().complete(&[10, 11, 12]).report();
    assert_eq!(report.violated, BTreeMap::from([(Rule::Acknowledged, 1), (Rule::Batch, 1)]));
    assert_eq!(report.counts.lost, 1);
}

#[test]
fn appends_that_changed_places_are_found() {
    let report = two_appends().complete(&[12, 13, 10, 11]).report();
    // Also in time: the first was answered before the second was sent.
    assert_eq!(report.violated, BTreeMap::from([(Rule::Acknowledged, 4), (Rule::RealTime, 1)]));
    assert_eq!((report.counts.lost, report.counts.reordered), (0, 4));
}

#[test]
fn an_acknowledgement_of_the_wrong_length_is_found() {
    let outcome = Outcome::Appended { first: Some(0), next: Some(1), duplicate: false };
    let story = Story::default().done("producer", append(&[10, 11]), outcome);
    assert_eq!(story.complete(&[10, 11]).violated(), only(Rule::Acknowledged));
}

#[test]
fn only_a_duplicate_may_be_acknowledged_without_its_offsets() {
    for (duplicate, violated) in [(true, none()), (false, only(Rule::Acknowledged))] {
        let outcome = Outcome::Appended { first: None, next: None, duplicate };
        let story = Story::default().done("producer", append(&[10]), outcome);
        assert_eq!(story.complete(&[10]).violated(), violated, "duplicate: {duplicate}");
    }
}

#[test]
fn a_lost_duplicate_without_offsets_is_found() {
    let outcome = Outcome::Appended { first: None, next: None, duplicate: true };
    let story = Story::default().done("producer", append(&[10]), outcome);
    assert_eq!(story.complete(&[]).violated(), only(Rule::Acknowledged));
}

#[test]
fn a_copy_of_an_acknowledged_append_is_found() {
    let report = two_appends().complete(&[10, 11, 12, 13, 12, 13]).report();
    assert_eq!(report.violated, BTreeMap::from([(Rule::NotMore, 2)]));
    assert_eq!(report.counts.duplicated, 2);
}

#[test]
fn a_record_that_nobody_sent_is_found() {
    let report = two_appends().complete(&[10, 11, 12, 13, 99]).report();
    assert_eq!(report.violated, only(Rule::NotMore));
    assert_eq!(report.counts.invented, 1);
}

#[test]
fn a_record_of_another_stream_is_found() {
    let call = Call::Append {
        stream: "others".into(),
        session: 0,
        records: vec![99],
        expected: None,
        producer: None,
    };
    let others = Call::Read {
        stream: "others".into(),
        session: 0,
        from: 0,
        path: ReadPath::Writer,
        complete: true,
    };
    let all =
        Outcome::Read { pieces: vec![Piece { first: 0, records: vec![99] }], caught_up: Some(1) };
    let story = two_appends().done("producer", call, appended(&[99], 0)).done("judge", others, all);
    assert_eq!(story.clone().complete(&[10, 11, 12, 13]).violated(), none());
    assert_eq!(story.complete(&[10, 11, 12, 13, 99]).violated(), only(Rule::NotMore));
}

#[test]
fn a_refused_append_stays_away() {
    let story = Story::default().append(&[10], 0).refused(&[11]);
    let report = story.clone().complete(&[10]).report();
    assert_eq!((report.violated, report.counts.refused), (none(), 1));
    let report = story.complete(&[10, 11]).report();
    assert_eq!(report.violated, only(Rule::NotMore));
    assert_eq!(report.counts.invented, 1);
}

#[test]
fn an_unanswered_append_is_there_once_or_not_at_all() {
    let story = Story::default().append(&[10], 0).unanswered(&[11]);
    let report = story.clone().complete(&[10]).report();
    assert_eq!((report.violated, report.counts.unknown_not_found), (none(), 1));
    let report = story.clone().complete(&[10, 11]).report();
    assert_eq!((report.violated, report.counts.unknown_found), (none(), 1));
    let report = story.complete(&[10, 11, 11]).report();
    assert_eq!((report.violated, report.counts.duplicated), (only(Rule::NotMore), 1));
}

#[test]
fn an_append_that_never_ended_counts_as_unanswered() {
    let mut story = Story::default().append(&[10], 0);
    story.begin("producer", append(&[11]));
    for log in [&[10][..], &[10, 11]] {
        assert_eq!(story.clone().complete(log).violated(), none(), "{log:?}");
    }
}

#[test]
fn a_retry_that_is_refused_leaves_the_first_attempt_unknown() {
    let story = Story::default().unanswered(&[10]).refused(&[10]);
    for log in [&[10][..], &[]] {
        let report = story.clone().complete(log).report();
        assert_eq!((report.violated, report.counts.retried), (none(), 1), "{log:?}");
    }
}

#[test]
fn an_unanswered_append_that_is_there_in_part_is_found() {
    let story = Story::default().append(&[9], 0).unanswered(&[10, 11, 12]);
    assert_eq!(story.clone().complete(&[9, 10, 11, 12]).violated(), none());
    for torn in [&[9, 10, 11][..], &[9, 11, 12], &[9, 10, 12]] {
        assert_eq!(story.clone().complete(torn).violated(), only(Rule::Batch), "{torn:?}");
    }
}

#[test]
fn appends_that_are_mixed_are_found() {
    let story = Story::default().unanswered(&[10, 11]).unanswered(&[12, 13]);
    assert_eq!(story.clone().complete(&[12, 13, 10, 11]).violated(), none());
    let mixed = story.complete(&[10, 12, 11, 13]);
    assert_eq!(mixed.violated(), BTreeMap::from([(Rule::Batch, 2)]));
}

#[test]
fn an_append_in_the_wrong_inner_order_is_found() {
    let story = Story::default().unanswered(&[10, 11]);
    assert_eq!(story.complete(&[11, 10]).violated(), only(Rule::Batch));
}

#[test]
fn a_history_that_is_none_is_refused() {
    let least = &Least { acknowledged_records: 0, sealed_chunks: 0, faults: BTreeMap::new() };
    let mut twice = Story::default();
    twice.line("a", Event::Invoke { op: 1, call: append(&[1]) });
    twice.line("a", Event::Invoke { op: 1, call: append(&[2]) });
    assert_eq!(check(&twice.lines, least), Err(Malformed::BeginsTwice { line: 1, op: 1 }));

    let mut no_begin = Story::default();
    no_begin.end(7, appended(&[1], 0));
    assert_eq!(check(&no_begin.lines, least), Err(Malformed::EndsWithoutBegin { line: 0, op: 7 }));

    let wrong = Story::default().done("a", append(&[1]), Outcome::Tail { next: 1 });
    assert_eq!(check(&wrong.lines, least), Err(Malformed::WrongResult { line: 1, op: 0 }));

    let empty = Story::default().append(&[], 0);
    assert_eq!(check(&empty.lines, least), Err(Malformed::EmptyAppend { line: 0 }));

    let shared = Story::default().append(&[1, 2], 0).append(&[2, 3], 2);
    assert_eq!(check(&shared.lines, least), Err(Malformed::RecordOfTwoAppends { record: 2 }));
    let shared = Story::default().append(&[1, 2], 0).append(&[3, 2], 2);
    assert_eq!(check(&shared.lines, least), Err(Malformed::RecordOfTwoAppends { record: 2 }));

    let mut back = Story::default().append(&[1], 0);
    back.lines[0].t_ns = 2;
    assert_eq!(check(&back.lines, least), Err(Malformed::ClockWentBack { line: 1 }));
}

fn three_records() -> Story {
    Story::default().append(&[10, 11], 0).append(&[12], 2)
}

const LOG: [u64; 3] = [10, 11, 12];

fn complete_read(pieces: &[(u64, &[u64])], caught_up: Option<u64>) -> (Call, Outcome) {
    let pieces = pieces
        .iter()
        .map(|(first, records)| Piece { first: *first, records: records.to_vec() })
        .collect();
    (read(0, true), Outcome::Read { pieces, caught_up })
}

#[test]
fn a_complete_read_in_pieces_passes() {
    let (call, whole) = complete_read(&[(0, &[10, 11]), (2, &[12])], Some(3));
    assert_eq!(three_records().done("judge", call, whole).violated(), none());
}

#[test]
fn every_way_of_reading_gives_the_same() {
    let story = three_records().complete(&LOG);
    for path in [ReadPath::Chunks, ReadPath::Pusher] {
        assert_eq!(story.clone().complete_by(path, &LOG).violated(), none(), "{path:?}");
        // Another record, one less: also C4, since each complete read is a read too.
        let other = story.clone().complete_by(path, &[10, 11, 13]);
        let both = BTreeMap::from([(Rule::Complete, 1), (Rule::Prefix, 1)]);
        assert_eq!(other.violated(), both, "{path:?}");
        let short = story.clone().complete_by(path, &LOG[..2]);
        assert_eq!(short.violated(), only(Rule::Complete), "{path:?}");
    }
}

#[test]
fn a_gap_in_a_complete_read_is_found() {
    let (call, gap) = complete_read(&[(0, &[10]), (2, &[12])], Some(3));
    let violated = three_records().complete(&LOG).done("judge", call, gap).violated();
    // The gap, the end that does not follow from it, the two logs that differ; C4 sees the gap too.
    assert_eq!(violated, BTreeMap::from([(Rule::Complete, 3), (Rule::Prefix, 1)]));
}

#[test]
fn a_complete_read_that_does_not_reach_the_end_is_found() {
    for (caught_up, prefix) in [(None, none()), (Some(4), only(Rule::Prefix))] {
        let (call, outcome) = complete_read(&[(0, &LOG)], caught_up);
        let mut expected = prefix;
        expected.insert(Rule::Complete, 1);
        assert_eq!(three_records().done("judge", call, outcome).violated(), expected);
    }
}

#[test]
fn a_stream_without_a_complete_read_is_found() {
    let report = Story::default().unanswered(&[10]).report();
    assert_eq!(report.violated, only(Rule::Complete));
}

#[test]
fn cuts_of_the_log_pass() {
    for (from, to) in [(0, 0), (0, 1), (0, 3), (1, 3), (2, 3), (3, 3)] {
        let records = &LOG[from..to];
        let report = three_records().read(from as u64, records).complete(&LOG).report();
        assert_eq!(report.violated, none(), "{from} to {to}");
        assert_eq!(report.counts.read, (to - from) as u64 + 3);
    }
}

#[test]
fn a_read_of_another_history_is_found() {
    // Another order, another record, more than there is, one left out.
    for stale in [&[11, 10][..], &[10, 99], &[10, 11, 12, 13], &[10, 12]] {
        let violated = three_records().unanswered(&[13]).read(0, stale).complete(&LOG).violated();
        assert_eq!(violated, only(Rule::Prefix), "{stale:?}");
    }
}

#[test]
fn a_read_that_skips_or_starts_elsewhere_is_found() {
    let pieces = |first: u64, second: u64| {
        vec![
            Piece { first, records: vec![10 + first] },
            Piece { first: second, records: vec![10 + second] },
        ]
    };
    for (first, second, expected) in [
        (0, 1, none()),
        (0, 2, only(Rule::Prefix)),
        (1, 2, only(Rule::Prefix)),
        (0, 0, only(Rule::Prefix)),
    ] {
        let outcome = Outcome::Read { pieces: pieces(first, second), caught_up: None };
        let story = three_records().done("reader", read(0, false), outcome).complete(&LOG);
        assert_eq!(story.violated(), expected, "{first}, {second}");
    }
}

#[test]
fn a_record_that_is_read_before_it_is_sent_is_found() {
    let story = Story::default().read(0, &[10]).append(&[10], 0).complete(&[10]);
    assert_eq!(story.violated(), only(Rule::Prefix));

    // While the append is on its way it may be seen.
    let mut story = Story::default();
    let op = story.begin("producer", append(&[10]));
    let mut story = story.read(0, &[10]);
    story.end(op, appended(&[10], 0));
    assert_eq!(story.complete(&[10]).violated(), none());
}

#[test]
fn a_read_that_misnames_its_end_is_found() {
    for (caught_up, expected) in [(3, none()), (2, only(Rule::Prefix)), (4, only(Rule::Prefix))] {
        let outcome = Outcome::Read {
            pieces: vec![Piece { first: 1, records: vec![11, 12] }],
            caught_up: Some(caught_up),
        };
        let story = three_records().done("reader", read(1, false), outcome).complete(&LOG);
        assert_eq!(story.violated(), expected, "caught up at {caught_up}");
    }
}

/// A faultless run with this much in it.
fn run(records: u64, chunks: u64, faults: &[Fault]) -> Story {
    let log: Vec<u64> = (0..records).collect();
    let mut story = Story::default();
    for (id, fault) in (0_u64..).zip(faults) {
        for phase in [Phase::Begin, Phase::Confirmed, Phase::End] {
            story.line("faults", Event::Fault { id, fault: *fault, phase });
        }
    }
    let call = Call::Chunks { stream: STREAM.into() };
    story.append(&log, 0).complete(&log).done("judge", call, Outcome::Chunks { count: chunks })
}

fn verdict(story: &Story) -> Result<Report, Box<Report>> {
    let faults = Fault::KILLS.map(|fault| (fault, 1)).into();
    let least = Least { acknowledged_records: 10_000, sealed_chunks: 10, faults };
    check(&story.lines, &least).unwrap().verdict()
}

#[test]
fn a_run_that_did_the_least_passes() {
    let report = verdict(&run(10_000, 10, &Fault::KILLS)).unwrap();
    assert_eq!(report.counts.acknowledged, 10_000);
    assert_eq!(report.counts.sealed_chunks, 10);
    assert_eq!(report.counts.faults, Fault::KILLS.map(|fault| (fault, 1)).into());
}

#[test]
fn a_run_that_did_less_is_too_quiet() {
    let without = |missing: usize| {
        let mut faults = Fault::KILLS.to_vec();
        faults.remove(missing);
        faults
    };
    let runs = [
        (run(9_999, 10, &Fault::KILLS), "9999 acknowledged records, at least 10000 are needed"),
        (run(10_000, 9, &Fault::KILLS), "9 sealed chunks, at least 10 are needed"),
        (run(10_000, 10, &without(0)), "0 confirmed faults KillWriter, at least 1 are needed"),
        (run(10_000, 10, &without(1)), "0 confirmed faults KillPusher, at least 1 are needed"),
        (run(10_000, 10, &without(2)), "0 confirmed faults KillApplication, at least 1 are needed"),
    ];
    for (story, quiet) in runs {
        let report = verdict(&story).unwrap_err();
        assert_eq!((report.too_quiet, report.violated), (vec![quiet.to_owned()], none()));
    }
}

#[test]
fn a_fault_that_was_not_confirmed_does_not_count() {
    let mut story = run(10_000, 10, &Fault::KILLS);
    for line in &mut story.lines {
        if let Event::Fault { fault: Fault::KillPusher, phase, .. } = &mut line.event {
            *phase = Phase::Begin;
        }
    }
    assert_eq!(verdict(&story).unwrap_err().too_quiet.len(), 1);
}

#[test]
fn a_fault_that_was_confirmed_twice_counts_once() {
    let mut story = run(1, 0, &[Fault::KillWriter]);
    let phase = Phase::Confirmed;
    story.line("faults", Event::Fault { id: 0, fault: Fault::KillWriter, phase });
    assert_eq!(story.report().counts.faults, BTreeMap::from([(Fault::KillWriter, 1)]));
}

#[test]
fn the_newest_count_of_chunks_is_taken() {
    let call = Call::Chunks { stream: STREAM.into() };
    let story = run(1, 3, &[]).done("judge", call, Outcome::Chunks { count: 5 });
    assert_eq!(story.report().counts.sealed_chunks, 5);
}

#[test]
fn a_loud_run_with_a_violation_fails() {
    let story = run(10_000, 10, &Fault::KILLS).read(0, &[1]);
    let report = verdict(&story).unwrap_err();
    assert_eq!((report.too_quiet.len(), report.violated), (0, only(Rule::Prefix)));
}

#[test]
fn a_report_names_what_is_wrong() {
    let text = run(3, 0, &[]).read(0, &[2]).report().to_string();
    assert!(text.contains("VIOLATED: C4 prefix, 1 times"), "{text}");
    assert!(text.contains("  C4 prefix, stream orders: operation 3: "), "{text}");
}

#[test]
fn many_violations_are_counted_and_the_first_are_told() {
    let log: Vec<u64> = (0..100).collect();
    let report = Story::default().append(&log, 0).complete(&[]).report();
    assert_eq!(report.violated, BTreeMap::from([(Rule::Acknowledged, 100)]));
    assert_eq!((report.violations.len(), report.counts.lost), (10, 100));
}

fn push(story: Story, base: u64, records: &[u64]) -> Story {
    let next = base + records.len() as u64;
    let (subscription, stream) = ("till".to_owned(), STREAM.to_owned());
    let call = Call::Push { subscription, stream, base: Some(base), next, records: records.into() };
    story.done("application", call, Outcome::Accepted { next })
}

/// The application has no position, and starts with the first record.
fn first_push(story: Story) -> Story {
    let (subscription, stream) = ("till".to_owned(), STREAM.to_owned());
    let call = Call::Push { subscription, stream, base: None, next: 0, records: Vec::new() };
    story.done("application", call, Outcome::Accepted { next: 0 })
}

/// Three appends that are read and pushed, and the recovery with this cut.
fn recovered(cut: u64) -> (Story, Loss) {
    let story = Story::default().append(&[1, 2], 0).append(&[3], 2).append(&[4], 3);
    let story = first_push(story.read(0, &[1, 2, 3]).read(3, &[4]));
    let story = push(push(story, 0, &[1, 2]), 2, &[3, 4]);
    let loss = Loss { lines: story.lines.len(), cuts: BTreeMap::from([(STREAM.to_owned(), cut)]) };
    (story, loss)
}

fn forget(story: &Story, loss: &Loss) -> Story {
    Story { lines: loss.forget(&story.lines), ..*story }
}

#[test]
fn what_was_behind_the_cut_may_be_gone() {
    let (story, loss) = recovered(2);
    let story = push(story.append(&[5], 2), 2, &[5]).read(0, &[1, 2, 5]).complete(&[1, 2, 5]);
    assert_ne!(story.violated(), none());
    assert_eq!(forget(&story, &loss).violated(), none());
}

#[test]
fn what_was_before_the_cut_may_not_be_gone() {
    let (story, loss) = recovered(3);
    let story = forget(&story.complete(&[1, 2]), &loss);
    assert!(story.violated().contains_key(&Rule::Acknowledged), "{:?}", story.violated());
}

#[test]
fn what_comes_after_the_recovery_may_not_be_lost() {
    let (story, loss) = recovered(2);
    let story = forget(&story.append(&[5], 2).complete(&[1, 2]), &loss);
    assert_eq!(story.violated(), only(Rule::Acknowledged));
}
