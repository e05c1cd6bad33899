//! Pipelines of long scripts, which nodes forward by number. Each call runs its own script, and in order.

use consort_resp::Value;

use super::io::Io;
use super::{Checked, is_weak_ack_refusal, number_in, unexpected};
use crate::oracle::Violation;

pub async fn run(io: &Io) -> Checked {
    let padding = "-".repeat(300);
    let call = |name| format!("EVAL return{{{name},redis.call('INCR',KEYS[1])}}{padding} 1 calls");
    let may_fail = |reply: &Value| if io.is_calm { is_weak_ack_refusal(reply) } else { reply.is_error() };
    let mut oldest = 0;
    while io.is_running() {
        // New scripts keep appearing, so that faults hit their sources.
        oldest += u64::from(io.chance(200));
        let names = [(); 4].map(|()| oldest + io.between(0, 2));
        let (replies, mut latest) = (io.connect().await.pipeline(&names.map(call)).await, 0);
        for (name, reply) in names.iter().zip(&replies).filter(|(_, reply)| !may_fail(reply)) {
            let Value::Array(parts) = reply else { return Err(unexpected(reply)) };
            let before = std::mem::replace(&mut latest, number_in(&parts[1])?);
            if number_in(&parts[0])? != *name || latest <= before {
                return Err(Violation::new("script", format!("the scripts {names:?} replied {replies:?}")));
            }
            io.count("check.scripts");
        }
        io.think(400).await;
    }
    Ok(())
}
