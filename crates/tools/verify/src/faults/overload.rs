//! Narrow links, and large writes that arrive on a schedule whether or not earlier ones were answered.
//!
//! The proxies narrow the links, so the limit does not depend on the code under test.

use std::sync::Arc;
use std::time::{Duration, Instant};

use consort_client::connection::{Connection, Login};
use consort_types::Random;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::availability::probe;
use crate::cluster::Cluster;
use crate::lasting::Lasting;

const MIN_BYTES_PER_SECOND: u64 = 1_000_000;
/// A narrow link carries this many times what the workloads need, so that they alone never overload it.
const HEADROOM: u64 = 4;
/// The large writes per second that fill a narrow link.
const CAPACITY: u32 = 24;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Overload {
    bytes_per_second: u64,
    key: Arc<str>,
}

impl Overload {
    /// Sizes the links by their present traffic. The writes go to the partition of the hash `tag`.
    pub async fn prepare(cluster: &Cluster, tag: &str) -> Overload {
        cluster.proxies.take_busiest_link_bytes();
        sleep(Duration::from_secs(1)).await;
        let needed = cluster.proxies.take_busiest_link_bytes();
        Overload {
            bytes_per_second: MIN_BYTES_PER_SECOND.max(HEADROOM * needed),
            key: format!("{tag}large").into(),
        }
    }

    /// The clients of the other nodes write more than `node` can send.
    pub async fn narrow_node(&self, cluster: &Cluster, node: usize, end: Instant) {
        let mut others = cluster.clients();
        others.remove(node);
        self.narrow(cluster, node);
        self.offer(&others, &[(CAPACITY * 3 / 2, end)]).await;
        cluster.proxies.heal();
    }

    /// The links stay narrow and in use after the burst, since an idle or wide link would drain any queue.
    pub async fn burst(&self, cluster: &Cluster, end: Instant) {
        (0..cluster.nodes.len()).for_each(|node| self.narrow(cluster, node));
        let phases = [(4 * CAPACITY, Instant::now() + Lasting::Burst.excess()), (CAPACITY / 3, end)];
        self.offer(&cluster.clients(), &phases).await;
        cluster.proxies.heal();
    }

    fn narrow(&self, cluster: &Cluster, node: usize) {
        let from = &cluster.nodes[node].name;
        for to in &cluster.nodes {
            cluster.proxies.change(from, &to.name, |link| link.bytes_per_second = self.bytes_per_second);
        }
    }

    /// Each phase has its writes per second and its end.
    async fn offer(&self, addresses: &[String], phases: &[(u32, Instant)]) {
        let mut random = Random::new(self.bytes_per_second);
        let letters = (0..self.bytes_per_second / u64::from(CAPACITY))
            .map(|_| char::from(b'0' + random.below(64) as u8));
        let value: Arc<str> = String::from_iter(letters).into();
        let (mut writes, mut due) = (JoinSet::new(), Instant::now());
        for &(rate, end) in phases {
            for address in addresses.iter().cycle().take_while(|_| Instant::now() < end) {
                let (address, key, value) = (address.clone(), self.key.clone(), value.clone());
                writes.spawn(async move {
                    let mut connection =
                        Connection::open(&address, &Login::default(), CONNECT_TIMEOUT).await.ok()?;
                    probe::request(&mut connection, &["SET", &key, &value]).await.ok()
                });
                due += Duration::from_secs(1) / rate;
                sleep_until(due.into()).await;
            }
        }
    }
}
