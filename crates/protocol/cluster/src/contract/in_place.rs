//! Reads that a connection has a shard answer between batches, without a request.

use bytes::Bytes;
use consort_data::Table;
use consort_data::read_run::{Output, Read};
use consort_types::{Now, PartitionId, Time};

use crate::model::placement::Placement;
use crate::model::read_list::Fallback;

pub trait ReadsInPlace {
    fn leads(&self, partition: PartitionId) -> bool;

    /// The local replica's data, which may be stale.
    fn ordered_table(&self, partition: PartitionId) -> Option<&Table>;

    /// Answers reads if the local replica is known to be current. Returns their number before the first that
    /// needs a request. `route` has the placement that chose the partition, and `times` their arrival.
    fn read_in_place(
        &mut self,
        route: (PartitionId, &Placement),
        reads: (&[Read], &[Bytes]),
        times: (Time, Now),
        output: Output<'_>,
    ) -> usize;

    /// For reads that [`Self::read_in_place`] has declined.
    fn read_fallback(&self, partition: PartitionId, now: Time) -> Fallback;
}
