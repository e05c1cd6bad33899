//! Tests of the three writers of a log, and of full disks.

use consort_cluster::contract::Input;
use consort_storage::MemoryDisk;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::thread::RECLAIM_INTERVAL;
use super::*;
use crate::worker::inbox::Delivery;
use consort_config::testing::three_nodes;
use consort_state::testing::founder;
use consort_testing::Folder;

const SEGMENT_BYTES: u64 = 64 << 10;

fn node(folder: &Folder) -> Arc<Shared> {
    let mut config = three_nodes();
    config.data = folder.path().to_path_buf();
    config.storage.segment_bytes = 4 << 20;
    Arc::new(founder(config))
}

fn log(disk: MemoryDisk, folder: &Folder) -> LogThread<MemoryDisk> {
    let node = node(folder);
    let options = Options { segment_bytes: SEGMENT_BYTES, ..Options::default() };
    let (journal, _) = Journal::open(disk, options, |_| SnapshotContent::Table(Table::new())).unwrap();
    let writer = Writer {
        node,
        index: 0,
        folder: "memory".into(),
        journal: Mutex::new(journal),
        direct: Mutex::default(),
    };
    LogThread::new(Arc::default(), Arc::default(), Arc::new(writer))
}

/// A batch whose state is its number followed by `bytes` bytes.
fn batch(number: u64, bytes: usize) -> Batch {
    let state = [&number.to_le_bytes()[..], &vec![7; bytes]].concat();
    let writes = vec![Write::State { partition: PartitionId(0), state: state.into() }];
    Batch { number, writes, ..Batch::default() }
}

/// The number of the last batch recovered from a copy of the log's current files.
fn last_in_files(folder: &Folder) -> u64 {
    let copy = Folder::default();
    for file in std::fs::read_dir(folder.path().join("log")).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    let disk = RealDisk::open(copy.path()).unwrap();
    let (_, recovered) =
        Journal::open(disk, Options::default(), |_| SnapshotContent::Table(Table::new())).unwrap();
    let state = recovered.first().and_then(|recovered| recovered.state.clone());
    state.map_or(0, |state| u64::from_le_bytes(*state.first_chunk().unwrap()))
}

fn reported(log: &LogThread<MemoryDisk>) -> Vec<String> {
    let mut deliveries = Vec::new();
    log.inbox.take(&mut deliveries);
    deliveries.iter().map(|delivery| format!("{delivery:?}")).collect()
}

fn opened(folder: &Folder) -> (LogHandle, Arc<Inbox>) {
    let inbox = Arc::<Inbox>::default();
    let (handle, _) = open(node(folder), inbox.clone(), 0, &folder.path().join("log")).unwrap();
    (handle, inbox)
}

/// Polls like a worker until batch `number` is durable.
fn wait_for(handle: &LogHandle, inbox: &Inbox, number: u64) {
    let mut deliveries = Vec::new();
    loop {
        let written = handle.take_written();
        handle.push(&mut Vec::new());
        inbox.take(&mut deliveries);
        let reported = deliveries.drain(..).filter_map(|delivery| match delivery {
            Delivery::Input(Input::Persisted { number }) => Some(number),
            _ => None,
        });
        if written.into_iter().chain(reported).any(|durable| durable >= number) {
            return;
        }
        std::thread::yield_now();
    }
}

#[test]
fn kernel_thread_and_worker_write_one_log() {
    let folder = Folder::default();
    let (handle, inbox) = opened(&folder);
    // An irregular sequence of batch kinds.
    let mixed = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    let batch_for = |number: u64| match mixed(number) % 10 {
        // Written by the worker if possible, otherwise by the thread.
        0..=2 => Batch { urgency: Urgency::Relaxed, notify_written: true, ..batch(number, 10) },
        // Too large for a direct write; these eventually fill a segment.
        3 => batch(number, MAX_DIRECT_BYTES as usize + 1),
        4 => Batch { urgency: Urgency::Soon, ..batch(number, 100) },
        _ => batch(number, 5000),
    };
    let mut jobs = Vec::new();
    for number in 1..=400 {
        jobs.push(Job::Persist(batch_for(number)));
        // Several batches may be handed over together.
        if mixed(number) % 7 < 5 {
            handle.push(&mut jobs);
        }
        if mixed(number) % 7 == 0 {
            wait_for(&handle, &inbox, number);
            assert_eq!(last_in_files(&folder), number, "a durable batch is in the files");
        }
    }
    jobs.push(Job::Persist(batch(401, 77)));
    handle.push(&mut jobs);
    handle.stop().unwrap();
    drop(handle);
    assert_eq!(last_in_files(&folder), 401, "stopping finishes the queued batches");
}

#[test]
fn relaxed_batch_is_written_in_place_only_behind_written_ones() {
    let folder = Folder::default();
    let (handle, inbox) = opened(&folder);
    let relaxed = |number, notify_written| {
        Job::Persist(Batch { urgency: Urgency::Relaxed, notify_written, ..batch(number, 10) })
    };
    // The thread takes the journal only for a job or a sync, so nothing competes for the first two.
    assert_eq!(handle.push(&mut vec![relaxed(1, true), relaxed(2, false)]), Some(1));
    assert_eq!(handle.push(&mut vec![Job::Persist(batch(3, 10)), relaxed(4, true)]), None);
    wait_for(&handle, &inbox, 4);
    assert_eq!(last_in_files(&folder), 4);
    handle.stop().unwrap();
}

/// Runs in its own process, because other tests could not open files meanwhile.
#[test]
fn log_continues_in_a_new_segment_without_free_descriptors() {
    const ALONE: &str = "CONSORT_TEST_ALONE";
    if std::env::var_os(ALONE).is_none() {
        // The harness names the thread after the test.
        let thread = std::thread::current();
        let name = thread.name().unwrap();
        let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
        let ended = alone.args(["--exact", name]).env(ALONE, "yes").output().unwrap();
        return assert!(ended.status.success(), "{ended:?}");
    }
    let folder = Folder::default();
    let (handle, inbox) = opened(&folder);
    let write = |batch: Batch| {
        let number = batch.number;
        handle.push(&mut vec![Job::Persist(batch)]);
        wait_for(&handle, &inbox, number);
    };
    write(batch(1, 10));
    // The thread starts a new segment.
    write(batch(2, 3 << 20));
    write(batch(3, 3 << 20));
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(100), ..limit }).unwrap();
    let others: Vec<_> = std::iter::from_fn(|| std::fs::File::open("/dev/null").ok()).collect();
    write(batch(4, 10));
    drop(others);
    write(batch(5, 10));
    handle.stop().unwrap();
    drop(handle);
    assert_eq!(last_in_files(&folder), 5);
}

#[test]
fn soon_batch_syncs_at_once_unless_recently_synced() {
    let folder = Folder::default();
    let mut log = log(MemoryDisk::new(), &folder);
    let mut write = |number, urgency| {
        log.batches.push_back(Batch { urgency, ..batch(number, 10) });
        log.shared.queue.lock().unwritten = 1;
        log.commit();
        let reports = reported(&log);
        // Make the last sync always look recent.
        log.shared.queue.lock().synced_at = Some(Instant::now() + Duration::from_secs(3600));
        reports
    };
    assert_eq!(write(1, Urgency::Soon), ["Input(Persisted { number: 1 })"]);
    assert_eq!(write(2, Urgency::Soon), [""; 0], "the sync is deferred");
    assert_eq!(
        write(3, Urgency::Immediate),
        ["Input(Persisted { number: 3 })"],
        "an urgent batch is synced at once"
    );
    assert_eq!(write(4, Urgency::Relaxed), [""; 0]);
}

#[test]
fn thread_retries_batches_after_kernel_write_finds_no_space() {
    let (disk, folder) = (MemoryDisk::new(), Folder::default());
    let mut log = log(disk.clone(), &folder);
    disk.limit_space(Some(0));
    disk.copy_on_write(true);
    let shared = log.shared.clone();
    let mut queue = shared.queue.lock();
    // One batch is submitted to the kernel and another is queued behind it.
    let first = batch(1, 10);
    assert!(log.writer.journal.lock().prepare_write(std::iter::once(&first)).unwrap().is_some());
    queue.in_flight.push(Job::Persist(first));
    queue.jobs.push(Job::Persist(batch(2, 10)));
    (queue.turn, queue.unwritten) = (Turn::Kernel, 2);
    queue.requeue_in_flight(&shared);
    drop(queue);
    assert!(log.take_jobs());
    log.commit();
    assert_eq!(reported(&log), ["Input(Disk { full: true })"]);
    disk.limit_space(None);
    log.reclaimed_at -= RECLAIM_INTERVAL;
    log.retry_if_full();
    assert_eq!(reported(&log), ["Input(Persisted { number: 2 })", "Input(Disk { full: false })"]);
    assert_eq!(log.shared.queue.lock().unwritten, 0);
}

#[test]
fn full_disk_at_start_does_not_suggest_rebuild() {
    let disk = MemoryDisk::new();
    let open = || Journal::open(disk.clone(), Options::default(), |_| SnapshotContent::Table(Table::new()));
    drop(open().unwrap());
    let refused = || open_error(Path::new("shard-0"), &open().unwrap_err());
    disk.limit_space(Some(0));
    disk.copy_on_write(true);
    let full = refused();
    assert!(full.contains("make room and start again") && !full.contains("--rebuild"), "{full}");
    disk.limit_space(None);
    disk.damage("wal-00000001", |bytes| bytes[0] = 0).unwrap();
    assert!(refused().contains("--rebuild"));
}

#[test]
fn batch_is_written_once_the_disk_has_space() {
    let (disk, folder) = (MemoryDisk::new(), Folder::default());
    let mut log = log(disk.clone(), &folder);
    disk.limit_space(Some(0));
    log.batches.push_back(batch(1, 4 * SEGMENT_BYTES as usize));
    log.shared.queue.lock().unwritten = 1;
    log.commit();
    assert_eq!(reported(&log), ["Input(Disk { full: true })"]);
    assert_eq!((log.batches.len(), log.writer.node.context.stats.full_logs.get()), (1, 1));
    log.reclaimed_at -= RECLAIM_INTERVAL;
    log.retry_if_full();
    assert!(reported(&log).is_empty(), "still full");
    disk.limit_space(None);
    log.reclaimed_at -= RECLAIM_INTERVAL;
    log.retry_if_full();
    assert_eq!(reported(&log), ["Input(Persisted { number: 1 })", "Input(Disk { full: false })"]);
    assert_eq!((log.batches.len(), log.writer.node.context.stats.full_logs.get()), (0, 0));
}
