"""A shopping cart in two regions. Both change it while they are cut off, and the changes merge."""

from client import Client, wait_for
from cluster import local_cluster

CART = "cart:ann"


def add(client: Client, item: str, quantity: int) -> None:
    # Concurrent increments add up, whereas one HSET would hide the other.
    # A repeat would count twice, so an unknown outcome goes to the caller.
    client.call("HINCRBY", CART, item, quantity)


def remove(client: Client, item: str) -> None:
    # This removes only the quantity that this region has seen.
    client.call("HDEL", CART, item)


def contents(client: Client) -> dict[str, int]:
    return {item: int(quantity) for item, quantity in client.retry("HGETALL", CART).items()}


def main() -> None:
    with local_cluster("--regions", "eu=2,us=2", "--rtt", "80ms") as cluster:
        eu, us = cluster.client("n1"), cluster.client("n3")
        eu.call("KEYSPACE", "CREATE", "cart:", "STRATEGY", "multi-primary", "REGIONS", "eu=2,us=2")
        # A new replica serves on its own only once it has joined the others.
        wait_for(lambda: not any(cluster.client(name).retry("NODE", "MOVES") for name in cluster.ports))
        add(eu, "tea", 1)
        add(eu, "mug", 2)
        add(eu, "spoon", 1)
        wait_for(lambda: contents(us) == {"tea": 1, "mug": 2, "spoon": 1})
        print("both regions see", contents(us))

        cluster.cut(["n1", "n2"], ["n3", "n4"])
        add(eu, "tea", 2)
        remove(eu, "mug")
        remove(eu, "spoon")
        add(us, "tea", 4)
        add(us, "mug", 1)
        assert contents(eu) == {"tea": 3}
        assert contents(us) == {"tea": 5, "mug": 3, "spoon": 1}
        print("eu sees", contents(eu), "and us sees", contents(us))

        cluster.heal()
        # All the tea counts, the spoon stays removed, and the mug that eu had not seen remains.
        wait_for(lambda: contents(eu) == contents(us) == {"tea": 7, "mug": 1})
        print("both regions see", contents(eu))


if __name__ == "__main__":
    main()
