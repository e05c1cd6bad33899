//! Nearly full nodes keep accepting overwrites while one of them is away, and it catches up afterwards.

use super::{Cluster, NODES};

const LIMIT_BYTES: u64 = 128 << 20;
const VALUE_BYTES: usize = 4000;
const BATCH: u64 = 50;

fn write(connection: &mut redis::Connection, batch: u64, byte: u8) -> redis::RedisResult<()> {
    let mut pipeline = redis::pipe();
    for key in batch * BATCH..(batch + 1) * BATCH {
        pipeline.set(format!("k:{key}"), &[byte; VALUE_BYTES][..]);
    }
    pipeline.exec(connection)
}

pub fn overwrites_outlast_an_absence(strategy: &str) {
    let mut cluster = Cluster::uncapped(NODES, &format!("partitions = 1\nmaxmemory = '{LIMIT_BYTES}'"));
    cluster.eventually("the keyspace", || {
        // An attempt that failed may still have taken effect.
        cluster.call::<()>(0, &format!("KEYSPACE CREATE k: STRATEGY {strategy}"));
        cluster.call::<()>(0, "KEYSPACE INFO k:")
    });
    let (mut connection, mut batches) = (cluster.connect(0).unwrap(), 0);
    while cluster.info(0, "used_memory").unwrap() < LIMIT_BYTES / 100 * 88 {
        cluster.eventually("a batch", || write(&mut connection, batches, b'a').ok());
        batches += 1;
    }
    cluster.eventually("a write at the node that leaves", || cluster.call::<()>(2, "SET k:own 1"));
    cluster.nodes[2].kill();

    // A failover may fail a write for other reasons.
    let mut overwrite = |batch| match write(&mut connection, batch, b'b') {
        Err(error) if error.to_string().contains("maxmemory") => {
            panic!("batch {batch} of {batches}: {error}")
        }
        written => written.is_ok(),
    };
    for batch in 0..batches / 2 {
        if !overwrite(batch) {
            cluster.eventually("an overwrite", || overwrite(batch).then_some(()));
        }
    }

    cluster.start_node(2);
    let last = format!("GET k:{}", batches / 2 * BATCH - 1);
    cluster.eventually("equal replicas", || {
        let sizes = [0, 1, 2].map(|node| cluster.info(node, "used_memory_dataset"));
        let is_current = cluster.call::<Vec<u8>>(2, &last)? == [b'b'; VALUE_BYTES];
        (is_current && sizes.iter().all(|size| *size == sizes[0])).then_some(())
    });
    cluster.eventually("its own write", || cluster.call::<u64>(0, "GET k:own"));
    // The pages of the binary hold no data. A restart takes 1.25 times the limit, and two copies 1.76 times.
    let peak = cluster.peak_bytes(2) - cluster.status_bytes(2, "RssFile");
    assert!(
        peak < LIMIT_BYTES / 5 * 8,
        "{strategy}: {} MiB, as for the old data beside the copy",
        peak >> 20
    );
}

#[test]
fn multi_primary_overwrites_outlast_an_absence() {
    overwrites_outlast_an_absence("multi-primary");
}
