//! A session's messages and state, on a manual clock.

use tokio::sync::mpsc;

use super::*;
use crate::payload::Encoded;

const SECOND: Duration = Duration::from_secs(1);

fn at(seconds: u32) -> Moment {
    SECOND * seconds
}

/// A session and what it writes.
struct Bench {
    session: Session,
    written: mpsc::UnboundedReceiver<proto::WorkerMessage>,
}

impl Bench {
    fn new(answer: &proto::Registered) -> Self {
        let mut session = Session::new(proto::Register::default(), 4 * 1024 * 1024);
        session.opening(Moment::ZERO);
        let (send_queue, written) = mpsc::unbounded_channel();
        session.registered(answer, send_queue, Moment::ZERO);
        Self { session, written }
    }

    /// A session of the present version with a TTL of 30 s.
    fn open() -> Self {
        Self::new(&accepted())
    }

    fn take(&mut self) -> Vec<FromWorker> {
        std::iter::from_fn(|| self.written.try_recv().ok())
            .filter_map(|messages| messages.message)
            .collect()
    }

    fn lease(&mut self, leases: &[u64], now: Moment) -> Vec<Arc<RunningAttempt>> {
        let leases = leases.iter().map(|lease| lease_of(*lease)).collect();
        self.receive(FromServer::Leases(proto::LeaseBatch { leases }), now).begun
    }

    fn receive(&mut self, message: FromServer, now: Moment) -> Received {
        self.session
            .receive(proto::ServerMessage { message: Some(message), ..Default::default() }, now)
    }

    fn receipt(&mut self, reports: u64, heartbeats: u64) {
        self.receive(
            FromServer::Receipt(proto::Receipt { reports, heartbeats, ..Default::default() }),
            at(1),
        );
    }

    /// Breaks the stream and registers again with this answer; returns what was lost.
    fn resume(
        &mut self,
        answer: &proto::Registered,
        now: Moment,
    ) -> (Option<proto::Resume>, Vec<u64>) {
        self.session.broken();
        let Some(FromWorker::Register(register)) = self.session.opening(now).message else {
            panic!("the first message is no registration");
        };
        let (send_queue, written) = mpsc::unbounded_channel();
        self.written = written;
        let lost = self.session.registered(answer, send_queue, now);
        (register.resume, lost.iter().map(|run| run.lease()).collect())
    }
}

fn accepted() -> proto::Registered {
    proto::Registered {
        protocol_version: PROTOCOL_VERSION,
        lease_ttl_s: Some(30.0),
        session_token: Bytes::from_static(b"token"),
        ..proto::Registered::default()
    }
}

fn lease_of(lease: u64) -> proto::Lease {
    proto::Lease { lease, task_id: 1000 + lease, attempt: 1, ..proto::Lease::default() }
}

fn completed(size: usize) -> Outcome {
    Outcome::Completed(Encoded { payload: vec![0; size], content_type: String::new() })
}

fn reports_in(messages: Vec<FromWorker>) -> Vec<(u64, Vec<proto::Report>)> {
    let reports = |message| match message {
        FromWorker::Reports(reports) => Some((reports.number, reports.reports)),
        _ => None,
    };
    messages.into_iter().filter_map(reports).collect()
}

fn beats_in(messages: Vec<FromWorker>) -> Vec<proto::Heartbeats> {
    let beats = |message| match message {
        FromWorker::Heartbeats(beats) => Some(beats),
        _ => None,
    };
    messages.into_iter().filter_map(beats).collect()
}

/// Every third of the TTL one message names all leases; the last one, empty, says that none is left
/// (WP-23).
#[test]
fn beats_every_third_of_the_ttl() {
    let mut bench = Bench::open();
    let run = bench.lease(&[5], at(1)).remove(0);
    assert_eq!(bench.session.next_tick(), at(10));
    bench.session.tick(at(10));
    let beat = beats_in(bench.take()).remove(0);
    assert_eq!((beat.leases, beat.last_lease, beat.number), (vec![5], 5, 1));
    bench.session.report(vec![(run, completed(1))], at(11));
    bench.take();
    bench.session.tick(at(20));
    let last = beats_in(bench.take()).remove(0);
    assert_eq!((last.leases, last.number), (vec![], 2));
    bench.session.tick(at(30));
    assert_eq!(bench.take(), []);
}

/// An idle worker keeps the interval that it has stated, unless the server is too old (WP-23).
#[test]
fn beats_while_idle_as_stated() {
    for (protocol_version, expected) in [(7, vec![]), (8, vec![at(25), at(50)])] {
        let mut bench = Bench::new(&proto::Registered { protocol_version, ..accepted() });
        bench.session.register.heartbeat_ms = 25_000;
        let mut sent = Vec::new();
        for _ in 0..6 {
            let now = bench.session.next_tick();
            bench.session.tick(now);
            sent.extend(beats_in(bench.take()).iter().map(|_| now));
        }
        assert_eq!(sent, expected);
    }
}

/// A lease ends one TTL after the last heartbeat with a receipt was sent (WP-24).
#[test]
fn leases_end_by_the_workers_own_clock() {
    let mut bench = Bench::open();
    let run = bench.lease(&[1], at(0)).remove(0);
    bench.session.tick(at(10));
    bench.session.tick(at(20));
    bench.receipt(0, 1);
    assert!(bench.session.tick(at(39)).is_empty());
    assert_eq!(bench.session.tick(at(40)).len(), 1);
    assert_eq!(run.stop(), Some(Stop::Expired));
    assert!(run.cancelled.is_cancelled());
    assert!(bench.session.tick(at(41)).is_empty());
}

/// A lease with a TTL of its own counts by that one.
#[test]
fn leases_may_have_a_ttl_of_their_own() {
    let mut bench = Bench::open();
    let lease = proto::Lease { lease_ttl_s: Some(3.0), ..lease_of(1) };
    bench.receive(FromServer::Lease(lease), at(0));
    assert_eq!(bench.session.next_tick(), at(1));
    assert_eq!(bench.session.tick(at(3)).len(), 1);
}

/// A lease that was seen, running or ended, is ignored (WP-12).
#[test]
fn leases_seen_before_are_ignored() {
    let mut bench = Bench::open();
    let run = bench.lease(&[1], at(0)).remove(0);
    assert!(bench.lease(&[1], at(1)).is_empty());
    bench.session.report(vec![(run, completed(1))], at(1));
    assert!(bench.lease(&[1], at(2)).is_empty());
    assert_eq!(bench.lease(&[2], at(2)).len(), 1);
}

/// What ends together is reported together, numbered from 1, and kept until its receipt (WP-20 …
/// WP-22).
#[test]
fn reports_are_kept_until_their_receipt() {
    let mut bench = Bench::open();
    let runs = bench.lease(&[1, 2, 3], at(0));
    let [first, second, third] = runs.try_into().unwrap_or_else(|_| panic!("three runs"));
    bench.session.report(vec![(first, completed(1)), (second, completed(1))], at(1));
    bench.session.report(vec![(third, completed(1))], at(1));
    let reports = reports_in(bench.take());
    assert_eq!(
        reports.iter().map(|(n, reports)| (*n, reports.len())).collect::<Vec<_>>(),
        [(1, 2), (2, 1)]
    );
    bench.receipt(1, 0);
    assert_eq!(bench.session.unconfirmed_tasks(), [1003]);
    bench.receipt(2, 0);
    assert!(bench.session.is_settled());
}

/// Reports are split by count and by size (WP-20).
#[test]
fn reports_are_split_by_count_and_size() {
    let mut bench = Bench::open();
    let leases: Vec<u64> = (1..=501).collect();
    let runs = bench.lease(&leases, at(0));
    bench.session.report(runs.into_iter().map(|run| (run, completed(1))).collect(), at(1));
    let sizes: Vec<usize> = reports_in(bench.take()).iter().map(|(_, list)| list.len()).collect();
    assert_eq!(sizes, [500, 1]);
    let runs = bench.lease(&[601, 602, 603], at(2));
    let big = runs.into_iter().map(|run| (run, completed(3 * 1024 * 1024))).collect();
    bench.session.report(big, at(2));
    let reports = reports_in(bench.take());
    assert_eq!(reports.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [3, 4, 5]);
}

/// An output that no message can carry is a permanent failure, found before sending (WP-18, R19).
// Covers R19.
#[test]
fn outputs_too_large_fail_for_good() {
    let limit = 1024 * 1024;
    let mut bench = Bench::new(&proto::Registered { max_message_bytes: limit, ..accepted() });
    let most = limit as usize - MESSAGE_ROOM;
    let runs = bench.lease(&[1, 2], at(0));
    let sizes = [most, most + 1];
    bench.session.report(runs.into_iter().zip(sizes.map(completed)).collect(), at(1));
    let reported: Vec<Report> = reports_in(bench.take())
        .into_iter()
        .flat_map(|(_, reports)| reports)
        .filter_map(|report| report.report)
        .collect();
    assert!(matches!(&reported[0], Report::Complete(complete) if complete.output.len() == most));
    let text = format!("output too large ({} > {most})", most + 1);
    assert!(matches!(&reported[1], Report::Fail(fail) if fail.permanent && fail.message == text));
}

/// An aborted lease is reported as cancelled, whatever its handler returned (WP-15, WP-16).
#[test]
fn aborted_leases_end_as_cancelled() {
    let mut bench = Bench::open();
    let run = bench.lease(&[1], at(0)).remove(0);
    let aborts = [1, 99].map(|lease| proto::Abort { lease, reason: "client".to_owned() });
    let batch = proto::AbortBatch { aborts: aborts.to_vec() };
    assert_eq!(bench.receive(FromServer::Aborts(batch.clone()), at(1)).stopped.len(), 1);
    assert!(bench.receive(FromServer::Aborts(batch), at(1)).stopped.is_empty());
    assert_eq!(run.stop_reason(), "client");
    bench.session.tick(at(10));
    assert_eq!(beats_in(bench.take()).remove(0).leases, [1]);
    bench.session.report(vec![(run, completed(1))], at(11));
    let report = reports_in(bench.take()).remove(0).1.remove(0);
    assert_eq!(
        report.report,
        Some(Report::Cancelled(proto::Cancelled { lease: 1, ..Default::default() }))
    );
}

/// A resume names every lease without receipt; the adopted go on, the others stop, reports above
/// those seen are sent again (WP-30 … WP-33).
#[test]
fn a_resume_names_running_and_finished_leases() {
    let mut bench = Bench::open();
    let runs = bench.lease(&[1, 2, 3, 4], at(0));
    bench.session.report(vec![(Arc::clone(&runs[0]), completed(1))], at(1));
    bench.session.report(vec![(Arc::clone(&runs[1]), completed(1))], at(1));
    let answer = proto::Registered { adopted: vec![3], reports_seen: 1, ..accepted() };
    let (resume, lost) = bench.resume(&answer, at(20));
    let resume = resume.unwrap();
    assert_eq!(resume.session_token, Bytes::from_static(b"token"));
    let mut named = resume.leases;
    named.sort_unstable();
    assert_eq!(named, [1, 2, 3, 4]);
    assert_eq!(lost, [4]);
    assert_eq!(runs[3].stop(), Some(Stop::Lost));
    let again = reports_in(bench.take());
    assert_eq!(again.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [2]);
    // The adopted lease counts from the registration that adopted it.
    assert!(bench.session.tick(at(49)).is_empty());
    assert_eq!(bench.session.tick(at(50)).len(), 1);
    // Nothing is reported for a lost lease.
    bench.take();
    bench.session.report(vec![(Arc::clone(&runs[3]), completed(1))], at(51));
    assert_eq!(reports_in(bench.take()), []);
}

/// A restarted server holds no lease of old reports, and may use old numbers (WP-34).
#[test]
fn a_restarted_server_gets_no_reports_of_old_leases() {
    let mut bench = Bench::open();
    let runs = bench.lease(&[1, 2], at(0));
    bench.session.report(vec![(Arc::clone(&runs[0]), completed(1))], at(1));
    bench.receipt(1, 0);
    bench.session.report(vec![(Arc::clone(&runs[1]), completed(1))], at(1));
    bench.resume(&accepted(), at(2));
    assert_eq!(bench.take(), []);
    assert!(bench.session.is_settled());
    assert_eq!(bench.lease(&[1], at(3)).len(), 1);
}

/// The last progress goes out within a second, and before the report (WP-25, R33).
// Covers R33.
#[test]
fn progress_goes_out_soon_and_before_the_report() {
    let mut bench = Bench::open();
    let run = bench.lease(&[1], at(0)).remove(0);
    let progress = |part| proto::Progress { data: Bytes::new(), fraction: Some(part) };
    run.set_progress(progress(0.1));
    run.set_progress(progress(0.2));
    bench.session.note_progress();
    assert_eq!(bench.session.next_tick(), at(1));
    bench.session.tick(at(1));
    let beat = beats_in(bench.take()).remove(0);
    assert_eq!(beat.progress[0].progress, Some(progress(0.2)));
    run.set_progress(progress(0.9));
    bench.session.report(vec![(run, completed(1))], at(1));
    let messages = bench.take();
    assert!(
        matches!(&messages[0], FromWorker::Heartbeats(beat) if beat.progress[0].progress == Some(progress(0.9)))
    );
    assert!(matches!(&messages[1], FromWorker::Reports(_)));
}

/// The progress of adopted leases, ended or not, goes ahead of resent reports (WP-25).
#[test]
fn progress_goes_out_again_after_a_break() {
    let mut bench = Bench::open();
    let runs = bench.lease(&[1, 2, 3], at(0));
    bench.session.broken();
    for run in &runs {
        run.set_progress(proto::Progress { data: Bytes::new(), fraction: Some(0.9) });
    }
    bench.session.report(runs.into_iter().skip(1).map(|run| (run, completed(1))).collect(), at(1));
    bench.resume(&proto::Registered { adopted: vec![1, 2], ..accepted() }, at(2));
    let messages = bench.take();
    assert!(matches!(&messages[0], FromWorker::Heartbeats(beat) if beat.progress.len() == 2));
    assert!(matches!(&messages[1], FromWorker::Reports(_)));
}

/// Heartbeats carry no more progress than fits, and the rest with the next ones (WP-25).
#[test]
fn progress_goes_out_as_far_as_it_fits() {
    let mut bench = Bench::open();
    let runs = bench.lease(&(1..=6_000).collect::<Vec<_>>(), at(0));
    for run in &runs {
        run.set_progress(proto::Progress { data: vec![0; 1024].into(), fraction: Some(0.5) });
    }
    bench.session.note_progress();
    bench.session.tick(at(1));
    assert_eq!(bench.session.next_tick(), at(2));
    bench.session.report(runs.into_iter().map(|run| (run, completed(1))).collect(), at(1));
    let messages = bench.take();
    assert!(messages.iter().all(|message| match message {
        FromWorker::Heartbeats(beat) =>
            beat.encoded_len() < 4 * 1024 * 1024 && beat.leases.len() == 6_000,
        _ => true,
    }));
    let reported: usize = beats_in(messages).iter().map(|beat| beat.progress.len()).sum();
    assert_eq!(reported, 6_000);
}

/// A draining worker asks for no slots, again after each registration, and gives back what comes
/// late (WP-40, WP-41).
#[test]
fn draining_asks_for_nothing_and_gives_back() {
    let mut bench = Bench::open();
    bench.session.drain();
    bench.session.drain();
    assert_eq!(bench.take().len(), 1);
    assert!(bench.lease(&[1], at(1)).is_empty());
    let report = reports_in(bench.take()).remove(0).1.remove(0);
    assert!(matches!(report.report, Some(Report::Nack(nack)) if nack.lease == 1));
    bench.resume(&proto::Registered { adopted: vec![1], ..accepted() }, at(2));
    assert!(
        bench
            .take()
            .iter()
            .any(|message| matches!(message, FromWorker::SetSlots(set) if set.slots == 0))
    );
    assert!(!bench.session.is_serving);
}

/// An old server gets single messages, and reports are forgotten once written (v3).
#[test]
fn old_servers_get_single_messages() {
    let answer = proto::Registered { protocol_version: 3, ..accepted() };
    let mut bench = Bench::new(&answer);
    let runs = bench.lease(&[1, 2], at(0));
    bench.session.tick(at(10));
    let beats = bench.take();
    assert!(
        beats.iter().all(|message| matches!(message, FromWorker::Heartbeat(_))) && beats.len() == 2
    );
    // A written heartbeat counts as read.
    assert!(bench.session.tick(at(39)).is_empty());
    bench.take();
    bench.session.report(vec![(Arc::clone(&runs[0]), completed(1))], at(39));
    assert!(matches!(&bench.take()[..], [FromWorker::Complete(complete)] if complete.lease == 1));
    assert_eq!(bench.session.unconfirmed_tasks(), [0_u64; 0]);
    let answer = proto::Registered { protocol_version: 3, ..accepted() };
    let (_, lost) = bench.resume(&answer, at(40));
    assert_eq!(lost, [2]);
}

/// A shutdown notice ends readiness, and says whether another server leads (WP-03, WP-45).
#[test]
fn a_shutdown_ends_readiness() {
    let mut bench = Bench::open();
    assert!(bench.session.is_serving);
    let shutdown = proto::Shutdown { reason: "update".to_owned(), not_leader: true };
    assert!(bench.receive(FromServer::Shutdown(shutdown), at(1)).shutdown.is_some());
    assert!(!bench.session.is_serving && bench.session.saw_not_leader);
    assert!(bench.session.is_registered);
}

impl Bench {
    /// Resumes with a server that has read no report, and returns what is resent.
    fn stall(&mut self, adopted: &[u64]) -> (Vec<FromWorker>, Vec<u64>) {
        let answer = proto::Registered { adopted: adopted.to_vec(), feeds: true, ..accepted() };
        let (_, stopped) = self.resume(&answer, at(1));
        (self.take(), stopped)
    }
}

/// The number of each Reports message, and the kinds of its reports.
fn report_kinds(messages: &[FromWorker]) -> Vec<(u64, Vec<&'static str>)> {
    let kind = |report: &proto::Report| match &report.report {
        Some(Report::Fail(fail)) if fail.permanent => "permanent",
        Some(Report::Record(_)) => "record",
        Some(Report::Complete(_)) => "complete",
        _ => "other",
    };
    let reports = messages.iter().filter_map(|message| match message {
        FromWorker::Reports(it) => Some((it.number, it.reports.iter().map(kind).collect())),
        _ => None,
    });
    reports.collect()
}

#[test]
fn a_report_that_cuts_every_stream_fails_and_lets_the_others_through() {
    let mut bench = Bench::open();
    let runs = bench.lease(&[1, 2, 3, 4], at(0));
    let output = vec![0; 2 << 20].into();
    let record =
        Outcome::Recorded(Box::new(proto::StepRecord { lease: 4, output, ..Default::default() }));
    let outcomes = [completed(1 << 20), completed(10), completed(100 << 10), record];
    bench.session.report(runs.iter().cloned().zip(outcomes).collect(), at(0));
    let mut stall = || {
        let (messages, stopped) = bench.stall(&[1, 2, 3, 4]);
        (report_kinds(&messages), stopped)
    };
    for _ in 0..2 {
        assert_eq!(
            stall().0,
            [(1, vec!["complete"]), (2, vec!["complete", "complete"]), (3, vec!["record"])]
        );
    }
    let singly = |kinds: [&'static str; 4]| (1..).zip(kinds.map(|it| vec![it])).collect::<Vec<_>>();
    assert_eq!(stall(), (singly(["complete", "complete", "complete", "record"]), vec![]));
    assert_eq!(stall(), (singly(["permanent", "complete", "complete", "permanent"]), vec![4]));
    assert_eq!(runs[3].stop(), Some(Stop::Lost));
    bench.receipt(4, 0);
    assert!(bench.session.is_settled());
}

#[test]
fn small_reports_and_announced_ends_cost_no_report() {
    for (size, is_announced) in [(stalls::SMALL_BYTES - 100, false), (1 << 20, true)] {
        let mut bench = Bench::open();
        let run = bench.lease(&[1], at(0)).remove(0);
        bench.session.report(vec![(run, completed(size))], at(0));
        for _ in 0..6 {
            if is_announced {
                bench.receive(FromServer::Shutdown(proto::Shutdown::default()), at(1));
            }
            assert_eq!(report_kinds(&bench.stall(&[1]).0), [(1, vec!["complete"])]);
        }
    }
}

#[test]
fn feeds_that_cut_every_stream_are_dropped() {
    let mut bench = Bench::new(&proto::Registered { feeds: true, ..accepted() });
    let run = bench.lease(&[1], at(0)).remove(0);
    bench.session.shared.feeds().add(&run, proto::Feed::Live, proto::FeedEntry::default());
    bench.session.send_feeds(at(1));
    assert_eq!([(); 3].map(|()| bench.stall(&[1]).0.len()), [1, 1, 0]);
}

#[test]
fn feeds_end_with_a_lease_that_is_not_adopted() {
    let mut bench = Bench::new(&proto::Registered { feeds: true, ..accepted() });
    let run = bench.lease(&[1], at(0)).remove(0);
    bench.session.shared.feeds().add(&run, proto::Feed::Log, proto::FeedEntry::default());
    assert_eq!(bench.stall(&[]).0.len(), 1);
    let mut feeds = bench.session.shared.feeds();
    feeds.add(&run, proto::Feed::Log, proto::FeedEntry::default());
    assert_eq!(feeds.hurry([(&*run, true)].into_iter()), []);
}

/// Whether it was written before the move or after it.
#[test]
fn a_sequenced_subtask_is_never_sent_to_an_older_server() {
    const TOO_OLD: &str =
        "unsupported: sequence: this server is too old for it; it needs protocol 7";
    let spec = proto::TaskSpec { sequence: "chat".into(), ..Default::default() };
    let what = Some(proto::journal_wait::What::Subtask(spec.clone()));
    let waits = vec![proto::JournalWait { what, ..Default::default() }];
    let record = proto::StepRecord { compensation: Some(spec), ..Default::default() };
    let outcomes = [
        Outcome::Suspended(proto::Suspend { waits, ..Default::default() }),
        Outcome::Recorded(Box::new(record)),
    ];
    let mut bench = Bench::new(&proto::Registered { sequences: true, ..accepted() });
    let runs = bench.lease(&[1, 2, 3, 4], at(0));
    bench.session.put_reports(runs[..2].iter().cloned().zip(outcomes.clone()).collect());
    assert!(reports_in(bench.take())[0].1.iter().all(|report| need_of(report).version == 7));

    bench.resume(&proto::Registered { adopted: vec![1, 2, 3, 4], ..accepted() }, at(1));
    bench.session.put_reports(runs[2..].iter().cloned().zip(outcomes).collect());
    let reports: Vec<_> = reports_in(bench.take()).into_iter().flat_map(|(_, it)| it).collect();
    let failures: Vec<_> =
        (1..=4).map(|lease| Outcome::permanent(TOO_OLD).into_report(lease)).collect();
    assert_eq!(reports, failures);
    assert_eq!([runs[1].stop(), runs[3].stop()], [Some(Stop::Lost); 2]);
}

#[test]
fn lease_columns_replace_the_shared_values() {
    let pair = |value: &str| [("n".to_owned(), value.to_owned())].into();
    let (names, values) = (vec!["n".into()], vec!["own".into()]);
    let column = Some(proto::MapColumn { counts: vec![0, 1], names, values });
    let shared = proto::Lease { kind: "k".into(), tags: pair("shared"), ..Default::default() };
    let leases = unpack_leases(proto::LeaseColumns {
        shared: vec![shared.clone()],
        leases: vec![0, 0],
        task_ids: vec![0, 0],
        payloads: vec![Bytes::new(); 2],
        kinds: vec![String::new(), "own".into()],
        priorities: vec![0, 2],
        tags: column.clone(),
        trace_contexts: column,
        deadlines_unix_ns: vec![0, 5],
        ..Default::default()
    });
    let own = proto::Lease {
        kind: "own".into(),
        priority: 2,
        tags: pair("own"),
        trace_context: pair("own"),
        deadline_unix_ns: Some(5),
        ..Default::default()
    };
    assert_eq!(leases, [shared, own]);
}
