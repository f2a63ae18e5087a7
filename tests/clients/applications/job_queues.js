// graphile-worker or pg-boss, as the argument says: migrations, then jobs that must each run once.
const assert = require('node:assert');
const { once } = require('node:events');

// Each function starts workers that call `handle` with the data of a job, and `fail` with each error.
const queues = {
  async 'graphile-worker'(handle, fail = console.error) {
    const { Logger, run } = require('graphile-worker');
    const logger = new Logger(() => (level, text) => ['error', 'warning'].includes(level) && fail(text));
    const runner = await run({ concurrency: 8, maxPoolSize: 12, logger, taskList: { record: handle } });
    return { add: (data) => runner.addJob('record', data), stop: () => runner.stop() };
  },
  async 'pg-boss'(handle, fail = console.error) {
    const { PgBoss } = require('pg-boss');
    const boss = new PgBoss({ max: 12 });
    boss.on('error', fail);
    await boss.start();
    await boss.createQueue('record', { partition: true });
    const options = { localConcurrency: 8, batchSize: 3, pollingIntervalSeconds: 0.5 };
    await boss.work('record', options, async (jobs) => jobs.forEach((job) => handle(job.data)));
    await boss.supervise();
    return { add: (data) => boss.send('record', data), stop: () => boss.stop() };
  },
};

async function main() {
  const numbers = [...Array(100).keys()];
  const done = [];
  const all = Promise.withResolvers();
  const queue = await queues[process.argv[2]](({ number }) => {
    if (done.push(number) === numbers.length) all.resolve();
  });
  await Promise.all(numbers.map((number) => queue.add({ number })));
  await all.promise;
  console.log('idle');
  await once(process.stdin.resume(), 'end');
  await queue.stop();
  assert.deepEqual(done.sort((one, other) => one - other), numbers);
}

if (require.main === module) main();
module.exports = queues;
