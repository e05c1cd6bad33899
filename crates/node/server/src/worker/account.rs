//! Reports one connection's memory to the [budget](consort_state::clients::memory).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use consort_process::charge::Charge;
use consort_state::clients::Client;
use consort_state::clients::memory::{ClientMemory, NEGLIGIBLE_BYTES};

use crate::worker::replies::Pipeline;

/// The task, session and registry entries of an idle connection.
const CONNECTION_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub struct Account {
    pub(super) client: Arc<Client>,
    budget: Arc<ClientMemory>,
    /// Everything but replies: input, requests, the transaction, watches and subscriptions.
    pub request_bytes: usize,
    charge: Charge,
}

impl Account {
    pub fn new(client: Arc<Client>, budget: Arc<ClientMemory>) -> Account {
        Account { client, budget, request_bytes: 0, charge: Charge::default() }
    }
}

/// Returns the memory that the connection holds, apart from what an idle one has.
#[inline]
pub fn update(pipeline: &mut Pipeline) -> usize {
    let Some(Account { client, budget, .. }) = &mut pipeline.sink.account else { return 0 };
    if !budget.is_plentiful() {
        // The connection's task runs only after this batch, which may bring many more replies.
        match client.is_killed() {
            true if !pipeline.is_abandoned() => pipeline.abandon(),
            _ => pipeline.shrink(),
        }
    }
    let (reply_bytes, spare_bytes) = pipeline.memory_bytes();
    let Some(Account { client, budget, request_bytes, charge }) = &mut pipeline.sink.account else {
        return 0;
    };
    let (held, before) = (reply_bytes + *request_bytes, charge.bytes());
    // TLS has its own charge, which is small unless replies wait.
    let has_tls_backlog = reply_bytes >= NEGLIGIBLE_BYTES && !client.is_plain.load(Ordering::Relaxed);
    let tls_bytes = if has_tls_backlog { client.buffers.bytes() } else { 0 };
    client.held_bytes.store(held + tls_bytes, Ordering::Relaxed);
    client.reply_bytes.store(reply_bytes, Ordering::Relaxed);
    // Rounding spares short commands an update of the node's total.
    charge.set(CONNECTION_BYTES + (held + spare_bytes) / NEGLIGIBLE_BYTES * NEGLIGIBLE_BYTES);
    if charge.bytes() > before {
        budget.on_growth();
    }
    held
}
