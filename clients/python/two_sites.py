"""Django's sessions and the rate limiters of `limits` in a multi-primary keyspace, while two sites are apart."""

import time

import django
import limits
import redis
from common import NODES, run, same, true, until
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches

URLS = {"east": f"redis://{NODES[0][0]}:{NODES[0][1]}", "west": f"redis://{NODES[2][0]}:{NODES[2][1]}"}
SITES = {name: redis.Redis.from_url(url) for name, url in URLS.items()}
BACKEND = "django.core.cache.backends.redis.RedisCache"
settings.configure(
    SECRET_KEY="test",
    SESSION_CACHE_ALIAS="east",
    CACHES={name: {"BACKEND": BACKEND, "LOCATION": url, "KEY_PREFIX": "app"} for name, url in URLS.items()},
)
django.setup()
FIXED, MOVING = (
    {
        name: strategy(limits.storage.RedisStorage(url, key_prefix=f"app:limits:{strategy.__name__}"))
        for name, url in URLS.items()
    }
    for strategy in (limits.strategies.FixedWindowRateLimiter, limits.strategies.MovingWindowRateLimiter)
)
HOURLY = limits.parse("1000/hour")


def session(site, key=None):
    store = SessionStore(key)
    store._cache = caches[site]
    return store


def save(site, key, seconds, **values):
    store = session(site, key)
    store.update(values)
    store.set_expiry(seconds)
    store.save()
    return store.session_key


def succeeds(site, *command):
    try:
        return SITES[site].execute_command(*command) is not None
    except redis.ResponseError:
        return False


def converge(mark):
    """Delivery is causal, so a site that has the other's mark has all its earlier writes."""
    for name in SITES:
        until(lambda name=name: succeeds(name, "SET", f"app:{mark}:{name}", 1), f"{name} writes")
    marks = [f"app:{mark}:{name}" for name in SITES]
    until(lambda: all(site.exists(*marks) == 2 for site in SITES.values()), "the sites converge")


def sessions_and_limits_merge_after_a_cut():
    SITES["east"].execute_command("KEYSPACE", "CREATE", "app:", "STRATEGY", "multi-primary")
    until(lambda: all(succeeds(name, "KEYSPACE", "INFO", "app:") for name in SITES), "the keyspace")
    until(lambda: SITES["east"].execute_command("NODE", "MOVES") == [], "complete copies")
    converge("started")
    kept, shortened, ended = (save("east", None, 3600, user=user) for user in ("ann", "bob", "cy"))
    for site in SITES:
        true(all(limiter[site].hit(HOURLY, "shared") for limiter in (FIXED, MOVING)), "the first hits")
    FIXED["east"].hit(HOURLY, "renewed")
    (window,) = SITES["east"].keys("app:limits*renewed*")
    converge("before")

    SITES["west"].execute_command("CONSORT", "FAULT", "CUT", "n1", "n2")
    save("west", kept, 3600, cart="tea")
    save("east", shortened, 3600, role="admin")
    session("east", ended).flush()
    for site in SITES:
        true(all(limiter[site].hit(HOURLY, "shared", cost=10) for limiter in (FIXED, MOVING)), "hits while apart")
    FIXED["west"].hit(HOURLY, "renewed", cost=100)
    # Both sites end the window early, and only the east begins the next one.
    for site in SITES.values():
        site.pexpire(window, 200)
    until(lambda: not any(site.exists(window) for site in SITES.values()), "the window ends")
    time.sleep(0.2)
    FIXED["east"].hit(HOURLY, "renewed")
    save("west", shortened, 600, role="guest")
    SITES["west"].execute_command("CONSORT", "FAULT", "HEAL")
    converge("after")

    for site, client in SITES.items():
        same(session(site, kept).get("cart"), "tea", "a session that one site changed")
        same(session(site, ended).get("user"), None, "a session that one site ended")
        store = session(site, shortened)
        same(store.get("role"), "guest", "the later of two saves")
        true(0 < client.ttl(caches[site].make_key(store.cache_key)) <= 600, "a session keeps its own lifetime")
        for limiter in (FIXED, MOVING):
            same(limiter[site].get_window_stats(HOURLY, "shared").remaining, 978, "the hits of both sites count")
        same(FIXED[site].get_window_stats(HOURLY, "renewed").remaining, 999, "a new window has no old hits")


run(sessions_and_limits_merge_after_a_cut)
