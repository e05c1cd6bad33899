//! `SCAN`. A call that reaches the end of a partition with room in its reply continues in the next one, and
//! later commands wait for it. A `KEYS` over many keys runs as a `SCAN`, so that other clients are served
//! between its pages.

use bytes::Bytes;
use consort_core::PartitionId;
use consort_data::database::Selection;
use consort_data::route::{scan_count, scan_cursor};
use consort_data::{Command, KeyLocation, Route};
use consort_replication::Placement;
use consort_replication::model::request::Call;

use super::{Deferred, Dispatch, Host, command_bytes};
use crate::node::Node;
use crate::replies::{Finisher, ScanProgress};

/// Up to this many keys on this node, `KEYS` reads all partitions at once.
const MAX_UNPAGED_KEYS: u64 = 50_000;
/// Takes about a millisecond.
const PAGE_KEYS: usize = 5000;

impl<H: Host> Dispatch<H> {
    pub(super) fn has_many_keys(&self) -> bool {
        self.host.key_count() > MAX_UNPAGED_KEYS
    }

    pub(super) fn begin_paged_keys(&mut self, arguments: &[Bytes]) {
        let command = Command::lookup(b"scan").expect("known command");
        let (pattern, count) = (arguments[1].clone(), PAGE_KEYS.to_string().into());
        let mut scan = vec!["SCAN".into(), "0".into(), "MATCH".into(), pattern, "COUNT".into(), count];
        Selection::of(arguments).qualify(command, &mut scan);
        let progress =
            ScanProgress { listing: Some(Box::default()), ..ScanProgress::new("0".into(), PAGE_KEYS) };
        self.scan(command, scan, progress);
    }

    pub(super) fn begin_scan(&mut self, command: &'static Command, arguments: Vec<Bytes>) {
        match scan_count(&arguments) {
            Ok(count) => {
                let progress = ScanProgress::new(arguments[1].clone(), count);
                self.scan(command, arguments, progress);
            }
            Err(error) => self.fail(error),
        }
    }

    pub(super) fn continue_scan(&mut self, command: &'static Command, arguments: Vec<Bytes>) {
        let progress = self.pipeline.borrow_mut().take_scan();
        if let Some(progress) = progress {
            self.scan(command, arguments, *progress);
        }
    }

    fn scan(&mut self, command: &'static Command, mut arguments: Vec<Bytes>, mut progress: ScanProgress) {
        let placement = self.node.placement();
        let text = |location: KeyLocation| Bytes::from(scan_cursor(location).to_string());
        arguments[1] = progress.cursor.clone();
        let mut partition = match consort_data::route(command, &arguments, &*placement, 0) {
            Ok(Route::Location(location)) => placement.group_at(location),
            Ok(_) => unreachable!("a cursor names one location"),
            Err(error) => return self.fail(error),
        };
        let option = arguments[2..].chunks_exact(2).rfind(|option| option[0].eq_ignore_ascii_case(b"match"));
        let is_covered = self.scan_filter(&placement, option.map(|option| &option[1]));
        while is_dropped(&placement, partition) || !is_covered(&partition) {
            let Some(next) = placement.location_after(partition) else {
                return self.reply(ScanProgress { cursor: "0".into(), ..progress }.into_reply());
            };
            (partition, progress.cursor) = (placement.group_at(next), text(next));
        }
        arguments[1] = progress.cursor.clone();
        let next = placement.location_after(partition).map(text);
        let may_continue = next.is_some() || progress.listing.is_some();
        let continuation = may_continue.then(|| Deferred::Scan(command, arguments.clone()));
        let bytes = command_bytes(&arguments) + self.expected_reply_bytes(true);
        let finisher = Finisher::Scan(Box::new((progress, next)));
        self.submit_one(partition, Call::Command { command, arguments, token: None }, finisher, false, bytes);
        self.deferred.extend(continuation);
    }
}

/// Relies on keyspace numbers being sequential and never reused.
fn is_dropped(placement: &Placement, partition: PartitionId) -> bool {
    (1..=placement.keyspaces_numbered).contains(&partition.keyspace()) && !placement.has(partition)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_skips_a_dropped_keyspace() {
        let mut placement = Placement::with_equal_ranges(4);
        placement.keyspaces_numbered = 3;
        placement.prefixes.insert(Bytes::from_static(b"c:"), 3);
        let dropped = PartitionId::of_keyspace(2, 0);
        assert!(is_dropped(&placement, dropped));
        assert_eq!(placement.location_after(dropped), Some(KeyLocation { keyspace: 3, slot: 0 }));
        assert!(!is_dropped(&placement, PartitionId(3)));
        assert!(
            !is_dropped(&placement, PartitionId::of_keyspace(4, 0)),
            "this keyspace is not known here yet"
        );
    }
}
