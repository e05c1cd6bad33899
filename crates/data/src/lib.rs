//! What commands mean: the command table, the values, and how a command becomes a change of state. Pure: no I/O, no
//! clock, no randomness.
//!
//! A write happens in two steps that every replication strategy shares. [`prepare`](crate::prepare::prepare) looks at the
//! state through a [`View`] and turns command and [`Stamp`] into a reply and an absolute [`Mutation`];
//! [`Table::apply`] changes the state by it. Whatever depends on time, chance or the previous value is decided in the
//! first step, once; so every replica that applies the same mutations in the same order holds the same state, and a
//! mutation that is applied again after a later state of its key has been loaded does no harm as long as those that
//! followed it are applied too (which makes a snapshot that was taken while writes went on exact).
//!
//! Where to read next: `command` (the table), `table` (the state), `collection` (values made of elements), `view` (state plus writes under way), `mutation`.

pub mod collection;
pub(crate) mod commands;
mod context;
pub mod crdt;
mod entry;
pub mod errors;
pub mod events;
pub mod glob;
pub mod mutation;
mod number;
pub mod prepare;
pub mod rdb;
pub mod registry;
pub mod route;
pub mod script;
pub mod slot;
pub mod stamp;
pub mod table;
mod varint;
pub mod view;

pub use collection::{CollectionRef, Kind};
pub use commands::blocking::{Blocking, blocking};
pub use commands::conflict::conflicts_prefix;
pub use commands::sort::beginnings;
pub use commands::stream::{news, settled};
pub use consort_core::Watch;
pub use entry::ValueRef;
pub use mutation::{Mutation, MutationBuilder, Operation};
pub use prepare::{
    Answer, Prepared, answer, fingerprint, prepare, prepare_merged, prepare_merged_transaction,
    prepare_transaction,
};
pub use registry::Command;
pub use route::{Home, Homes, Route, route};
pub use stamp::Stamp;
pub use table::{Cursor, Digest, Inverse, Position, Table};
pub use view::{Pending, View};
