"""Celery, RQ and BullMQ workers, while other clients ask for more than the processor, the links or the disks can do.

No worker may exit, no job may be lost, and no request may fail. The argument names the resource.
"""

import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import jobs
import redis
import rq
import single_redis as programs
from celery import Celery
from common import NODES, fails, run, same

SLOW = "local ends = os.clock() + 0.02 while os.clock() < ends do end"
# Each is offered within two seconds, and takes longer than the request timeout.
FAULT, COMMAND, COUNT = {
    "processor": ("HEAL", ["EVAL", SLOW, 1, "burst"], 400),
    "link": ("NARROW 2500000", ["SET", "burst", os.urandom(50_000)], 400),
    "disk": ("DISK SLOW 400", ["SET", "burst", os.urandom(200_000)], 120),
}[sys.argv[1]]
HOST, PORT = NODES[1]
URL = f"redis://{HOST}:{PORT}/0"
client = redis.Redis(HOST, PORT, socket_timeout=60, max_connections=2 * COUNT, retry=None)


def inject(fault):
    for node in NODES:
        redis.Redis(*node).execute_command(f"CONSORT FAULT {fault}")


def offer(number):
    time.sleep(2 * number / COUNT)
    client.execute_command(*COMMAND)


def jobs_survive_a_burst():
    programs.spawn_workers(f"--broker {URL}", f"--url {URL}")
    script = os.path.join(os.path.dirname(__file__), "..", "node", "bursts.js")
    bullmq = programs.start(["node", script, str(PORT)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    celery, queue = Celery(broker=URL), rq.Queue(connection=client)

    def run_jobs():
        name = str(time.monotonic_ns())
        print(file=bullmq.stdin, flush=True)
        celery.send_task("record", ["celery", name])
        queue.enqueue(jobs.record, "rq", name)
        # sidekiq-unique-jobs sends this after any BUSY. It must end none of the waiting scripts.
        fails(redis.ResponseError, "NOTBUSY", client.script_kill)
        for kind in programs.workers:
            programs.await_jobs(kind, [name])
        same(json.loads(bullmq.stdout.readline()), [], "the errors of BullMQ")

    run_jobs()
    inject(FAULT)
    with ThreadPoolExecutor(COUNT) as pool:
        burst = [pool.submit(offer, number) for number in range(COUNT)]
        while not all(request.done() for request in burst):
            run_jobs()
    inject("HEAL")
    run_jobs()
    same({str(request.exception()) for request in burst if request.exception()}, set(), "the errors of the burst")


with programs.processes:
    run(jobs_survive_a_burst)
