// BullMQ for `growth.py`. Adds jobs all the time. For each line of input it waits until twenty more and all
// earlier ones are done, and prints the errors so far. Its argument is a port.
'use strict';

const readline = require('node:readline');
const { setTimeout: sleep } = require('node:timers/promises');
const { Queue, Worker } = require('bullmq');

const connection = { host: '127.0.0.1', port: Number(process.argv[2]), maxRetriesPerRequest: null };
const [added, done, errors] = [[], new Set(), []];
const queue = new Queue('growth', { connection });
const options = { connection, concurrency: 4, lockDuration: 10000, stalledInterval: 2000, runRetryDelay: 500 };
new Worker('growth', async (job) => done.add(job.id).size, options).on('error', (error) => errors.push(error.message));

async function produce() {
  for (;;) {
    await queue.add('job', {}).then((job) => added.push(job.id), (error) => errors.push(error.message));
    await sleep(20);
  }
}

readline.createInterface({ input: process.stdin }).on('line', async () => {
  const [count, end] = [added.length + 20, Date.now() + 90000];
  while (added.length < count || !added.slice(0, count).every((id) => done.has(id))) {
    if (Date.now() > end) throw new Error(`${done.size} of ${count} jobs are done: ${errors}`);
    await sleep(50);
  }
  console.log(JSON.stringify(errors));
});
produce();
