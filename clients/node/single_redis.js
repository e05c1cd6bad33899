// BullMQ and ioredis in Sentinel mode, on a default cluster whose leader is killed (`kill -9`) under load.
// Every job that was acknowledged must run.
'use strict';

const { readFileSync } = require('node:fs');
const { join } = require('node:path');
const { setTimeout: sleep } = require('node:timers/promises');

const { Queue, QueueEvents, Worker } = require('bullmq');
const Redis = require('ioredis');

const { NODES, same, holds, until, run } = require('./common');

const connection = { sentinels: NODES, name: 'mymaster', db: 1 };

async function leaderDiesUnderLoad() {
  const [ran, acknowledged] = [new Set(), []];
  const queue = new Queue('mail', { connection });
  const events = new QueueEvents('mail', { connection });
  // A job whose reply was lost returns as stalled, by default after 30 to 60 s.
  const stalls = { lockDuration: 2000, stalledInterval: 1000, maxStalledCount: 100 };
  const worker = new Worker('mail', async (job) => ran.add(job.id).size, { connection, concurrency: 5, ...stalls });
  const client = new Redis({ ...connection, failoverDetector: true });
  // With that option, ioredis gives up for good if `+switch-master` arrives while it asks for the master.
  client.on('end', () => client.connect().catch(() => {}));
  for (const emitter of [queue, events, worker, client]) emitter.on('error', (error) => console.log(error.message));

  let isAdding = true;
  const adding = (async () => {
    while (isAdding) {
      await queue.add('one', {}).then(({ id }) => acknowledged.push(id), (error) => console.log(error.message));
      await sleep(5);
    }
  })();
  const advance = () => {
    const target = acknowledged.length + 50;
    return until(() => acknowledged.length >= target, 'jobs to be added', 60);
  };
  await advance();
  await until(async () => (await client.info('consort')).includes('partitions_led:1\r\n'), 'the master to lead');
  const old = client.stream.remotePort;
  const [subscriber, messages] = [new Redis(NODES.find(({ port }) => port !== old)), []];
  await subscriber.on('message', (_, text) => messages.push(text)).subscribe('+switch-master');
  const nodes = JSON.parse(readFileSync(join(process.env.CLIENT_TEST_CLUSTER, 'nodes.json'), 'utf8'));
  process.kill(nodes[NODES.findIndex(({ port }) => port === old)].pid, 'SIGKILL');
  await advance();
  isAdding = false;
  await adding;

  await until(async () => (await queue.getJobCountByTypes('waiting', 'active')) === 0, 'the queue to drain', 90);
  // A worker that gets UNKNOWN while it records a result may mark the job as failed, although it ran.
  const failed = await queue.getFailed();
  holds(failed.every(({ failedReason }) => failedReason.startsWith('UNKNOWN')), 'a job failed');
  const finished = new Set([...(await queue.getCompleted()), ...failed].map(({ id }) => id));
  await same(acknowledged.filter((id) => !ran.has(id) || !finished.has(id)), [], 'lost jobs');
  holds((await (await queue.add('last', {})).waitUntilFinished(events, 60000)) > 0, 'events arrive again');
  await until(() => messages.some((text) => text.startsWith(`mymaster 127.0.0.1 ${old} `)), '+switch-master');
  await same(client.exists('bull:mail:id'), 1, 'the queue in database 1');
  await same(new Redis({ ...connection, db: 0 }).dbsize(), 0, 'keys in database 0');
}

run({ leaderDiesUnderLoad });
