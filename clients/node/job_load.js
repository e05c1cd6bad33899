// The benchmark's job queue: adds and completes jobs with BullMQ. Arguments: a port and the number of jobs.
'use strict';

const { Queue, Worker } = require('bullmq');

const [port, jobs] = process.argv.slice(2).map(Number);
const connection = { host: '127.0.0.1', port, maxRetriesPerRequest: null };
const concurrency = 50;

async function main() {
  const queue = new Queue('load', { connection });
  const worker = new Worker('load', async (job) => job.data.number, { connection, concurrency });
  let added = 0;
  let completed = 0;
  const done = new Promise((resolve, reject) => {
    worker.on('completed', () => ++completed === jobs && resolve());
    worker.on('error', reject);
  });
  const produce = async () => {
    while (added < jobs) await queue.add('job', { number: added++ }, { removeOnComplete: 1000 });
  };
  await Promise.all([done, ...Array.from({ length: concurrency }, produce)]);
  await Promise.all([worker.close(), queue.close()]);
}

main();
