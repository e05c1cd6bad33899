"""The application whose workers `single_redis.py` starts: its jobs, and its settings for Celery and RQ.

The settings are those of a program that uses Redis with Sentinel, with the nodes as the Sentinels.
"""

import os
import time
from pathlib import Path

from celery import Celery
from common import NODES

FOLDER = Path(os.environ["CLIENT_TEST_CLUSTER"])

# By default redis-py tries a dead Sentinel for seconds before it asks the next.
NO_RETRY = {"retry": None}

# Read by `rq worker --config jobs`.
SENTINEL = {"INSTANCES": NODES, "MASTER_NAME": "mymaster", "DB": 2, "SENTINEL_KWARGS": NO_RETRY}

URL = ";".join(f"sentinel://{host}:{port}/0" for host, port in NODES)
app = Celery("jobs", broker=URL, backend=URL)
app.conf.broker_transport_options = {"master_name": "mymaster", "sentinel_kwargs": NO_RETRY}
app.conf.result_backend_transport_options = app.conf.broker_transport_options


def record(queue, name):
    """Leaves proof of the job outside the cluster."""
    with open(FOLDER / f"{queue}.done", "a", encoding="utf-8") as file:
        file.write(f"{name}\n")


def recorded(queue):
    path = FOLDER / f"{queue}.done"
    return set(path.read_text(encoding="utf-8").split()) if path.exists() else set()


def hold(queue, name="holding"):
    """Keeps the worker busy until the test releases it."""
    record(queue, name)
    while not (FOLDER / "release").exists():
        time.sleep(0.02)


record_task = app.task(name="record", ignore_result=True)(record)
hold_task = app.task(name="hold", ignore_result=True)(hold)


@app.task(name="total")
def total(numbers):
    return sum(numbers)
