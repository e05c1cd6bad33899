//! Checks causal consistency, with and without convergence, and the session guarantees.
//!
//! The causal order is the smallest order that contains each session's order and puts each write before the
//! reads that return it. The checker looks for *bad patterns* (Bouajjani, Enea, Guerraoui, Hamza: On
//! verifying causal consistency, POPL 2017, table 2). Every write must have a unique value.
//!
//! | Pattern | Meaning |
//! |---|---|
//! | thin air read | A read returned a value that was never written |
//! | cyclic causality | A write was read before one of its own dependencies |
//! | write co init read | A read returned the initial value although a write causally precedes it |
//! | write co read | A read returned a value although a write that replaces it causally precedes the read |
//! | cyclic conflicts | Two sessions ordered concurrent writes differently (forbidden only by causal *convergence*) |
//!
//! A session is a process of the history, and its operations must not overlap. Refused operations are
//! ignored. A write with unknown outcome depends on its session's earlier operations, but only its readers
//! depend on it, since it may take effect late. The check takes `O(n s)` steps for `n` operations and `s`
//! sessions, so it needs no budget.

mod guarantees;
mod order;
mod patterns;

pub use guarantees::{Guarantee, session};
pub use patterns::{Level, causal};
