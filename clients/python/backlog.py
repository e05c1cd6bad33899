"""RQ and Celery without hash tags: priorities, delays and a backlog of 10,000 jobs."""

import json
import logging
import threading
from datetime import timedelta

import redis
from celery import Celery
from common import NODES, run, same, until
from rq import Queue, SimpleWorker
from rq.scheduler import RQScheduler

BACKLOG = 10_000


def rq():
    producer, consumer = (redis.Redis(*NODES[node], socket_timeout=60) for node in (1, 3))
    high, low = (Queue(name, connection=producer) for name in ("high", "low"))
    backlog = low.enqueue_many([Queue.prepare_data("operator.neg", (number,)) for number in range(BACKLOG)])
    urgent = high.enqueue("operator.add", 1, 2)
    delayed = high.enqueue_in(timedelta(milliseconds=100), "operator.add", 3, 4)
    scheduler = RQScheduler([high], connection=consumer)
    scheduler.acquire_locks()
    until(lambda: scheduler.enqueue_scheduled_jobs() or len(high) == 2, "the delayed job")
    SimpleWorker(["high", "default", "low"], connection=consumer).work(max_jobs=5)
    same([job.return_value() for job in [urgent, delayed, *backlog[:4]]], [3, 7, 0, -1, -2, None])
    same(low.empty(), BACKLOG - 3)
    same(producer.exists(backlog[3].key, backlog[-1].key), 0)


def celery():
    done = []

    def at(node):
        app = Celery("backlog", broker="redis://{}:{}/0".format(*NODES[node]))
        app.conf.update(worker_redirect_stdouts=False, worker_enable_remote_control=False)

        @app.task(name="note")
        def note(name):
            done.append(name)

        return app, note

    app, note = at(2)
    note.apply_async(("bulk",), priority=9)
    # Celery waits for each job that it adds, so the backlog consists of copies.
    client, lowest = redis.Redis(*NODES[2]), "celery\x06\x169"
    message = json.loads(client.lindex(lowest, 0))

    def copy(number):
        message["headers"]["id"] = message["properties"]["delivery_tag"] = str(number)
        return json.dumps(message)

    for first in range(0, BACKLOG, 1000):
        client.lpush(lowest, *map(copy, range(first, first + 1000)))
    note.apply_async(("normal",), priority=3)
    note.apply_async(("urgent",), priority=0)
    note.apply_async(("delayed",), priority=3, countdown=0.5)
    worker = at(4)[0].Worker(pool="solo", quiet=True, loglevel="CRITICAL", without_mingle=True)
    threading.Thread(target=worker.start, daemon=True).start()
    until(lambda: "delayed" in done and done.count("bulk") >= 10, "the jobs", seconds=60)
    same(done[:2], ["urgent", "normal"])
    purged = app.control.purge()
    until(lambda: purged + done.count("bulk") == BACKLOG + 1, "the jobs that the worker has fetched")


logging.disable()
run(rq, celery)
