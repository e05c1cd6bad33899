//! State that a node's threads share. [`Shared`] is the root; nothing here opens a socket or starts a task.
#![allow(clippy::disallowed_methods)]

/// Lends the listed private fields of a part, each through a method of the same name.
macro_rules! accessors {
    ($($field:ident: $type:ty),+ $(,)?) => {
        $(#[inline] pub fn $field(&self) -> &$type { &self.$field })+
    };
}

pub mod clients;
pub mod cluster_view;
mod context;
pub mod diagnostics;
pub mod jobs;
pub mod memory;
pub mod parameters;
pub mod scripts;
mod shared;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod users;

pub use context::Context;
pub use shared::{Fatal, Shared, or_fail};

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: consort_process::allocator::CountingAllocator =
    consort_process::allocator::CountingAllocator(&std::alloc::System);
