"""valkey-glide reads from the replica in its own zone."""

import glide_sync as glide
import redis
from common import NODES, run, same, true, until

PLAIN = [redis.Redis(host, port, socket_timeout=30) for host, port in NODES]
READS = 20


def gets(node):
    return node.info("commandstats").get("cmdstat_get", {}).get("calls", 0)


def glide_reads_in_its_zone():
    until(lambda: PLAIN[0].info("consort")["partitions_led"] == 1, "the preferred node leads", seconds=60)
    same(PLAIN[0].set("key", "value"), True)
    for replica in PLAIN[1:]:
        zone = replica.info("server")["availability_zone"]
        client = glide.GlideClusterClient.create(
            glide.GlideClusterClientConfiguration(
                [glide.NodeAddress(*NODES[0])],
                request_timeout=30_000,
                advanced_config=glide.AdvancedGlideClusterClientConfiguration(connection_timeout=30_000),
                read_from=glide.ReadFrom.AZ_AFFINITY,
                client_az=zone,
            )
        )
        before = gets(replica)
        for _ in range(READS):
            same(client.get("key"), b"value")
        true(gets(replica) - before >= READS, f"reads have left {zone}")
        client.close()


run(glide_reads_in_its_zone)
