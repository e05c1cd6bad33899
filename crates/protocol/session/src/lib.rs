//! What a client connection means: commands go in, and requests to partitions and ordered replies come out.
//!
//! Nothing here does I/O, reads a clock or draws randomness. The server and the simulator each implement
//! [`node::Node`] and [`dispatch::Host`], and feed the connection's input to a [`dispatch::Dispatch`].
//! Start reading there; [`replies`] is the way back.

mod blocking;
pub mod bug;
pub mod client;
pub mod coordinator;
pub mod dispatch;
pub mod errors;
pub mod node;
pub mod publish;
pub mod pubsub;
pub mod read_run;
pub mod receivers;
pub mod replies;
pub mod router;
pub mod short_path;
pub mod state;
#[cfg(test)]
mod testing;
pub mod tracking;
pub mod transaction;
pub mod transaction_gate;
pub mod transaction_queues;
pub mod wait_list;
