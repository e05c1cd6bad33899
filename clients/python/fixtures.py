"""pytest-redis starts the binary as redis-server, twice at once, and flushes it between tests."""

import pytest
from pytest_redis import factories

other_proc = factories.redis_proc(port=None, password="secret", save="900 1")
other = factories.redisdb("other_proc")


@pytest.mark.parametrize("key", ["first", "second"])
def test_servers_are_separate_and_empty(redisdb, other, key):
    for client in (redisdb, other):
        assert client.execute_command("CONSORT", "STATUS")
        assert client.incr(key) == 1
        assert client.keys() == [key.encode()]
