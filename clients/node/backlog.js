// BullMQ without a hash tag: priorities, delays and a backlog of 10,000 jobs.
'use strict';

const { Queue, Worker } = require('bullmq');

const { NODES, same, run } = require('./common');

const [BACKLOG, URGENT, WORKED] = [10000, 1000, 200];
const at = (node, more) => ({ connection: { ...NODES[node], maxRetriesPerRequest: null }, ...more });

async function bullmq() {
  const queue = new Queue('backlog', at(0));
  const jobs = (name, opts) => Array.from({ length: URGENT }, () => ({ name, data: {}, opts }));
  // The worker's first fetch promotes all of these in one script.
  await queue.addBulk(jobs('urgent', { delay: 100, priority: 5 }));
  for (let added = URGENT; added < BACKLOG; added += URGENT) await queue.addBulk(jobs('bulk', { priority: 9 }));
  await new Promise((resolve) => setTimeout(resolve, 100));
  const counts = await Promise.all([queue.getJobCounts('delayed'), queue.getJobCounts('prioritized')]);
  await same(counts, [{ delayed: URGENT }, { prioritized: BACKLOG - URGENT }]);

  const worked = [];
  const worker = new Worker('backlog', async (job) => worked.push(job), at(4, { concurrency: 50 }));
  await new Promise((resolve, reject) => {
    worker.on('completed', () => worked.length >= WORKED && resolve());
    worker.on('error', reject);
  });
  await worker.close();
  await same(worked.slice(0, WORKED).filter((job) => job.name !== 'urgent'), []);
  await same(new Set(worked.map((job) => job.id)).size, worked.length);
  await same(queue.getJobCountByTypes('completed', 'prioritized', 'active'), BACKLOG);
  await queue.drain();
  await same(queue.count(), 0);
  await queue.close();
}

run({ bullmq });
