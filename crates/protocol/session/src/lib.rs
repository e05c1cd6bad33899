//! What a client connection means: commands go in, and requests to partitions and ordered replies come out.
//!
//! Nothing here does I/O, reads a clock or draws randomness. The server and the simulator each implement
//! [`node::Node`] and [`dispatch::Host`], and feed the connection's input to a [`dispatch::Dispatch`].
//! Start reading there; [`replies`] is the way back.
//!
//! | modules, lowest layer first | contents |
//! |---|---|
//! | `client`, `errors`, `job`, `read_queues`, `router` | A connection as others see it; shared errors; requests for a coordinator; a worker's reads across groups; read levels and session positions |
//! | `write_queues` | A node's writes across groups |
//! | `pubsub`, `run`, `transaction`, `transaction_gate`, `transaction_queues`, `wait_list` | Subscriptions; commands that travel together; `MULTI` and `WATCH`; a worker's waiting transactions and blocked clients |
//! | `publish`, `read_run`, `tracking`, `withholding` | Messages that wait for earlier replies; reads in place; client-side caching; messages that a node may not need |
//! | `receivers`, `replies`, `state` | Other nodes' subscribers; the reply queue; protocol and reply mode |
//! | `node` | The trait through which connections reach partitions, time and each other |
//! | `coordinator` | Transactions across `raft` groups: batches, attempts, retries and lost outcomes |
//! | `blocking` | `BLPOP`, `XREAD BLOCK` and the like |
//! | `dispatch` | Order, routing and `WAIT`; `host.rs` lists what is left to the server |

mod blocking;
pub mod bug;
pub mod client;
pub mod coordinator;
pub mod dispatch;
pub mod errors;
mod job;
pub mod node;
pub mod publish;
pub mod pubsub;
mod read_queues;
pub mod read_run;
pub mod receivers;
pub mod replies;
pub mod router;
pub mod run;
pub mod state;
#[cfg(test)]
mod testing;
pub mod tracking;
pub mod transaction;
pub mod transaction_gate;
pub mod transaction_queues;
pub mod wait_list;
pub mod withholding;
pub mod write_queues;
