//! Reads that a connection has a shard answer between batches, without a request.

use bytes::Bytes;
use consort_data::read_run::{Member, Output};
use consort_types::{Now, PartitionId, Time};

use crate::model::command_list::Fallback;
use crate::model::consistency::SessionPosition;
use crate::model::placement::Placement;
use crate::model::request::RequestOptions;

pub trait ReadsInPlace {
    fn leads(&self, partition: PartitionId) -> bool;

    /// Answers reads if the local replica is known to suit their level. Returns their number before the first
    /// that needs a request. `route` has the placement that chose the partition, and `times` their arrival.
    fn read_in_place(
        &mut self,
        route: (PartitionId, &Placement, Option<&RequestOptions>),
        reads: (&[Member], &[Bytes]),
        times: (Time, Now),
        output: Output<'_>,
    ) -> usize;

    /// An upper bound on the position that local replies have exposed for a group.
    fn served_position(&self, partition: PartitionId) -> Option<SessionPosition>;

    /// For strong reads that [`Self::read_in_place`] has declined.
    fn read_fallback(&self, partition: PartitionId, now: Time) -> Fallback;
}
