// BullMQ for `bursts.py`. Runs a job for each line of input, and prints the errors. Its argument is a port.
'use strict';

const { once } = require('node:events');
const readline = require('node:readline');
const { Queue, Worker } = require('bullmq');

const connection = { host: '127.0.0.1', port: Number(process.argv[2]) };
const [queue, errors] = [new Queue('bursts', { connection }), []];
const record = (error) => errors.push(error.message);
const worker = new Worker('bursts', async () => {}, { connection }).on('error', record);

readline.createInterface({ input: process.stdin }).on('line', async () => {
  const completed = once(worker, 'completed', { signal: globalThis.AbortSignal.timeout(90000) });
  await Promise.all([completed, queue.add('job', {})]).catch(record);
  console.log(JSON.stringify(errors));
});
